"""`ddb lock`, `elect`, `once` and `queue work` run a command as flock(1) does."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import sys

import pytest

from tests.support.processes import TIMEOUT_S, environment

pytestmark = pytest.mark.skipif(not all(map(shutil.which, ["bash", "flock"])), reason="bash or flock is missing")

WRAPPERS = {
    "lock": "ddb lock a",
    "elect": "ddb elect a",
    "once": "ddb once a --every 1d",
    "queue": "ddb queue work a --limit 1",
}
FILES = {
    "job": b'#!/bin/sh\nprintf "[%s]" "$@"\n',
    "plain": b'printf "[%s]" "$@"; exit 7\n',
    "foreign": b"\x7fELF\0\0\0\0",
    "later/plain": b"#!/bin/sh\necho later\n",
    "later/foreign": b"#!/bin/sh\necho later\n",
    "broken/job": b"#!/no/such/interpreter\n",
}
# A line for bash, in which WRAP stands for the wrapper, and then its output and exit code under flock.
CASES = [
    (r"""WRAP ./job 'a b' '' "it's" '"\' 🎉 '$HOME' '*'""", r"""[a b][][it's]["\][🎉][$HOME][*]""", 0),
    ("WRAP ./job -h db1 --help --force --timeout 30 -- --json", "[-h][db1][--help][--force][--timeout][30][--][--json]", 0),
    ("WRAP cat <(echo x)", "x\n", 0),
    ("WRAP sh -c 'echo x >&3' 3>out; cat out", "x\n", 0),
    ("WRAP flock other cat <(echo x)", "x\n", 0),
    ("WRAP bash -c 'for n in {3..99}; do [ ! -e /dev/fd/$n ] || echo $n; done' 7<job", "7\n", 0),
    ("WRAP sh -c 'exit 42'", "", 42),
    ("WRAP sh -c 'kill -KILL $$'", "", 137),
    ("WRAP sh -c 'kill -PIPE $$'", "", 141),
    ("WRAP ./plain 'a b'", "[a b]", 7),
    ("PATH=$PWD:$PATH WRAP plain", "[]", 7),
    ("PATH=$PWD:$PWD/later:$PATH WRAP plain", "[]", 7),
    ("PATH=:later:$PATH WRAP plain", "[]", 7),
    ("PATH=later:$PATH WRAP plain", "later\n", 0),
    ("PATH=broken:missing:plain:$PATH WRAP job x", "[x]", 0),
    ("mkdir -p a/plain b; touch b/plain; PATH=a:b:$PATH WRAP plain", "[]", 7),
    ("WRAP sh -c 'echo $0'", "sh\n", 0),
]  # fmt: skip


@pytest.fixture
def shell(client, tmp_path):
    """A function that runs a line in bash, where `ddb` talks to a cluster whose queue `a` has one item."""
    ddb = f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m ddb "$@"\n'.encode()
    for name, content in {**FILES, "ddb": ddb}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(content)
        (tmp_path / name).chmod(0o755)
    variables = environment(DDB_SERVER=",".join(client.given))
    variables["PATH"] = f"{tmp_path}:{variables['PATH']}"
    client.queue("a").put("item")
    options = {"cwd": tmp_path, "env": variables, "capture_output": True, "text": True, "timeout": TIMEOUT_S}
    return lambda line: subprocess.run(["bash", "-c", line], stdin=subprocess.DEVNULL, **options)


@pytest.mark.parametrize(("line", "output", "code"), CASES)
def test_arguments_descriptors_and_exit_codes_are_those_of_flock(shell, client, line, output, code):
    done = shell(line.replace("WRAP", "flock --close file"))  # without --close, it passes on its own descriptor too
    assert (done.stdout, done.returncode) == (output, code)
    for name, wrapper in WRAPPERS.items():
        done = shell(line.replace("WRAP", f"{wrapper} --"))
        if name == "queue" and code:  # a worker outlives its jobs, and reports their exit codes
            assert f"exit code {code}" in done.stderr
        assert (done.stdout, done.returncode) == (output, 0 if name == "queue" else code), (name, done.stderr)


@pytest.mark.parametrize("wrapper", WRAPPERS.values())
@pytest.mark.parametrize(("program", "code"), [("./foreign", 126), ("foreign", 126), ("/", 126), ("./missing", 127)])
def test_a_program_that_cannot_run_gives_the_exit_code_of_a_shell(shell, wrapper, program, code):
    assert shell(f"PATH=$PATH:later {program}").returncode == code
    done = shell(f"PATH=$PATH:later {wrapper} -- {program}")
    assert done.returncode == code and f"{program} can't be run" in done.stderr


@pytest.mark.parametrize("name", WRAPPERS)
def test_a_job_fails_even_if_the_parent_of_ddb_ignores_sigchld(shell, client, name):
    job = shlex.join([sys.executable, "-c", "import subprocess; exit(subprocess.call('exit 3', shell=True))"])
    done = shell(f"trap '' CHLD; exec {shlex.quote(sys.executable)} -m {WRAPPERS[name]} -- {job}")  # sh would reset it
    if name == "queue":
        assert "exit code 3" in done.stderr and client.queue("a").size() == 1
    else:
        assert done.returncode == 3


