"""A page from another origin can use a node completely if --allow-host names it, and otherwise not at all."""

from __future__ import annotations

import contextlib
import json

import pytest

from tests.support.browser import needs_chromium, served
from tests.support.harness import Cluster

pytestmark = [needs_chromium, pytest.mark.slow]

VALUE = {"a": 'it\'s "é" \\ 🙂'}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("node"), 1, registry=False, allow_host="app.localhost") as cluster:
        yield cluster.nodes[0]


@pytest.fixture
def visit(browser, node, tmp_path):
    """A function that opens an empty page at a host name. Its `send` fetches a path from the node."""

    def visit(name):
        page = stack.enter_context(contextlib.closing(browser.open(url.replace("127.0.0.1", name))))
        page.run(f"""window.send = (path, options) => fetch("http://{node.address}" + path, options).then(
            async (reply) => [reply.status, await reply.text(), reply.headers.get("etag")], () => "blocked")""")
        return page

    with contextlib.ExitStack() as stack:
        url = stack.enter_context(served(tmp_path))
        yield visit


def send(page, method, path, body=None, **headers):
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    return page.run(f"send({json.dumps(path)}, {json.dumps({'method': method, 'body': body, 'headers': headers})})")


def test_an_allowed_page_reads_writes_and_watches(visit, node):
    page = visit("app.localhost")
    assert send(page, "GET", "/kv/a")[0] == 404
    status, _, tag = send(page, "PUT", "/kv/a", json.dumps(VALUE), content_type="application/json", if_none_match="*")
    assert status == 201 and json.loads(send(page, "GET", "/kv/a")[1]) == VALUE
    assert json.loads(send(page, "POST", "/rpc", '{"op":"incr","key":"n"}')[1])["value"] == 1
    assert send(page, "POST", "/rpc", "{")[0] == 400
    watching = f'new Promise((done) => new EventSource("http://{node.address}/watch").addEventListener("watch", done))'
    assert page.run(watching + ".then((event) => JSON.parse(event.data).ok)")
    assert [send(page, "DELETE", "/kv/a", if_match=tag)[0] for _ in range(2)] == [204, 412]


@pytest.mark.parametrize("name", ["127.0.0.1", "localhost", "my.app.localhost"])
def test_any_other_page_neither_reads_nor_writes(visit, node, name):
    page = visit(name)
    assert send(page, "GET", "/kv") == send(page, "PUT", "/kv/b", "v") == "blocked"
    assert send(page, "POST", "/rpc", '{"op":"put","key":"b","value":1}') == "blocked"
    assert not node.ask(op="get", key="b")["found"]
