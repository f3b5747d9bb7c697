"""Keys through the front: each request of /v1/kv, and those about the cluster."""

from __future__ import annotations

import shutil
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import pytest
import requests

from tests.support.consul import Front

KEYS = ['a "b" \\c', "🦀/ключ", "100%", "a+b&c=d?e#f", "folder/", "<script>", "$b64", "k" * 4000]
VALUES = [b'"\\', "🦀\n".encode(), bytes(range(256)), b"\x00", b"1" + b"0" * 30, b'{"$b64":"AA=="}', b"\xed\xa0\x80"]


@pytest.mark.parametrize("key", KEYS, ids=lambda key: key[:12])
def test_keys_and_values_come_back_as_they_were(consul, key):
    for value in VALUES:
        assert consul.kv.put(key, value, flags=2**64 - 1) is True
        index, entry = consul.kv.get(key)
        assert (entry["Key"], entry["Value"], entry["Flags"]) == (key, value, 2**64 - 1)
        assert int(index) == entry["ModifyIndex"]
    assert consul.kv.get("", keys=True)[1] == [key]
    assert consul.kv.delete(key) is True
    assert consul.kv.get(key)[1] is None


@pytest.mark.slow
@pytest.mark.parametrize("byte", [b"a", b"\x01", b'"', b"\xff"])
def test_a_value_may_have_512_kib(front, byte):
    value = byte * (512 << 10)
    assert front.send("PUT", "/v1/kv/large", value).json is True
    assert front.send("PUT", "/v1/kv/large", value + b"x").status == 413
    assert front.send("GET", "/v1/kv/large?raw").body == value


def test_an_entry_has_consuls_fields_and_headers(front):
    front.send("PUT", "/v1/kv/empty")
    reply = front.send("GET", "/v1/kv/empty")
    indexes = {"CreateIndex": reply.index, "ModifyIndex": reply.index}
    assert reply.json == [{"LockIndex": 0, "Key": "empty", "Flags": 0, "Value": None, **indexes}]
    assert front.send("GET", "/v1/kv/empty?pretty").text.startswith('[\n    {\n        "LockIndex": 0,')
    missing = front.send("GET", "/v1/kv/missing")
    assert (missing.status, missing.body) == (404, b"") and missing.index >= reply.index
    for one in (reply, missing):
        assert (one.headers["x-consul-knownleader"], one.headers["x-consul-lastcontact"]) == ("true", "0")


def test_a_raw_value_names_its_charset_if_it_is_utf8_beyond_ascii(front):
    url = f"http://{front.host}:{front.port}/v1/kv/Zürich"
    requests.put(url, "Zoë".encode(), timeout=60)
    assert requests.get(f"{url}?raw", timeout=60).text == "Zoë"
    requests.put(url, b"Zo\xeb", timeout=60)
    assert requests.get(f"{url}?raw", timeout=60).headers["content-type"] == "text/plain"


def test_a_raw_value_is_never_served_as_html(front):
    front.send("PUT", "/v1/kv/page", "<script>alert(1)</script>")
    headers = front.send("GET", "/v1/kv/page?raw").headers
    shown = [headers[name] for name in ("content-type", "x-content-type-options", "content-security-policy")]
    assert shown == ["text/plain", "nosniff", "sandbox"]


def test_prefixes_are_listed(consul, front):
    assert (consul.kv.get("", keys=True)[1], consul.kv.get("", recurse=True)[1]) == ([], None)
    for key in ("a/x/1", "a/x/2", "a/y", "a/z::1", "ab", "b"):
        consul.kv.put(key, key)
    assert [entry["Value"] for entry in consul.kv.get("a/x", recurse=True)[1]] == [b"a/x/1", b"a/x/2"]
    assert consul.kv.get("a/", keys=True, separator="/")[1] == ["a/x/", "a/y", "a/z::1"]
    assert consul.kv.get("a", keys=True, separator="/")[1] == ["a/", "ab"]
    assert front.send("GET", "/v1/kv/a/z?keys&seperator=::").json == ["a/z::"]
    assert consul.kv.get("c", keys=True)[1] is None
    for consistency in ("consistent", "stale"):
        assert consul.kv.get("b", consistency=consistency)[1]["Value"] == b"b"


def test_cas_succeeds_only_if_the_index_matches(consul):
    assert consul.kv.put("k", "1", cas=7) is False
    assert consul.kv.put("k", "1", cas=0) is True
    assert consul.kv.put("k", "2", cas=0) is False
    first = consul.kv.get("k")[1]
    assert consul.kv.put("k", "2", cas=first["ModifyIndex"]) is True
    assert consul.kv.put("k", "3", cas=first["ModifyIndex"]) is False
    assert consul.kv.delete("k", cas=first["ModifyIndex"]) is False
    assert consul.kv.delete("k", cas=0) is False
    second = consul.kv.get("k")[1]
    assert (second["Value"], second["CreateIndex"]) == (b"2", first["ModifyIndex"])
    assert consul.kv.delete("k", cas=second["ModifyIndex"]) is True
    assert consul.kv.delete("k", cas=12) is True  # a missing key