def corrected(done):
    return [line for line in done.stderr.splitlines() if line.startswith("  ddb ")]


@pytest.mark.parametrize(
    ("line", "output"),
    [
        *((f"{wrapper} ./job -h db1", "[-h][db1]") for wrapper in WRAPPERS.values()),
        ("ddb lock a ./job --help", "[--help]"),
        ("ddb lock a ./job -v 'a b'", "[-v][a b]"),
        ("ddb once a --every 1d ./job --force", "[--force]"),
        ("ddb once a ./job --every 1d --force", "[--force]"),
        ("ddb once a ./job --every 1d -v", "[-v]"),
        ("ddb once a --every 1d ./job --every 1s", "[--every][1s]"),
        ("ddb once a ./job --every 1d", "[]"),
        *((f"{wrapper} ./job checkout -- main", "[checkout][--][main]") for wrapper in WRAPPERS.values()),
        *((f"{wrapper} ./job --server db1", "[--server][db1]") for wrapper in WRAPPERS.values()),
        ("ddb queue work --queue a --limit 1 ./job --timeout 30", "[--timeout][30]"),
        ("ddb lock a --value $EMPTY -- ./job --timeout 30", "[--timeout][30]"),
        ("ddb lock a ./job --", "[--]"),
        (r"""ddb lock a ./job --json "it's" '"\ 🎉' '' """, r"""[--json][it's]["\ 🎉][]"""),
    ],
)
def test_an_ambiguous_line_is_refused_and_corrected(shell, line, output):
    done = shell(line)
    assert (done.returncode, done.stdout) == (2, "") and "Nothing was run" in done.stderr
    done = shell(corrected(done)[0])
    assert (done.returncode, done.stdout, done.stderr) == (0, output, "")


@pytest.mark.parametrize(
    ("line", "passed"),
    [
        ("ddb lock a ./job x --timeout 30", "[x][--timeout][30]"),
        ("ddb elect a ./job x --ttl=5", "[x][--ttl=5]"),
        ("ddb lock a ./job -- x", "[--][x]"),
    ],
)
def test_both_readings_of_an_ambiguous_line_are_shown(shell, line, passed):
    done = shell(line)
    assert (done.returncode, done.stdout) == (2, "")
    again = [shell(one) for one in corrected(done)]
    assert [(one.stdout, one.stderr) for one in again] == [(passed, ""), ("[x]", "")]


def test_the_correction_offers_to_keep_the_options_of_ddb(shell):
    assert corrected(shell("ddb lock a ./job -v --server db1:8050 x")) == [
        "  ddb lock a -- ./job -v --server db1:8050 x",
        "  ddb lock a --server db1:8050 -- ./job -v x",
    ]


@pytest.mark.parametrize(
    ("line", "error"),
    [
        *((f"{wrapper} -- $EMPTY", "COMMAND is missing") for wrapper in [*WRAPPERS.values(), "ddb once a"]),
        ('ddb once a --every 1d -- "$EMPTY" x', "COMMAND is missing"),
        ('ddb lock a "$EMPTY"', "COMMAND is missing"),
        ("ddb lock $EMPTY -- ./job x", "LOCK is missing"),
        ("ddb queue work $EMPTY --limit 1 -- a ./job", "QUEUE is missing"),
        ("ddb lock a -w 5 ./job -h db1", "has no option -w"),
    ],
)
def test_a_line_that_lacks_a_word_or_has_an_unknown_option_does_nothing(shell, line, error):
    done = shell(line)
    assert (done.returncode, done.stdout) == (2, "") and error in done.stderr


@pytest.mark.parametrize(
    ("line", "output"),
    [
        *((f"{wrapper} ./job x ''", "[x][]") for wrapper in WRAPPERS.values()),
        ("ddb queue put a -- -x >&2", ""),
        ("ddb queue put -- -q x >&2; ddb queue work --limit 1 -- -q ./job -x", "[-x]"),
        ("ddb once --name a --every 1d -- ./job x", "[x]"),
        ("ddb queue put work x --priority 1 >&2", ""),
    ],
)
def test_a_line_with_one_reading_runs(shell, line, output):
    done = shell(line)
    assert (done.returncode, done.stdout) == (0, output)


@pytest.mark.parametrize("line", ["ddb lock --ttl 5 a ./job -1 - '-x y'", "ddb lock a --ttl 5 ./job -1 - '-x y'"])
def test_a_line_without_an_option_after_the_command_needs_no_dashes(shell, line):
    done = shell(line)
    assert (done.returncode, done.stdout, done.stderr) == (0, "[-1][-][-x y]", "")


@pytest.mark.parametrize("line", ["ddb lock a -h", "ddb once a --every 1d --help", "ddb help lock a ./job"])
def test_help_before_the_command_is_for_ddb(shell, line):
    done = shell(line)
    assert done.returncode == 0 and "Usage: ddb" in done.stdout
