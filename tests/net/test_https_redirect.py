"""A secured server sends browsers from http:// to https://, and refuses everyone else."""

import pytest

from ddb.net.http import redirect_to_https
from ddb.testing import Cluster
from tests.support.browser import Browser, needs_chromium

PAGE = "GET / HTTP/1.1\r\nHost: db:8050\r\nAccept: text/html,*/*\r\n\r\n"


@pytest.mark.parametrize(
    ("old", "new", "location"),
    [
        ("GET /", "GET /?tab=kø", "db:8050/?tab=k%C3%B8"),
        ("db:", "[::1]:", "[::1]:8050/"),
        ("\r\n\r\n", "\r\nCook", "db:8050/"),
        ("HTTP/1.1", "HTTP/1.0", "db:8050/"),
        ("Accept", "Connection: close\r\nAccept", "db:8050/"),
        ("Accept", "User-Agent: Mozilla/5.0\r\nConnection: Keep-Alive\r\nVia: 1.1 squid\r\nAccept", "db:8050/"),
        ("/ HTTP/1.1", "/kv/city HTTP/1.1\r\nUpgrade-Insecure-Requests: 1", "db:8050/kv/city"),
    ],
)
def test_a_browser_keeps_its_host_port_and_path(old, new, location):
    response = redirect_to_https(PAGE.replace(old, new).encode(), ["db"]).decode()
    assert response.startswith("HTTP/1.1 307 ") and f"\r\nLocation: https://{location}\r\n" in response


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("text/html,", ""),
        ("GET /", "GET /readyz"),  # Java's HTTP client accepts HTML by default
        ("GET", "POST"),
        ("Accept", "Authorization: Bearer secret\r\nAccept"),
        ("Accept", "X-Forwarded-Proto: https\r\nAccept"),
        ("db:8050", "db"),
        ("db:", "other.example:"),
        ("db:", "[::1%@other.example]:"),
        ("\r\n", "\n"),
    ],
)
def test_programs_proxies_and_foreign_hosts_are_not_redirected(old, new):
    assert redirect_to_https(PAGE.replace(old, new).encode(), ["db"]) is None


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]", "localhost", "0.0.0.0", "db"])
@pytest.mark.parametrize(
    "sign",
    ["HTTP/1.0\r\nConnection: close", "HTTP/1.1\r\nUser-Agent: Mozilla/5.0", "HTTP/1.1\r\nX-Forwarded-Host: example"],
)
def test_a_browser_behind_a_proxy_gets_advice_and_is_never_sent_to_its_own_machine(host, sign):
    request = PAGE.replace("HTTP/1.1", sign).replace("db:", f"{host}:")
    response = redirect_to_https(request.encode(), ["db", "localhost"]).decode()
    assert response.startswith("HTTP/1.1 400 ") and "proxy_pass https://" in response
    assert (f"https://{host}:8050/" in response) is (host == "db")


@pytest.mark.slow
@needs_chromium
def test_chromium_arrives_at_the_dashboard(tmp_path):
    with Cluster(1, secure=True) as cluster, Browser(tmp_path) as browser:
        address = cluster.nodes[0].address
        page = browser.open(f"http://{address}/")
        page.wait(f"location.origin === 'https://{address}' && !!document.querySelector('dialog[open]')")