def test_a_write_that_changes_nothing_keeps_the_index(consul):
    consul.kv.put("k", "v", flags=1)
    before = consul.kv.get("k")
    assert consul.kv.put("k", "v", flags=1) is True
    assert consul.kv.get("k") == before
    consul.kv.put("k", "v")
    assert int(consul.kv.get("k")[0]) > int(before[0])


def test_a_tree_is_deleted_in_one_revision_and_nothing_else(consul, client):
    client.put("mine", 1)
    for key in ("a/1", "a/2", "ab", "b"):
        consul.kv.put(key, "")
    with client.watch(prefix="") as watch:
        assert consul.kv.delete("a/", recurse=True) is True
        assert next(watch).rev == next(watch).rev
    assert consul.kv.get("", keys=True)[1] == ["ab", "b"]
    consul.kv.delete("", recurse=True)
    assert list(client.keys()) == ["mine"]


@pytest.mark.release
def test_a_prefix_of_many_pages_is_read_at_one_revision_and_can_be_deleted(consul, client):
    for first in range(0, 25_000, 5000):
        client.update({f"consul/kv/n/{n:05}": "0" for n in range(first, first + 5000)})
    done = threading.Event()

    def move():
        """Keeps the first and the last key equal, and exactly one of two more at either end."""
        count = 0
        while not done.is_set():
            count += 1
            here, there = ("!", "~") if count % 2 else ("~", "!")
            puts = [{"op": "put", "key": f"consul/kv/n/{n}", "value": str(count)} for n in ("00000", "24999", here)]
            client.batch([*puts, {"op": "delete", "key": f"consul/kv/n/{there}"}])

    client.put("consul/kv/n/~", "0")
    with ThreadPoolExecutor(1) as pool:
        moving = pool.submit(move)
        try:
            for _ in range(3):
                values = {entry["Key"]: entry["Value"] for entry in consul.kv.get("n/", recurse=True)[1]}
                assert len(values) == 25_001 and list(values) == sorted(values)
                assert values["n/00000"] == values["n/24999"] == values.get("n/!", values.get("n/~"))
                assert len(consul.kv.get("n/", keys=True)[1]) == 25_001
        finally:
            done.set()
        moving.result()
    assert consul.kv.delete("n/", recurse=True) is True
    assert client.count() == 0


@pytest.mark.release
def test_many_writers_of_one_key_all_succeed(alone, front, tmp_path):
    with (
        Front(tmp_path, alone.addresses, "--timeout", 60) as one,
        Front(tmp_path, alone.addresses, "--timeout", 60, name="other") as other,
        ThreadPoolExecutor(60) as pool,
    ):
        replies = pool.map(lambda n: (one, other)[n % 2].send("PUT", "/v1/kv/hot", str(n), timeout_s=150), range(600))
        assert [reply.text for reply in replies] == ["true"] * 600


def test_the_storage_format_of_values_is_stable(consul, client):
    """Clusters keep these values, so later versions must read them."""
    stored = {"value": 'é"', "flags": "18446744073709551615", "locks": 0, "session": ""}
    consul.kv.put("text", 'é"'.encode(), flags=2**64 - 1)
    consul.kv.put("bytes", b"\xff")
    assert client["consul/kv/text"] == stored
    assert client["consul/kv/bytes"] == {**stored, "value": b"\xff", "flags": "0"}


def status_of_unescaped(front, method, target):
    with socket.create_connection((front.host, front.port), 30) as connection:
        connection.sendall(b"%s %s HTTP/1.0\r\n\r\n" % (method, target))
        return int(connection.makefile("rb").read().split()[1])


# Unicode 15 added U+1FAE8, which Python 3.11 does not know. No version has U+E0080 yet. U+200D joins emoji.
@pytest.mark.parametrize("key", ["café", "ключ/🦀", "\U0001fae8", "\U000e0080", "👩\u200d💻", "à\xa0b"], ids=ascii)
def test_a_key_may_hold_any_character_escaped_or_not(front, key):
    assert status_of_unescaped(front, b"PUT", f"/v1/kv/{key}".encode()) == 200
    assert front.send("GET", f"/v1/kv/{quote(key)}").json[0]["Key"] == key
    assert status_of_unescaped(front, b"GET", f"/v1/kv/?keys&separator={key}".encode()) == 200


@pytest.mark.parametrize("key", [b"caf\xe9", b"\xc2\x9b", b"\xed\xa0\x80", b"%\xc3\xa9"])
def test_a_key_with_invalid_unescaped_bytes_is_rejected(front, client, key):
    assert (status_of_unescaped(front, b"PUT", b"/v1/kv/" + key), client.count()) == (400, 0)


def test_a_value_that_a_native_program_wrote_is_shown_as_text(consul, client):
    client.update({"consul/kv/a": "é", "consul/kv/b": b"\xff", "consul/kv/c": {"value": [10**30], "flags": "x"}})
    shown = [entry["Value"] for entry in consul.kv.get("", recurse=True)[1]]
    assert shown == ["é".encode(), b"\xff", b'{"value": [1' + b"0" * 30 + b'], "flags": "x"}']


