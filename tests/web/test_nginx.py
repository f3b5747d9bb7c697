"""A secured node behind nginx explains what to change, and the dashboard works after that change."""

from __future__ import annotations

import contextlib
import shutil
import socket
import subprocess

import pytest

from ddb.tools.local.ports import hold_port
from tests.support.browser import needs_chromium
from tests.support.harness import Cluster, wait

pytestmark = [
    needs_chromium,
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("nginx") is None, reason="nginx is not installed"),
]

# Chromium resolves all names under "localhost" to the loopback address.
PROXY = "proxy.localhost"
NODE = "node.localhost"
KEEPALIVE = 'proxy_http_version 1.1; proxy_set_header Connection "";'


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("secured"), 1, secure=True, allow_host=f"{PROXY},{NODE}") as cluster:
        yield cluster


@pytest.fixture
def visit(cluster, browser, tmp_path):
    """A function that starts nginx with the `directives` for its only location, and opens it in the browser."""

    def visit(scheme, directives):
        port = stack.enter_context(hold_port("127.0.0.1"))
        pem = cluster.nodes[0].directory / "certificate.pem"
        paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        (tmp_path / "nginx.conf").write_text(f"""
            daemon off; master_process off; pid pid; events {{}}
            http {{
                access_log off; {paths}
                server {{
                    listen 127.0.0.1:{port} {"ssl" if scheme == "https" else ""};
                    ssl_certificate {pem}; ssl_certificate_key {pem};
                    location / {{ {directives} }}
                }}
            }}""")
        nginx = stack.enter_context(subprocess.Popen(["nginx", "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"]))
        stack.callback(nginx.kill)

        def is_listening():
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        wait(is_listening)
        return stack.enter_context(contextlib.closing(browser.open(f"{scheme}://{PROXY}:{port}/")))

    with contextlib.ExitStack() as stack:
        yield visit


@pytest.mark.parametrize(
    ("scheme", "more"),
    [
        ("http", ""),
        ("https", KEEPALIVE),
        ("https", "proxy_set_header Host $host;"),
    ],
)
def test_a_browser_stays_at_the_proxy_and_is_told_what_to_change(cluster, visit, scheme, more):
    page = visit(scheme, f"proxy_pass http://{cluster.nodes[0].address}; {more}")
    assert page.run("location.hostname") == PROXY
    assert "proxy_pass https://" in page.text()


def test_a_browser_still_continues_to_a_node_that_it_may_reach_directly(cluster, visit):
    node = cluster.nodes[0]
    page = visit("http", f"proxy_pass http://{node.address}; proxy_set_header Host {NODE}:{node.port};")
    page.wait_navigated(f"https://{NODE}:{node.port}/")


def test_the_dashboard_does_not_send_https_to_the_plain_port_of_a_proxy(cluster, visit):
    page = visit("http", f"proxy_pass https://{cluster.nodes[0].address};")
    page.wait_text("#headline", "Signing in requires HTTPS")
    assert not page.run("document.querySelector('#sign-in').open")


def test_signing_in_and_writing_work_after_following_the_advice(cluster, visit):
    page = visit("https", f"proxy_pass https://{cluster.nodes[0].address};")
    page.wait("document.querySelector('#sign-in').open")
    page.type("#sign-in input", (cluster.registry.directory / "admin.ddb").read_text())
    page.click("#sign-in button")
    page.wait_text("#facts", "Leader: n1")
    page.type("#write [name=key]", "k")
    page.type("#write [name=value]", "v")
    page.click("#write button")
    page.wait_text("#write output", "Written as revision")
