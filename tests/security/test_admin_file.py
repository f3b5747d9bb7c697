"""The registry lists the members in admin.ddb, unless the operator has taken the file over."""

from __future__ import annotations

import pytest

from ddb.client.transport.servers import new_cluster_view
from ddb.discovery.admin_file import AdminFile
from ddb.discovery.registered_node import RegisteredNode
from ddb.security.credentials import Credentials
from tests.support.harness import hold_port
from tests.support.processes import run

ADDRESSES = ["h1:8080", "10.0.0.1:8080"]


@pytest.fixture
def path(tmp_path):
    AdminFile(tmp_path / "admin.ddb", ADDRESSES).create("authority", "token")
    return tmp_path / "admin.ddb"


def add(path, id, host, removed=(), cluster="c"):
    AdminFile(path, ADDRESSES).add(RegisteredNode(id, id, f"{host}:8050", 0.0, cluster), removed)


def test_the_admin_file_tracks_membership_changes_and_keeps_its_permissions(path):
    path.chmod(0o640)
    for id, host in [("a", "h1"), ("b", "h2"), ("c+1", "h3"), ("a", "moved"), ("wiped", "h2")]:
        add(path, id, host)
    add(path, "a", "moved", removed=("node c",))
    assert Credentials.load(path).members == {"a": "moved:8050", "wiped": "h2:8050"}
    add(path, "d", "h4", cluster="restored")
    assert Credentials.load(path).members == {"d": "h4:8050"}
    assert path.stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize("has_members", [False, True])
@pytest.mark.parametrize("edit", [(b"h1:8080", b"tunnel:1"), (b"\n", b"\r\n"), (b"{", b'{"note":1,'), (b"}", b"")])
def test_a_manually_edited_admin_file_is_not_overwritten(path, has_members, edit):
    if has_members:
        add(path, "a", "h1")
    path.write_bytes(edited := path.read_bytes().replace(*edit, 1))
    add(path, "b", "h2")
    assert path.read_bytes() == edited


@pytest.mark.parametrize("is_of_5_6", [False, True])
def test_an_unedited_admin_file_is_still_updated_after_a_registry_move_or_upgrade(path, is_of_5_6):
    if is_of_5_6:
        path.write_text(Credentials.load(path).as_json())
    AdminFile(path, ADDRESSES if is_of_5_6 else ["moved:8080"]).add(RegisteredNode("a", "a", "h1:8050", 0.0, "c"), ())
    assert Credentials.load(path).members == {"a": "h1:8050"}


def test_a_deleted_or_symlinked_admin_file_is_left_alone(path):
    moved = path.rename(path.with_name("vault"))
    add(path, "a", "h1")
    assert not path.exists()
    path.symlink_to(moved)
    add(path, "a", "h1")
    assert path.is_symlink()


def test_a_client_uses_the_members_only_once_the_registry_has_failed(path):
    add(path, "a", "10.0.0.1")
    add(path, "b", "10.0.0.2")
    view = new_cluster_view(None, None, path, True, 5.0)
    assert view.servers == ()
    view.recall_members()
    assert view.servers == ("10.0.0.2:8050", "10.0.0.1:8050")


@pytest.mark.slow
def test_an_unreachable_registry_error_suggests_connecting_to_a_node_directly(request):
    registry = f"127.0.0.1:{hold_port(request, '127.0.0.1')}"
    done = run("ddb.tools.cli.main", "status", "-ra", registry, "--timeout", "1")
    assert done.returncode == 5 and b"--server HOST:8050" in done.stderr
