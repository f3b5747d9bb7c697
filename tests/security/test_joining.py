"""Join codes: each works for an hour, as often as it was made for, and only with the registry that made it."""

from __future__ import annotations

import codecs
import json
import ssl
import time
from base64 import b32decode
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ddb.discovery.founder_grant import Bootstrap, GrantFile
from ddb.discovery.secured_registry import SecuredRegistry
from ddb.errors import BadRequest, Forbidden, ReadOnly, StartupError
from ddb.process.commands import join_command
from ddb.security import joining
from ddb.security.certificates import Authority, Key, fingerprint, is_for
from ddb.security.credentials import Credentials
from ddb.security.joining import BEGIN, FINGERPRINT_BYTES, VALID_S, Issuer, is_exposed
from tests.support.proving import few

HOUR_S = 3600.0
PUBLIC = Key(7).public.hex()
HOSTS = ["Node-1", "10.0.0.1", "10.0.0.97", "::1"]


class Clock:
    now_s = 1e9

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def begin(tmp_path: Path, clock: Clock) -> Callable[..., Issuer]:
    """A function that starts the registry's issuer. Calling it again simulates a restart."""
    return lambda authority=None: Issuer(tmp_path, ["localhost"], authority, clock)


def request(code: str, **fields: Any) -> dict[str, Any]:
    secret = b32decode(code.replace("-", ""))[FINGERPRINT_BYTES:].hex()
    return {"secret": secret, "id": "n-1", "key": PUBLIC, "hosts": ["10.0.0.2"], **fields}


