"""An empty argument, or a prefix in the place of FILE, never makes a command copy everything."""

import os

import pytest

from ddb.tools.cli import main


@pytest.fixture
def run(client, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    client.put("tenants/a", 1)
    return lambda *words: main.main(["--server", client.servers[0], *words])


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        (["export", "tenants/"], "ddb export keys.jsonl --prefix tenants/"),
        (["export", "my user:", "--force"], "--prefix 'my user:'"),
        (["export", ""], "is empty"),
        (["export", "out", "--prefix", ""], "is empty"),
        (["backup", "tenants/"], "slash"),
        (["backup", ""], "is empty"),
        (["mirror", "TARGET", "", "--into", "b/", "--once"], "is empty"),
        (["mirror", "TARGET", "tenants/", "--into", "", "--once"], "is empty"),
    ],
)
def test_it_is_refused_before_anything_is_written(client, run, capsys, words, advice):
    assert run(*(client.servers[0] if word == "TARGET" else word for word in words)) == 2
    assert advice in capsys.readouterr().err
    assert os.listdir() == [] and client.count() == 1


@pytest.mark.parametrize("command", ["export", "backup"])
@pytest.mark.parametrize("name", ["tenants", "folder/tenants", "./12:30"])
def test_a_file_may_be_named_like_a_key(run, command, name):
    os.mkdir("folder")
    assert run(command, name) == 0 and os.path.isfile(name)
