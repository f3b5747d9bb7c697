"""Create a copy of version 3.2 with the Raft methods left blank for you to write. See docs/course/write.md.

python3 -m course.skeleton mine.py
"""

import ast
import shlex
import sys
from collections.abc import Collection
from pathlib import Path

from course.checker.tasks import OWN_RAFT, PLACEHOLDERS
from course.interpreter import python, with_python

PROGRAM = Path(__file__).with_name("v3_2.py")
BLANK = Path(__file__).with_name("skeleton.txt")  # a handout has the skeleton itself in the place of the program
TITLE = f'"""{OWN_RAFT} See docs/course/write.md.\n'

STAGES = {
    "voting": {
        "enter_term": "If the term is higher than this node's, enter it.",
        "give_vote": "Decide whether the candidate gets the vote. Ignore the logs for now.",
        "hold_election": "Pick a new random timeout, and become a candidate.",
        "ask_for_vote": "Send the request, and count the vote.",
        "lead": "Become the leader.",
    },
    "appending": {
        "append": "Check the term and the log, then store the entries.",
        "lead": "Set `self.next` and `self.match`.",
        "replicate": "Send `append` in a loop, and handle each reply.",
        "lead_write": "Append the write to the log.",
        "give_vote": "Compare the logs.",
    },
    "committing": {
        "apply_committed": "Apply each committed entry once, in order.",
        "append": "Update `self.committed` from the leader's request.",
        "commit": "Work out how many entries are committed.",
        "replicate": "Try to commit whenever a follower accepts entries.",
        "lead_write": "Wait until the entry is applied, then answer the client.",
        "lead": "Add the noop. Do this last, once the checker asks for it.",
    },
    "saving": {
        "save": "Write the record to the file.",
        "vote_for": "Save the term and the vote. The line below only keeps the vote in memory.",
        "load": "Restore the term, the vote and the log.",
        "store": "Save the entries. The line below only keeps them in memory.",
    },
}
"""By stage: the methods of `Node` that it is about, and the task in each. Some methods grow over several stages."""

DOCSTRINGS = {
    "give_vote": "Handle RequestVote: decide whether this node votes for the candidate.",
    "enter_term": "Become a follower on seeing a higher term.",
    "commit": "Commit the entries that no later leader can replace.",
    "lead": "Become the leader.",
    "save": "Append a record to the file.",
    "vote_for": "Set the vote, and save it along with the term.",
}
"""For the methods whose own docstrings would give away a rule of course/discoveries.py."""

LEFT_OUT = frozenset(name for tasks in STAGES.values() for name in tasks)


def methods(program: str) -> dict[str, ast.FunctionDef]:
    """The methods of the class `Node` in the text of a program, by name, from top to bottom."""
    [node] = [part for part in ast.parse(program).body if isinstance(part, ast.ClassDef) and part.name == "Node"]
    return {part.name: part for part in node.body if isinstance(part, ast.FunctionDef)}


def stub(name: str) -> list[str]:
    """The lines that stand in place of a method's body."""
    todos = [f"# TODO {stage}: {tasks[name]}" for stage, tasks in STAGES.items() if name in tasks]
    return [f"        {line}\n" for line in (*todos, PLACEHOLDERS.get(name, "pass"))]


def skeleton(left_out: Collection[str] = LEFT_OUT) -> str:
    """The text of the program, in which the methods `left_out` keep only their signatures and docstrings."""
    program = PROGRAM.read_text(encoding="utf-8")
    lines = program.splitlines(keepends=True)
    for name, method in reversed(methods(program).items()):  # from the bottom, so that the line numbers stay right
        if name in left_out:
            docstring = method.body[0]
            lines[docstring.end_lineno : method.end_lineno] = stub(name)
            if name in DOCSTRINGS:
                lines[docstring.lineno - 1 : docstring.end_lineno] = [f'        """{DOCSTRINGS[name]}"""\n']
    return "".join([TITLE, *lines[1:]])


def blank() -> str:
    """The file that a student starts with."""
    return skeleton() if PROGRAM.exists() else BLANK.read_text(encoding="utf-8")


def main(arguments: list[str]) -> int:
    """Write the skeleton into the file that the command line names. Returns the exit code."""
    if len(arguments) != 1 or arguments[0].startswith("-"):
        print(with_python(__doc__))
        return 2
    [path] = arguments
    text = blank()
    try:
        with open(path, "x", encoding="utf-8") as file:
            file.write(text)
    except FileExistsError:
        print(f"{path} exists already; give the skeleton another name.")
        return 2
    except OSError as error:
        print(f"Can't write {path}: {error.strerror}.")
        return 2
    print(f"{path} is version 3.2 without Raft. Fill in its TODOs, stage by stage: {', '.join(STAGES)}.")
    print(
        f"docs/course/write.md has the rules. Check your progress: {python()} -m course.check raft {shlex.quote(path)}"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
