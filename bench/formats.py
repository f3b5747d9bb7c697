"""The CPU time that `ddb import` takes to read a file, for each format and each type of value. Needs no cluster.

The time should grow in proportion to the file, so ten times the entries should take about ten times as long.
"""

from __future__ import annotations

import argparse
import base64
import gc
import io
import time
from collections.abc import Iterator
from typing import Final, NamedTuple

from bench import interpreter
from ddb.tools.cli.import_export.import_source import Source

ROW: Final = "{:16}{:20}{:>12}{:>12}{:>8}"
JSON_VALUES: Final = {
    "text": r'"Tromsø \"@\""',
    "integer": "@",
    "float": "@.1234567891",
    "boolean": "true",
    "null": "null",
    "list": '[@,"a"]',
    "object": '{"a":@}',
    "bytes": '{"$b64":"AP8="}',
}
TOML_VALUES: Final = {
    **{kind: JSON_VALUES[kind] for kind in ("text", "integer", "float", "boolean", "list")},
    "literal text": r"'C:\@'",
    "several lines": '"""a\n@"""',
    "date": "2027-01-09",
    "time": "10:20:30.@",
    "local date and time": "2027-01-09T10:20:30.@",
    "date and time": "2027-01-09T10:20:30.@+01:00",
    "inline table": "{a = @}",
}
ENV_VALUES: Final = {
    "text": "Tromsø @ # a comment",
    "double quotes": r'"a\t\"@\""',
    "single quotes": r"'it\'s @'",
    "last backslash": r"'C:\@\'",
    "several lines": '"a\n@"',
    "variable": "$HOME/@",
}
PROPERTIES_VALUES: Final = {"text": "Tromsø @", "escapes": r"https\://\u00f8/@", "several lines": "a\\\n  @"}
ENCODED_VALUES: Final = {"text": "T3Nsbw==", "bytes": "AP8="}


class Case(NamedTuple):
    """A file that repeats `entry` between `head` and `tail`. In an entry, @ is its number, and % is that in base64."""

    name: str
    kind: str
    entry: str
    head: str = ""
    between: str = "\n"
    tail: str = "\n"

    def content(self, entries: int) -> bytes:
        """The file with that many `entries`."""
        numbers = (str(100_000 + number) for number in range(entries))
        filled = (self.entry.replace("@", n).replace("%", base64.b64encode(n.encode()).decode()) for n in numbers)
        return (self.head + self.between.join(filled) + self.tail).encode()


def cases() -> Iterator[Case]:
    """Each format with each type of value. The file's name selects the format."""
    for kind, value in JSON_VALUES.items():
        yield Case("lines.jsonl", kind, f'{{"key":"k@","value":{value}}}')
        yield Case("object.json", kind, f'"k@":{value}', "{", ",\n", "}")
        yield Case("array.json", kind, f'{{"key":"k@","value":{value}}}', "[", ",\n", "]")
        yield Case("scan.csv", kind, 'k@,"{}",json'.format(value.replace('"', '""')), "key,value,type\n")
    for kind, value in ENCODED_VALUES.items():
        yield Case("etcd.json", kind, f'{{"key":"%","mod_revision":2,"value":"{value}"}}', '{"kvs":[', ",", "]}")
        first = '[{"key":"city","flags":0,"value":"T3Nsbw=="},'
        yield Case("consul.json", kind, f'{{"key":"k@","flags":0,"value":"{value}"}}', first, ",\n", "]")
    yield Case("plain.csv", "text", "k@,Tromsø @", "key,value\n")
    yield Case("plain.csv", "several lines", 'k@,"a\n""@"""', "key,value\n")
    yield from (Case("app.toml", kind, f"k@ = {value}") for kind, value in TOML_VALUES.items())
    yield Case("app.toml", "table", "[k@]\na = @")
    yield Case("app.toml", "dotted key", "k@.a.b = @")
    yield Case("app.toml", "array of tables", "[[k@]]\na = @")
    yield Case("app.toml", "all in one array", "[[k]]\na = @")
    yield from (Case("app.env", kind, f"K@={value}") for kind, value in ENV_VALUES.items())
    yield from (Case("app.properties", kind, f"k@={value}") for kind, value in PROPERTIES_VALUES.items())
    yield Case("no-extension", "text", 'K@="Oslo"')  # every reader is tried


def cpu_s(case: Case, entries: int) -> float:
    """The CPU time to parse and check the file, up to the point where its keys would be sent."""
    stream = io.BufferedReader(io.BytesIO(case.content(entries)))
    gc.collect()
    began_s = time.process_time()
    for _ in Source(stream, case.name).lines():
        pass
    return time.process_time() - began_s


def main() -> None:
    """Print a row for each case."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, nargs=2, default=(5_000, 50_000), help="the sizes of the two files")
    parser.add_argument("--only", default="", help="measure only the files whose names contain this, such as toml")
    args = parser.parse_args()
    interpreter.warn()
    few, many = args.entries
    print(ROW.format("file", "values", f"{few:,} (s)", f"{many:,} (s)", "ratio"))
    for case in sorted(cases(), key=lambda case: case.name):
        if args.only in case.name:
            cpu_s(case, 1)  # imports modules and compiles patterns
            few_s, many_s = cpu_s(case, few), cpu_s(case, many)
            figures = f"{few_s:.3f}", f"{many_s:.3f}", f"{many_s / few_s:.1f}"
            print(ROW.format(case.name, case.kind, *figures), flush=True)


if __name__ == "__main__":
    main()
