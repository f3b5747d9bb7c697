"""Real HTTP clients get each event at once, and their text stays text."""

import json
import shutil
import subprocess

import pytest
import requests

from tests.support.raw_connection import Talk

# The UTF-8 of à and ✅ has bytes that are blanks in Latin-1. The last three end a line for `str.splitlines`.
TEXT = "Zoë à ✅ \x85\u2028\u2029"


@pytest.fixture(autouse=True)
def no_proxy(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")


def messages(response):
    return (json.loads(line[6:]) for line in response.iter_lines(decode_unicode=True) if line.startswith("data: "))


def test_the_requests_library_receives_each_event_intact_and_without_buffering(alone, client):
    with requests.get(f"http://{alone.addresses}/watch?key=Zürich", stream=True, timeout=60) as response:
        assert (response.encoding, response.raw.chunked) == ("utf-8", True)
        events = messages(response)
        assert next(events)["watch"]
        for value in (TEXT, TEXT * 5000, ""):
            client.put("Zürich", value)
            assert next(one for one in events if one["event"] == "put")["value"] == value


@pytest.mark.slow
def test_every_stream_uses_chunked_encoding_and_terminates_cleanly_when_the_node_stops(cluster):
    node = cluster(1).leader()
    url = f"http://{node.address}"
    paths = ("/watch", "/watch?queue=mail", "/trace")
    streams = [requests.get(url + path, stream=True, timeout=60) for path in paths]
    streams.append(requests.post(f"{url}/rpc", json={"op": "watch", "key": "a"}, stream=True, timeout=60))
    assert node.term() == 0
    for response in streams:
        assert (response.encoding, response.raw.chunked) == ("utf-8", True)
        first, *_ = messages(response)  # raises if the last chunk is missing
        assert first["ok"]


def test_http_1_0_and_1_1_watchers_each_get_an_event_in_the_right_framing(alone, client):
    with Talk(alone.addresses) as old, requests.get(f"http://{alone.addresses}/watch", stream=True, timeout=60) as new:
        assert "transfer-encoding" not in old.send(b"GET /watch HTTP/1.0\r\n\r\n").response().headers
        client.put("a", 1)
        assert next(one for one in messages(new) if one.get("event") == "put")["key"] == "a"
        while (line := old.line()) != b"event: put":
            assert not line.endswith(b"\r")


@pytest.mark.parametrize(
    "path", ["/", "/web/main.js", "/web/style.css", "/metrics", "/kv/a", "/status", "/watch", "/trace"]
)
def test_requests_reads_every_kind_of_response_as_utf8(alone, client, path):
    client.put("a", TEXT)
    response = requests.head(f"http://{alone.addresses}{path}", timeout=60)
    assert (response.status_code, response.encoding) == (200, "utf-8")


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
def test_curl_can_send_a_non_ascii_query_without_percent_encoding(alone, client):
    client.put("Zürich/à✅", TEXT)
    done = subprocess.run(["curl", "-s", f"http://{alone.addresses}/kv?prefix=Zü"], capture_output=True, timeout=60)
    assert [item["key"] for item in json.loads(done.stdout)["items"]] == ["Zürich/à✅"]


@pytest.mark.parametrize("start", [b"/kv/", b"/kv?key="])
def test_an_unescaped_url_is_accepted_if_it_is_utf8_and_rejected_otherwise(alone, client, start):
    client.put("à✅ü", "found")
    request = b"GET %b%b HTTP/1.1\r\nHost: localhost\r\n\r\n"
    with Talk(alone.addresses) as talk:
        assert talk.send(request % (start, "à✅%C3%BC".encode())).response().body == b"found"
        refused = talk.send(request % (start, "Zü".encode("latin-1"))).response()
        assert refused.status == 400 and b"UTF-8" in refused.body