@pytest.mark.parametrize(
    ("method", "target", "status", "begins"),
    [
        ("GET", "/v1/kv/", 400, "Missing key name"),
        ("PUT", "/v1/kv/", 400, "Missing key name"),
        ("DELETE", "/v1/kv/", 400, "Missing key name"),
        ("PUT", "/v1/kv/" + "k" * 4001, 400, "The key is too long"),
        ("PUT", "/v1/kv/%ff", 400, "The path is not UTF-8"),
        ("PUT", "/v1/kv/a%00", 400, "The path has an unprintable"),
        ("PUT", "/v1/kv/a%C2%9B", 400, "The path has an unprintable"),
        ("PUT", "/v1/kv/100%", 400, "The path has an unprintable"),
        ("PUT", "/v1/kv/a?cas=0&acquire=x&token=secret", 400, "Conflicting flags: acquire=x&cas=0"),
        ("DELETE", "/v1/kv/kept?recurse&cas=1", 400, "Conflicting flags: cas=1&recurse="),
        ("PUT", "/v1/kv/a?cas=", 500, 'strconv.ParseUint: parsing "": invalid syntax'),
        ("DELETE", "/v1/kv/kept?cas=-1", 500, "strconv.ParseUint"),
        ("PUT", f"/v1/kv/a?flags={2**64}", 500, "strconv.ParseUint"),
        ("PUT", "/v1/kv/a?dc=other", 500, "No path to datacenter"),
        ("PUT", "/v1/kv/a?ns=team", 400, 'Bad request: "ns"'),
        ("GET", "/v1/kv/a?index=x", 400, "Invalid index"),
        ("GET", "/v1/kv/a?wait=5", 400, "Invalid wait time"),
        ("GET", "/v1/kv/a?stale&consistent", 400, "Cannot specify ?stale with ?consistent"),
        ("POST", "/v1/kv/a", 405, "method POST not allowed"),
        ("GET", "/v1/session/create", 405, "method GET not allowed"),
        ("PUT", "/v1/agent/service/register", 501, "ddb offers Consul's keys"),
        ("GET", "/v1/health/service/web", 501, "ddb offers Consul's keys"),
        ("GET", "/v1/catalog/services", 501, "ddb offers Consul's keys"),
        ("PUT", "/v1/acl/bootstrap", 501, "ddb offers Consul's keys"),
    ],
    ids=lambda value: str(value)[:40],
)
def test_a_bad_request_changes_nothing(front, client, method, target, status, begins):
    front.send("PUT", "/v1/kv/kept", "1")
    reply = front.send(method, target)
    assert (reply.status, reply.text[: len(begins)]) == (status, begins) and "secret" not in reply.text
    assert list(client.keys()) == ["consul/kv/kept"]


@pytest.mark.parametrize(
    ("target", "location"),
    [
        ("/v1/kv?recurse", "/v1/kv/?recurse"),
        ("/v1/kv//a%2F%2Fb%20c/?cas=0", "/v1/kv/a/b%20c/?cas=0"),
        ("/v1/kv/a/../b", "/v1/kv/b"),
        ("//elsewhere.invalid//", "/elsewhere.invalid/"),
    ],
)
def test_an_unclean_path_is_redirected(front, client, target, location):
    reply = front.send("PUT", target, "1")
    assert (reply.status, reply.headers["location"], client.count()) == (301, location, 0)


@pytest.mark.parametrize("header", ["X-Consul-Namespace", "X-Consul-Partition"])
def test_another_tenant_does_not_overwrite_the_default_one(front, header):
    assert front.send("PUT", "/v1/kv/k", "ours", headers={header: "default"}).json is True
    assert front.send("PUT", "/v1/kv/k", "theirs", headers={header: "team"}).status == 400
    assert front.send("GET", "/v1/kv/k?raw").text == "ours"


def test_the_status_and_agent_endpoints_describe_the_cluster(consul, alone):
    assert (consul.status.leader(), consul.status.peers()) == (alone.addresses, [alone.addresses])
    agent = consul.agent.self()
    assert agent["Config"] == {"Datacenter": "dc1", "NodeName": "here", "Server": False, "SessionTTLMin": 10**9}
    assert agent["Stats"]["consul"]["leader_addr"] == alone.addresses
    assert consul.kv.put("k", "v", dc="dc1") is True


@pytest.mark.skipif(shutil.which("curl") is None, reason="there is no curl")
def test_curl_can_send_an_empty_put_or_use_expect_100_continue(front):
    def curl(path, *options):
        command = ["curl", "-sS", "--noproxy", "*", *options, f"http://localhost:{front.port}/v1/{path}"]
        return subprocess.run(command, input=b"x" * 5000, capture_output=True, timeout=60, check=True).stdout

    assert curl("session/create", "-X", "PUT").startswith(b'{"ID":"')
    assert curl("kv/k", "-T", "-", "--expect100-timeout", "100") == b"true"  # in chunks
    assert curl("kv/k?raw") == b"x" * 5000
