"""What docs/operations.md advises for the page of a secured cluster works in a browser that checks certificates."""

from __future__ import annotations

import base64
import hashlib
from pathlib import Path

import pytest

from tests.support import browser as chromium
from tests.support.harness import Cluster, NodeServer

pytestmark = [chromium.needs_chromium, pytest.mark.slow]


def test_a_browser_trusts_the_nodes_that_were_accepted_and_no_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chromium, "FLAGS", [flag for flag in chromium.FLAGS if "certificate" not in flag])
    hosts = ["127.0.0.21", "127.0.0.22", "127.0.0.23"]
    with Cluster(tmp_path, 3, secure=True, hosts=hosts) as cluster, chromium.Browser(tmp_path) as browser:
        assert cluster.registry

        def accept(node: NodeServer) -> chromium.Page:
            page = browser.open(f"https://{node.address}/")
            page.wait("!!document.querySelector('#proceed-link')", 60)
            page.click("#error-code")  # shows the certificates
            shown = page.run("document.querySelector('#error-debugging-info').textContent")
            der = base64.b64decode(shown.partition("BEGIN CERTIFICATE-----")[2].partition("-----")[0])
            assert f"SHA-256 fingerprint {hashlib.sha256(der).hexdigest()}" in node.log
            page.click("#proceed-link")
            page.wait("document.querySelector('#sign-in')?.open", 60)
            return page

        for node in cluster.nodes[1:]:
            accept(node).close()
        page = accept(cluster.nodes[0])
        page.type("#sign-in input", (cluster.registry.directory / "admin.ddb").read_text())
        page.click("#sign-in button")
        page.wait_text("#headline", "survives 1 more failure", 60)
        cluster.nodes[0].kill()
        page.wait_text("#headline", "One more failure stops all writes.", 60)
        other = browser.open(f"https://{cluster.registry.address}/")  # its certificate is from the same authority
        other.wait_text("body", "ERR_CERT_AUTHORITY_INVALID", 60)
