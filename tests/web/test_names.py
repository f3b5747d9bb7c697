"""Long names of members stay distinguishable on the dashboard."""

from __future__ import annotations

import contextlib
import json

import pytest

from tests.support.browser import needs_chromium
from tests.support.harness import Cluster

pytestmark = [needs_chromium, pytest.mark.slow]

SHORT = {
    "": "",
    "n1 n2": "n1 n2",
    "laptop-8050-3fa9": "laptop",
    "laptop-8050-3fa9 laptop-8051-77c0": "8050 8051",
    "laptop-8050-3fa9 laptop-8050-77c0": "3fa9 77c0",
    "h1-8050-3fa9 h1-8051-77c0 h2-8050-0b1d": "h1-8050 h1-8051 h2-8050",
    "production-db-11-west-8050-3fa9 production-db-12-west-8050-77c0": "11 12",
    "productiondatabase1-8050-3fa9 productiondatabase2-8050-77c0": "3fa9 77c0",
    "productiondatabase1 productiondatabase2": "1 2",
}


def test_no_name_is_clipped(tmp_path, browser):
    cluster = Cluster(tmp_path, 0, expect=3)
    for number in "123":
        cluster.new_node(f"production-database-frankfurt{number}-8050-3fa{number}")
    with cluster, contextlib.closing(browser.open(f"http://{cluster.nodes[0].address}/")) as page:
        for width in (1200, 375):
            page.resize(width, 860)
            page.wait("document.querySelectorAll('#logs tbody th').length === 3")
            labels = page.run("[...document.querySelectorAll('#logs tbody th [title]')].map((one) => one.textContent)")
            assert sorted(labels) == ["frankfurt1", "frankfurt2", "frankfurt3"]
            cells = "[...document.querySelectorAll('#logs tbody th, #members b')]"
            assert page.run(f"{cells}.every((one) => one.scrollWidth <= one.clientWidth)")
        for names, short in SHORT.items():
            script = f"import('/web/names.js').then((m) => [...m.shortNames({json.dumps(names.split())}).values()])"
            assert page.run(script) == short.split()
