"""Runs the `console` and `python` blocks of the manual's pages, which must print what the page shows.

A page runs from top to bottom, in one shell and one directory, against the cluster that it starts itself (`ddb up`) or
that is started for it. What can't be the same twice is made equal on both sides before they are compared: ports and
process ids are translated, revisions, indexes, terms and times are blanked, and `…` in the page stands for anything.
"""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

from tests.support.manual import Example, Shell, Translation, blocks, examples, free_ports, make_place, matches
from tests.support.parallel import in_parallel
from tests.support.up import Up


def run_documents(documents: list[Path], parent: Path) -> None:
    """Run the examples of `documents`, each in a directory of its own below `parent`."""
    in_parallel(lambda document: run_document(document, parent / f"{document.parent.name}-{document.stem}"), documents)


def run_document(document: Path, parent: Path) -> None:
    text = document.read_text(encoding="utf-8")
    todo = list(examples(text))
    programs = list(blocks(text, "python"))
    shown = [content for _, content in blocks(text, "text")]
    assert len(programs) == len(shown)
    if not todo:
        return
    directory, env = make_place(parent)
    translation = Translation(free_ports())
    env["DDB_SERVER"] = f"127.0.0.1:{translation.ports[1]}"  # 8050 is the port that needs no naming
    first = todo.pop(0) if re.search(r"\bup\b", todo[0].command) else Example("python3 -m ddb up", "…", 0)
    assert first.command.startswith("python3 -m ddb up")
    options = [*first.command.split()[4:], "--port", str(translation.ports[1])]
    with Up(directory, *options) as up, closing(Shell(directory, env)) as shell:
        up.wait_ready()
        said = re.sub(r"(?m)^  \S*python\S* -m ", "  python3 -m ", translation.to_document(up.said))
        assert matches(first.expected, said), f"{document.name}:{first.line}: ddb up said\n{said}"
        for documented, real in zip(_pids(first.expected), _pids(said), strict=False):
            translation.pids[documented] = real
        run_command = shell.run if document.name == "start.md" else shell.run_quickly
        for example in todo:
            actual = translation.to_document(run_command(translation.to_run(example.command)))
            where = f"{document.name}:{example.line}: {example.command}"
            assert matches(example.expected, actual), f"{where}\nsays\n{example.expected}\nand prints\n{actual}"
        for (line, program), output in zip(programs, shown, strict=True):
            (directory / "example.py").write_text(translation.to_run(program), encoding="utf-8")
            assert shell.run("python3 example.py") == output, f"{document.name}:{line}"


def _pids(text: str) -> list[str]:
    return re.findall(r"kill -9 (\d+)", text)
