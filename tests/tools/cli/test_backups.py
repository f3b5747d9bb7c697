"""The errors of `ddb backup`, `ddb restore` and `ddb recover`."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from ddb.protocol.messages import Configuration
from ddb.tools.admin import recovery
from ddb.tools.cli import main
from tests.support.alone import node_alone


def test_recover_says_when_the_last_write_was_made_if_that_is_known(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    found = MagicMock(last=7, term=2, configuration=Configuration(""), others=list)
    found.__enter__.return_value = found
    monkeypatch.setattr(recovery, "Recovery", lambda directory: found)
    for found.at_ms, end in (0, "2."), (86_400_000, "2. The last write was made at 1970-01-02 00:00:00 UTC."):
        assert main.main(["recover", "--data-dir", "n1", "--yes"]) == 0
        assert capsys.readouterr().out.startswith(f"The data goes up to revision 7 of term {end}\n")


def test_each_mistake_gets_a_sentence_and_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("empty").mkdir()
    Path("notes.txt").write_text("buy milk")
    with node_alone(tmp_path) as node:
        monkeypatch.setenv("DDB_SERVER", node.address)
        assert main.main(["put", "buy", "milk"]) == main.main(["backup", "good.db"]) == 0
        node.kill()
        good = Path("good.db").read_bytes()
        Path("damaged.db").write_bytes(good.replace(b"milk", b"silk"))
        for words, code, sentence in (
            ("backup notes.txt", 2, "notes.txt already exists. Choose another name, or replace it with --force."),
            ("backup empty", 2, "empty is a directory; name a file."),
            ("backup nowhere/b.db", 2, "nowhere"),
            ("backup new.db --timeout 1", 5, node.address),
            ("restore good.db", 2, "--data-dir is missing"),
            ("restore nothing.db --data-dir empty", 2, "nothing.db"),
            ("restore notes.txt --data-dir empty", 1, "notes.txt"),
            ("restore damaged.db --data-dir empty", 1, "damaged.db"),
            ("restore good.db --data-dir n1", 1, "n1 already holds a node's data; give an empty directory."),
            ("recover --data-dir empty", 1, "empty holds no cluster data."),
            ("recover --data-dir nowhere", 1, "nowhere holds no cluster data."),
            ("recover --data-dir n1", 1, "The node in n1 is a majority by itself. Just start it."),
        ):
            capsys.readouterr()
            assert main.main(words.split()) == code, words
            said = capsys.readouterr().err
            assert sentence in said and "Traceback" not in said, (words, said)
        assert Path("notes.txt").read_text() == "buy milk"
        assert main.main(["restore", "good.db", "--data-dir", "empty"]) == 0
