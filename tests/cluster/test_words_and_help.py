"""A person at a real node: the guide's session with `nc`, help, typos, and what a web page can't do."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from ddb.security.credentials import Credentials
from tests.support.browser import Browser, needs_chromium, served
from tests.support.harness import Cluster, wait
from tests.support.manual import blocks, matches
from tests.support.processes import REPOSITORY
from tests.support.raw_connection import Talk, http, line


@pytest.fixture
def talk(alone: Cluster) -> Iterator[Talk]:
    with Talk(alone.addresses) as one:
        yield one


def text_until(talk: Talk, last: bytes) -> str:
    lines = [talk.line()]
    while last not in lines[-1]:
        lines.append(talk.line())
    return b"\n".join(lines).decode()


@pytest.mark.skipif(shutil.which("nc") is None, reason="needs nc")
@pytest.mark.slow
@pytest.mark.parametrize("page", ["docs/start.md", "README.md"])
def test_the_documented_netcat_session_works_as_shown(cluster: Callable[..., Cluster], page: str) -> None:
    three = cluster(3)
    three.wait_ready(30)
    node = three.followers()[0]
    ((_, session),) = blocks((REPOSITORY / page).read_text(encoding="utf-8"), "netcat")
    command, *steps = re.split(r"^» ", session, flags=re.MULTILINE)
    assert re.fullmatch(r"\$ nc 127.0.0.1 \d+\n", command)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["nc", node.host, str(node.port)], encoding="utf-8", bufsize=1, **pipes) as nc:
        assert nc.stdin and nc.stdout
        watchdog = threading.Timer(60, nc.kill)
        watchdog.start()
        try:
            for step in steps:
                typed, _, shown = step.partition("\n")
                shown = re.sub(r',"leader":"[^"]*"', "…", shown).replace("\n…\n", "\n…")
                nc.stdin.write(typed + "\n")
                said = ""
                while not matches(shown, said):
                    more = nc.stdout.readline()
                    assert more, f"after {typed}, the guide says\n{shown}\nand nc prints\n{said}"
                    said += more
        finally:
            watchdog.cancel()
            nc.kill()


def test_the_examples_of_help_can_be_pasted(talk: Talk) -> None:
    examples = re.findall(r"^ +(\{.*)$", text_until(talk.send(b"help\n"), b"`help put`"), re.MULTILINE)
    assert {"put", "get", "watch"} <= {json.loads(example)["op"] for example in examples}
    for example in sorted(examples, key=lambda one: "watch" in one):
        reply = json.loads(talk.send(example.encode() + b"\n").line())
        assert reply["ok"] and "ignored" not in reply, example


def test_help_returns_plain_text_for_a_text_command_and_json_for_a_json_request(talk: Talk) -> None:
    assert "  ttl  " in text_until(talk.send(b"help put\n"), b'{"op":"put"')
    assert "Did you mean `put`?" in json.loads(talk.send(b"help ptu\n").line())["message"]
    reply = json.loads(talk.send(line({"op": "help"})).line())
    assert reply["operations"][0]["example"]["op"] == "put" and "hint" not in reply


def test_text_commands_cannot_delete_all_keys_or_impersonate_a_peer(talk: Talk) -> None:
    for words, said in ((b"delete_range", "needs a `prefix`"), (b"peer", "framed protocol"), (b"SET a 1", "`put`")):
        assert said in json.loads(talk.send(words + b"\n").line())["message"]


@pytest.mark.slow
def test_a_secured_node_and_registry_give_help_on_connecting_and_authenticating(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, secure=True) as one:
        assert one.registry
        admin = Credentials.load(one.registry.directory / "admin.ddb")
        wait(lambda: one.nodes[0].ask(op="user_list").get("users"), 30, "the first administrator")
        with Talk(one.nodes[0].address) as plain:
            assert b"openssl s_client" in plain.send(b"help\n").line()
        with Talk(one.nodes[0].address) as node, Talk(one.registry.address) as registry:
            for talk in (node, registry):
                talk.socket = admin.context().wrap_socket(talk.socket, server_hostname=one.nodes[0].host)
            assert "`auth TOKEN`" in text_until(node.send(b"help\n"), b"credentials file.")
            assert json.loads(node.send(b"get a\n").line())["error"] == "unauthorized"
            node.send(f"auth {admin.token}\nget a\n".encode())
            assert json.loads(node.line())["ok"] and json.loads(node.line())["found"] is False

            assert "unregister" in text_until(registry.send(b"help\n"), b"`help nodes`")
            assert "Did you mean `nodes`?" in json.loads(registry.send(b"node\n").line())["message"]
            (listed,) = json.loads(registry.send(b"nodes\n").line())["nodes"]
            assert json.loads(registry.send(f"unregister {listed['id']}\n".encode()).line())["error"] == "unauthorized"
            assert json.loads(registry.send(line({"op": "ping", "x": 1})).line())["ignored"] == ["x"]


# --- typos


def test_a_reply_lists_ignored_fields_but_the_session_does_not_cache_that_list(talk: Talk) -> None:
    reply = talk.ask(op="scan", prefix="a", prefx="a", id=7)
    assert (reply["id"], reply["ignored"]) == (7, ["prefx"]) and "`prefix`" in reply["hint"]
    assert talk.ask(op="get", name="a")["ignored"] == ["name"], "also an error names them"
    many = {f'{n}"\\🐬' * 50: n for n in range(20)}
    assert talk.ask(op="ping", **many)["ignored"] == [name[:60] for name in many][:10]
    incr = {"op": "incr", "key": "typos", "client": talk.ask(op="session_open")["client"], "seq": 1}
    first = talk.ask(**incr, note="x")
    assert first.pop("ignored") == ["note"] and talk.ask(**incr) == first


def test_a_write_with_a_misspelled_field_is_refused_with_a_suggestion(alone: Cluster, talk: Talk) -> None:
    rev = talk.ask(op="put", key="log/3", value=1)["rev"]
    assert "`end`" in talk.ask(op="delete_range", start="log/1", ned="log/2")["message"]
    assert "`by`" in talk.ask(op="incr", key="log/3", amount=5)["message"]
    assert "`start`" in talk.ask(op="delete_range", after="log/4", end="log/9")["message"]
    put = b'{"op":"put","key":"log/3","value":2}'
    with Talk(alone.addresses) as web:
        for request, meant in (
            (http("PUT", "/kv/log/3?TTL=5", b"v"), "`ttl` in the query"),
            (http("PUT", "/kv/log/3", b"v", x_ddb_ttl="5"), "`ttl` in the query"),
            (http("PUT", "/kv/log/3?value=5"), "`value` in the body"),
            (http("DELETE", "/kv?start=log/1&ned=log/2"), "`end` in the query"),
            (http("DELETE", "/kv?start=log/1", b"end=log/2"), "`end` in the query"),
            (http("POST", "/rpc?ttl=5", put), "`ttl` in the body"),
            (http("POST", "/rpc", put[:-1] + b',"ttl_s":5}'), "`ttl`"),
        ):
            response = web.send(request).response()
            assert response.status == 400 and f"Did you mean {meant}?" in response.json["message"], request
        for target in ("/kv?prefix=log/&limit=1", "/kv/log/3?dry_run"):
            assert "nothing was done" in web.send(http("DELETE", target)).response().json["message"]
        for target in ("/kv?start=&end=z", "/kv?start=a&end="):
            assert "may be empty" in web.send(http("DELETE", target)).response().json["message"]
    assert talk.ask(op="get", key="log/3")["rev"] == rev


@pytest.mark.parametrize(
    ("target", "meant"),
    [
        ("/kv/k?revision=7", "rev"),
        ("/kv/k?version=2", "rev"),
        ("/kv?key=k&Rev=7", "rev"),
        ("/kv?prefx=a/", "prefix"),
        ("/kv?prefix=a/&keys-only", "keys_only"),
        ("/kv?limit=1&offset=5", "start"),
        ("/kv?order=desc", "reverse"),
        ("/history?key=k&last=1", "reverse"),
        ("/history?prefx=a/", "prefix"),
        ("/history?key=k&since=7", "from"),
        ("/watch?prefx=a/", "prefix"),
        ("/watch?key=k&rev=7", "from"),
    ],
)
def test_a_read_with_a_misspelled_parameter_is_refused(talk: Talk, target: str, meant: str) -> None:
    response = talk.send(http("GET", target)).response()
    assert response.status == 400 and f"Did you mean `{meant}` in the query?" in response.json["message"]


def test_a_read_with_a_misspelled_field_is_refused(alone: Cluster, talk: Talk) -> None:
    assert "Did you mean `prefix`?" in talk.ask(op="count", prefx="a/")["message"]
    with Talk(alone.addresses) as web:
        assert web.send(http("POST", "/rpc", b'{"op":"count","prefx":"a/"}')).response().status == 400


def test_a_read_may_have_the_parameters_that_browsers_and_proxies_add(talk: Talk) -> None:
    added = "_=1&t=1&ts=1&v=1&cb=1&rnd=1&rand=1&nocache&utm_source=x&trace_id=1&pretty&raw&brief"
    assert talk.send(http("PUT", "/kv/cached", b"v")).response().status in (200, 201)
    for target in ("/kv/cached", "/kv", "/history", "/status"):
        assert talk.send(http("GET", f"{target}?{added}")).response().status == 200, target


def test_http_names_ignored_parameters_in_a_header(talk: Talk) -> None:
    def ignored(*request: object, **headers: str) -> str | None:
        return talk.send(http(*request, **headers)).response().headers.get("x-ddb-ignored")

    assert ignored("PUT", "/kv/h?ttl=60&timeout=9", b"v", if_match='"1", "2"') is None
    assert ignored("PUT", "/kv?key=h&ttl=60", b"v", x_ddb_ttl="5") is None
    assert (
        ignored("GET", "/kv/h?a%0d%0aSet-Cookie:=1&%F0%9F%90%AC,&key=x") == "a%0D%0ASet-Cookie%3A, %F0%9F%90%AC%2C, key"
    )
    assert ignored("POST", "/rpc?a=1", b'{"op":"ping","b":1}') == "a, b"
    assert ignored("DELETE", "/kv/h?note") == "note"
    assert talk.send(http("GET", "/kv?prefix=a&prefx=a")).response().json["ignored"] == ["prefx"]
    assert talk.send(http("GET", "/watch?prefix=a&prefx=a")).response("HEAD").headers["x-ddb-ignored"] == "prefx"


# --- web pages

ATTEMPTS = """(async (server) => {
  const body = '\\nput door 1\\n{"op":"put","key":"door","value":1}\\n';
  const sent = ["incr", "del", "patch", "Foo", "POST", "PUT"].flatMap((method) => [
    fetch(`http://${server}/door`, { method, body }),
    fetch(`http://${server}/${"door".repeat(30000)}`, { method, body }),
  ]);
  sent.push(fetch(`http://${server}/rpc`, { method: "POST", mode: "no-cors", body }));
  sent.push(fetch(`https://${server}/`, { method: "POST", mode: "no-cors", body }));
  sent.push(new Promise((done) => { new WebSocket(`ws://${server}/door`, "incr").onclose = done; }));
  return (await Promise.allSettled(sent)).length;
})"""


@needs_chromium
@pytest.mark.slow
def test_a_web_page_cannot_make_a_browser_send_text_commands(alone: Cluster, talk: Talk, tmp_path: Path) -> None:
    (tmp_path / "index.html").write_text("<title>elsewhere</title>")
    before = talk.ask(op="put", key="/door", value=0)["rev"]
    with Browser(tmp_path) as browser, served(tmp_path) as elsewhere:
        # A page of the server's own origin, as after DNS rebinding, sends any method without asking first.
        for url in (elsewhere, f"http://{alone.addresses}/healthz"):
            assert browser.open(url).run(f"{ATTEMPTS}({json.dumps(alone.addresses)})") == 15
    assert talk.ask(op="history", **{"from": before + 1})["changes"] == []
