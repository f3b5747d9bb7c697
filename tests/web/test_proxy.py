"""The pages work under a path of a reverse proxy."""

from __future__ import annotations

import contextlib
import threading
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.support.browser import needs_chromium
from tests.support.harness import Cluster, wait

pytestmark = [needs_chromium, pytest.mark.slow]


@contextlib.contextmanager
def proxy(*upstreams):
    """Serve the first of `upstreams` that is alive under /ddb. Yields that URL."""

    class Handler(BaseHTTPRequestHandler):
        def forward(self):
            if not self.path.startswith("/ddb"):
                self.send_error(404)
                return
            path = "/" + self.path.removeprefix("/ddb").removeprefix("/")
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            with contextlib.closing(HTTPConnection(next(one.address for one in upstreams if one.alive))) as upstream:
                upstream.request(self.command, path, body or None, self.headers)
                with upstream.getresponse() as response:
                    self.send_response_only(response.status)
                    for name, value in response.getheaders():
                        if name.lower() not in ("transfer-encoding", "connection"):
                            self.send_header(name, value)
                    self.end_headers()
                    while data := response.read1():
                        self.wfile.write(data)

        def handle(self):
            with contextlib.suppress(OSError, HTTPException):
                super().handle()

        do_GET = do_POST = forward

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/ddb"
        finally:
            server.shutdown()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("proxy"), 3) as cluster:
        yield cluster


@pytest.mark.parametrize("end", ["/", "", "/web/registry.html"])
def test_the_registry_page_works_behind_a_reverse_proxy(cluster, browser, end):
    with proxy(cluster.registry) as url, contextlib.closing(browser.open(url + end)) as page:
        page.wait_navigated("/ddb/")
        page.wait_text("#nodes", "n3 at")


def test_dashboard_writes_downloads_and_failover_work_behind_a_reverse_proxy(cluster, browser):
    with proxy(*cluster.nodes) as url, contextlib.closing(browser.open(f"{url}?a#live")) as page:
        page.wait_navigated("/ddb/?a")
        page.wait_text("#headline", "can survive 1 more failure")
        assert page.run("location.href") == f"{url}/?a#live"
        page.click("#save")
        (saved,) = wait(lambda: list(browser.downloads.glob("*.html")))
        cluster.nodes[0].kill()
        cluster.leader()
        page.wait_text("#members", "not responding")
        page.type("#write [name=key]", "k")
        page.type("#write [name=value]", "v")
        page.click("#write button")
        page.wait_text("#write output", "Written as revision")
        assert page.run("import('./web/connection.js').then(({ servers }) => servers.length)") == 1
        assert not page.complaints
    with contextlib.closing(browser.open(saved.as_uri())) as page:
        page.wait_text("#members", "n2")
