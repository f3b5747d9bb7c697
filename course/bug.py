"""Copy a chapter's program and plant one bug in it for you to find:

python3 -m course.bug 2.2 mine.py
python3 -m course.check 2.2 mine.py
"""

import shlex
import sys
from pathlib import Path

from course.interpreter import python, with_python

# Spoilers ahead: this table gives the bugs away.
BUGS = {
    "1.0": (
        '"found": key in self.data',
        '"found": self.data.get(key) is not None',
    ),
    "2.0": (
        'self.addresses[request["name"]] = request["address"]',
        'self.addresses.setdefault(request["name"], request["address"])',
    ),
    "2.1": (
        'if any(self.ask(name, {"op": "alive"})',
        'if all(self.ask(name, {"op": "alive"})',
    ),
    "2.2": (
        'self.ask(other, {**request, "replicate": True})',
        'if self.ask(other, {**request, "replicate": True}) is None:\n                    break',
    ),
    "3.0": (
        'self.match[other] = reply["length"]',
        'self.match[other] = max(self.match[other], reply["length"])',
    ),
    # Not in the handout:
    "3.1": (
        '(request["last_term"], request["length"]) >= own_log',
        '(request["length"], request["last_term"]) >= own_log[::-1]',
    ),
    "3.2": (
        'self.vote_for(request["candidate"])',
        'self.vote = request["candidate"]',
    ),
    "3.3": (
        "self.sessions[client] = (seq, last_reply)",
        'if last_reply["ok"]:\n                self.sessions[client] = (seq, last_reply)',
    ),
    "3.4": (
        'dict(snapshot["data"])  # copy it, or later writes would change the snapshot',
        'snapshot["data"]',
    ),
    "3.5": (
        "sorted(lengths)[-self.majority()]",
        "sorted(lengths)[len(lengths) // 2]",
    ),
    # End.
}
"""For each version: the correct code, and the buggy code that replaces it in the copy."""

THREADS = ("increment", "deadlock", "wakeup")  # these programs are already broken


def buggy(version: str) -> str:
    """The text of a version's program with its bug, or of an exercise on threads."""
    if version in THREADS:
        return (Path(__file__).with_name("threads") / f"{version}.py").read_text(encoding="utf-8")
    program = Path(__file__).with_name(f"v{version.replace('.', '_')}.py").read_text(encoding="utf-8")
    return program.replace(*BUGS[version])


def main(arguments: list[str]) -> int:
    """Write the copy requested on the command line, and return the exit code."""
    if len(arguments) != 2 or arguments[0] not in (*BUGS, *THREADS):
        print(with_python(__doc__))
        print(f"The versions are {', '.join(BUGS)}.\nThe exercises on threads are {', '.join(THREADS)}.")
        return 2
    version, copy = arguments[0], Path(arguments[1])
    if copy.exists():
        print(f"{copy} already exists; choose another name for the copy.")
        return 2
    copy.write_text(buggy(version), encoding="utf-8")
    check = f"{python()} -m course.check {version} {shlex.quote(str(copy))}"
    what = "a program" if version in THREADS else f"version {version}"
    print(f"{copy} is {what} with one bug. To see what goes wrong, run: {check}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