@pytest.mark.slow
def test_a_registry_starts_again_on_a_full_disk(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.discovery.instructions.at_terminal", lambda: True)  # so that it tries to save a code
    with closing(GrantFile(tmp_path)) as file:
        for is_full in (False, True):
            if is_full:  # nothing can be written there
                (tmp_path / "codes.new").mkdir()
                (tmp_path / "certificate.new").mkdir()
            issuer = SecuredRegistry(Bootstrap(file, 0.0), tmp_path, time.monotonic).begin(["localhost"])
            assert issuer.certificate.authority == issuer.authority.certificate
            assert ("free some space" in capsys.readouterr().err) is is_full


def test_a_code_works_once_and_the_same_node_may_ask_again(begin: Callable[..., Issuer], clock: Clock) -> None:
    issuer = begin(Authority.new())
    code, other = issuer.invite(), issuer.invite()
    assert b32decode(code.replace("-", "")).startswith(fingerprint(issuer.authority.certificate)[:FINGERPRINT_BYTES])
    certificate, is_new = issuer.join(request(code))
    assert certificate.startswith(BEGIN) and is_new
    for restarted in (False, True):  # the answer may have got lost, and the registry may have been restarted
        issuer = begin() if restarted else issuer
        clock.now_s += VALID_S
        assert issuer.join(request(code)) == (certificate, False)
        for thief in ({"key": Key(8).public.hex()}, {"id": "n-2"}):
            with pytest.raises(Forbidden, match=r"was used by another node.*`ddb invite`"):
                issuer.join(request(code, **thief))
    for invalid in (request(other), request(other, secret="00" * 10)):
        with pytest.raises(Forbidden, match=r"has expired.*`ddb invite`"):
            issuer.join(invalid)


def test_a_different_key_cannot_get_a_certificate_for_an_already_joined_machine(
    begin: Callable[..., Issuer], clock: Clock
) -> None:
    issuer = begin(Authority.new())
    assert issuer.join(request(issuer.invite()))[1]
    clock.now_s += 2 * VALID_S
    issuer.invite()  # forgets expired codes
    issuer = begin()
    for id in ("n-1", "n-1+1"):
        with pytest.raises(Forbidden, match="already joined with a different key"):
            issuer.join(request(issuer.invite(), id=id, key=Key(8).public.hex()))
    assert issuer.join(request(issuer.invite(), hosts=["10.0.0.3"]))[1], "a node that has moved keeps its key"


def test_a_code_gives_as_many_certificates_as_it_has_uses(begin: Callable[..., Issuer], clock: Clock) -> None:
    issuer = begin(Authority.new())
    code, late = issuer.invite(3), issuer.invite(3)
    first = issuer.join(request(code))[0]
    assert issuer.join(request(code)) == (first, False), "to ask again takes no use"
    with pytest.raises(Forbidden, match="already joined with a different key"):
        issuer.join(request(code, key=Key(8).public.hex()))
    renewed, is_new = begin().join(request(code, hosts=["db.example"]))
    assert is_new and is_for(renewed, "db.example")
    issuer = begin()
    assert issuer.join(request(code, id="n-2"))[1] and issuer.join(request(late, id="n-3"))[1]
    with pytest.raises(Forbidden, match="was used by another node"):
        issuer.join(request(code, id="n-4"))
    assert issuer.join(request(code, hosts=["bank.example"])) == (renewed, False), "a used code gives no new names"
    clock.now_s += VALID_S
    with pytest.raises(Forbidden, match="has expired"):
        issuer.join(request(late, id="n-4"))
    issuer.invite()  # forgets expired codes, but not who has used them
    assert all(begin().keys_of(id) == {PUBLIC} for id in ("n-1", "n-2", "n-3"))


def saved_forms(content: str) -> list[bytes]:
    """`content` in each encoding and line ending in which an editor or a shell may save it."""
    windows = content.replace("\n", "\r\n")
    return [
        windows.encode("utf-8-sig"), windows.encode("utf-16"), codecs.BOM_UTF16_BE + content.encode("utf-16-be"),
        content.replace("\n", "\r").encode(), content.rstrip().encode(),
    ]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("form", few(range(5)))
def test_credential_files_load_regardless_of_text_encoding_and_line_endings(
    form: int, begin: Callable[..., Issuer], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def save_again(path: Path) -> None:
        path.write_bytes(saved_forms(path.read_text())[form])

    issuer = begin(Authority.new())
    authority, code = issuer.authority.certificate, issuer.invite(3)
    credentials = Credentials(("bücher.example:1",), authority, "secret")
    credentials.save(tmp_path / "a.ddb")
    for name in ("authority.pem", "codes.json", "a.ddb"):
        save_again(tmp_path / name)
    assert Credentials.load(tmp_path / "a.ddb") == credentials
    issuer = begin()
    assert issuer.authority.certificate == authority

    def ask(registry: Any, context: ssl.SSLContext, request: dict[str, Any], machine: str = "") -> dict[str, Any]:
        return {"authority": authority} if request["op"] == "authority" else {"certificate": issuer.join(request)[0]}

    monkeypatch.setattr(joining, "ask", ask)
    node, file = tmp_path / "n1", tmp_path / "join.txt"
    node.mkdir()
    contents = code.lower(), join_command(f"{'a' * 40}:1", code), json.dumps({"code": code})
    for number, content in enumerate(contents):  # each time, the node has a new name
        file.write_bytes(saved_forms(content + "\n")[form])
        joining.own_certificate(node, ("registry", 1), file, "n-1", [f"name-{number}"])
        save_again(node / joining.CERTIFICATE)
        assert joining.own_certificate(node, None, None, "n-1", []).authority == authority
        assert joining.check_certificate(node, f"name-{number}", ()) == []
    assert [path.name for path in node.iterdir()] == [joining.CERTIFICATE], "no copy of the key is left"


def test_a_join_file_without_exactly_one_code_gives_a_clear_error(begin: Callable[..., Issuer], tmp_path: Path) -> None:
    issuer, file = begin(Authority.new()), tmp_path / "join 😀.txt"
    (tmp_path / "n1").mkdir()
    for content, said in (
        (None, "does not exist"),
        (b"", "contains no join code"),
        (b"\xff\0" + issuer.invite()[:-1].encode(), "contains no join code"),
        (f"{issuer.invite()}\n{issuer.invite()}".encode(), "contains multiple join codes"),
    ):
        if content is not None:
            file.write_bytes(content)
        with pytest.raises(StartupError, match=f"{said}.*ddb invite > 'join 😀.txt'"):
            joining.own_certificate(tmp_path / "n1", ("registry", 1), file, "n-1", HOSTS)
    with pytest.raises(StartupError, match=r"Could not read .*: Is a directory"):
        joining.own_certificate(tmp_path / "n1", ("registry", 1), tmp_path, "n-1", HOSTS)


@pytest.mark.slow
def test_a_newcomer_trusts_only_the_authority_that_its_code_names(
    begin: Callable[..., Issuer], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A man in the middle appends a second authority to the real one. OpenSSL would trust both."""
    true = next(found for found in iter(Authority.new, None) if "=" in found.certificate)
    issuer = begin(true)
    code, added = issuer.invite(), Authority.new().certificate

    def ask(registry: Any, context: ssl.SSLContext, request: dict[str, Any], machine: str = "") -> dict[str, Any]:
        if request["op"] == "authority":
            return {"authority": true.certificate + added}
        assert context.get_ca_certs(binary_form=True) == [ssl.PEM_cert_to_DER_cert(true.certificate)]
        return {"certificate": issuer.join(request)[0]}

    monkeypatch.setattr(joining, "ask", ask)
    monkeypatch.setattr(joining, "PATIENCE_S", 0.0)
    (tmp_path / "n1").mkdir()
    try:
        certificate = joining.own_certificate(tmp_path / "n1", ("registry", 1), code, "n-1", HOSTS)
    except StartupError:  # newer versions of Python decode base64 beyond its padding, so the whole reply is refused
        added = ""
        certificate = joining.own_certificate(tmp_path / "n1", ("registry", 1), code, "n-1", HOSTS)
    assert certificate.authority == true.certificate
    for host in ("node-1", "10.0.0.1", "10.0.0.97", "0:0::1"):
        joining.check_certificate(tmp_path / "n1", host, ())
    for host in ("node-2", "node", "10.0.0.11", "10.0.0.65", "::"):  # 97 is "a", and 65 is "A"
        with pytest.raises(StartupError, match=f"is not valid for {host}, .* a new code"):
            joining.check_certificate(tmp_path / "n1", host, ())
    path = tmp_path / "n1" / joining.CERTIFICATE
    good = path.read_text()
    for id, is_known in (("n-1+7", True), ("n-2", False), ("n-1", False)):  # the other data may have been removed
        before, code = path.read_text(), issuer.invite()
        joining.own_certificate(tmp_path / "n1", ("registry", 1), code, id, HOSTS)
        assert (path.read_text() == before) is is_known
    for damaged in (good[:-60], good.replace(BEGIN, BEGIN + "\0é", 1), good.partition(BEGIN)[0]):
        path.write_text(damaged)
        with pytest.raises(StartupError, match=r"Could not load .* --join"):
            joining.own_certificate(tmp_path / "n1", None, None, "n-1", [])
        joining.own_certificate(tmp_path / "n1", ("registry", 1), issuer.invite(), "n-1", ["10.0.0.1"])
        assert path.read_text().partition(BEGIN)[0] == good.partition(BEGIN)[0], "the machine keeps its key"
    path.write_text("\0" * 1000)
    with pytest.raises(StartupError, match=r"The key in .* is corrupt"):
        joining.own_certificate(tmp_path / "n1", ("registry", 1), issuer.invite(), "n-1", ["10.0.0.1"])


def test_a_join_code_is_not_consumed_if_its_use_cannot_be_saved_to_disk(
    begin: Callable[..., Issuer], tmp_path: Path
) -> None:
    issuer = begin(Authority.new())
    code = issuer.invite()
    (tmp_path / "codes.new").unlink(missing_ok=True)
    (tmp_path / "codes.new").mkdir()  # so that nothing can be written there
    with pytest.raises(ReadOnly):
        issuer.join(request(code))
    (tmp_path / "codes.new").rmdir()
    assert issuer.join(request(code, id="n-2"))[1]


WRONG = [
    {"secret": "x"}, {"secret": None}, {"key": ""}, {"key": "04" * 64}, {"id": ""}, {"id": "a\n"}, {"id": 7},
    {"id": "x" * 51}, {"hosts": []}, {"hosts": "a"}, {"hosts": [7]}, {"hosts": ["a"] * 51}, {"hosts": ["a" * 70]},
]  # fmt: skip


def test_wrong_requests_are_refused_and_leave_the_code_unused(begin: Callable[..., Issuer]) -> None:
    issuer = begin(Authority.new())
    code = issuer.invite()
    for wrong in WRONG:
        with pytest.raises(BadRequest):
            issuer.join(request(code, **wrong))
            pytest.fail(f"{wrong} was taken")
    assert issuer.join(request(code))[1]


def test_damaged_files_are_named(begin: Callable[..., Issuer], tmp_path: Path) -> None:
    begin(Authority.new()).invite()
    for name in ("codes.json", "authority.pem"):
        (tmp_path / name).write_text("nonsense")
        with pytest.raises(StartupError, match=f"{tmp_path}.*Restore"):
            begin()


@pytest.mark.parametrize(
    ("host", "exposed"),
    [
        ("127.0.0.1", False), ("127.9.9.9", False), ("localhost", False), ("::1", False), ("10.0.0.1", True),
        ("0.0.0.0", True), ("::", True), ("", True), ("192.168.1.7", True), ("no.such.host.invalid", False),
    ],
)  # fmt: skip
def test_a_server_is_exposed_if_other_machines_reach_it(host: str, exposed: bool) -> None:
    assert is_exposed(host) is exposed


def test_a_used_code_buys_no_second_certificate_while_it_is_still_valid(begin: Callable[..., Issuer]) -> None:
    issuer = begin(Authority.new())
    code = issuer.invite()
    certificate, _ = issuer.join(request(code))
    assert issuer.join(request(code, hosts=["bank.example"])) == (certificate, False)
    with pytest.raises(Forbidden, match="was used by another node"):
        issuer.join(request(code, id="n-2", key=Key(8).public.hex()))


def test_the_key_of_a_machine_that_connected_is_protected_after_a_restart(begin: Callable[..., Issuer]) -> None:
    """The record of its join may have been lost with codes.json."""
    issuer = begin(Authority.new())
    code = issuer.invite()
    issuer.record_key("n-1", Key(8).public)
    issuer.record_key("n-1", Key(7).public)
    with pytest.raises(Forbidden, match="already joined with a different key"):
        begin().join(request(code))
    assert begin().join(request(code, id="n-2"))[1]
