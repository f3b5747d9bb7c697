"""Calls a replicated object until it is killed, and prints the fate of each call: `ledger.py NAME`."""

import itertools
import json
import os
import sys
from dataclasses import dataclass, field

import ddb


@dataclass
class Ledger:
    lines: list = field(default_factory=list)

    @ddb.command
    def add(self, line):
        self.lines.append(line)
        return len(self.lines) - 1


def main(name):
    with ddb.connect(timeout_s=60) as db:
        ledger = db.replicated("ledger", Ledger)
        for number in itertools.count():
            line = f'{name} "{number}" \\ 🦆'
            try:
                fate = ledger.call(Ledger.add, line)
            except ddb.DdbError as error:
                fate = repr(error)
            os.write(1, f"{json.dumps([line, fate])}\n".encode())  # in one piece, because the callers share a file


if __name__ == "__main__":
    main(sys.argv[1])
