"""`ddb import` refuses a file that it would misread, or that would exhaust the memory. It still reads their harmless
neighbours."""

import resource
import subprocess
import sys

import pytest

from ddb.tools.cli.console import UsageError
from tests.support.processes import REPOSITORY
from tests.tools.cli.closed_ports import NOBODY
from tests.tools.cli.import_export.reading import read

INI = "[tool]\npython = 3.10\n"
DOTS = "a." * 200 + "a"
MIB = 1 << 20


@pytest.mark.parametrize(
    "name", ["app.ini", "APP.INI", "setup.cfg", "my.cnf", ".env.yaml", "a.yml", "a.xml", "a.tfvars"]
)
def test_a_format_that_ddb_does_not_read_is_refused_by_its_name(name):
    for content in (INI, "[tool]\nport = 80\n", "a=b ; a comment\n"):
        with pytest.raises(UsageError, match=r"ddb does not read (INI|YAML|XML|HCL) files .*--format toml"):
            read(content, name)
    assert read(INI, name, "toml")[0] == {"tool": {"python": 3.1}}
    assert read("a=b\n", name, "env")[0] == {"a": "b"}
    assert read('{"a":1}', name)[0] == read('{"key":"a","value":1}\n', name)[0] == {"a": 1}


@pytest.mark.parametrize("name", ["-", "app.conf", "app.ini.bak", "app.properties"])
def test_ini_under_another_name_does_not_lose_digits(name):
    with pytest.raises(UsageError, match=r":2: .*3\.10 is the number 3\.1\. "):
        read(INI, name)
    assert read('[tool]\npython = "3.10"\nratio = 1.0\n', name)[0] == {"tool": {"python": "3.10", "ratio": 1.0}}


@pytest.mark.parametrize("name", ["app.toml", "app.ini.toml", "app.ini/app.toml"])
def test_a_toml_file_may_have_trailing_zeros(name):
    assert read(INI, name)[0] == {"tool": {"python": 3.1}}


@pytest.mark.parametrize("name", [".env", "-"])
@pytest.mark.parametrize(
    ("content", "wanted"),
    [
        (r"A='it\'s'", {"A": "it's"}),
        ("A='\\'🌊\\' # \"b\"\n$c\\d' # it's\nB='\\''", {"A": "'🌊' # \"b\"\n$c\\d", "B": "'"}),
        (r"A='D:\data\new'", {"A": r"D:\data\new"}),
        ("A='C:\\'\nB='D:\\' # don't\nC=''", {"A": "C:\\", "B": "D:\\", "C": ""}),
        (r"A='\\host\share\'", {"A": "\\\\host\\share\\"}),  # python-dotenv would find no end
        (r"A=D:\\data", {"A": r"D:\\data"}),
        ('A="D:\\\\data"\nB="D:\\\\\\\\data"', {"A": r"D:\data", "B": r"D:\\data"}),
    ],
)
def test_an_env_value_with_one_meaning_is_read(name, content, wanted):
    assert read(content, name)[0] == wanted


@pytest.mark.parametrize("name", [".env", "-"])
@pytest.mark.parametrize("value", [r"'D:\\data'", r"'D:\\'", r"'a\' # b'"])
def test_an_env_value_that_programs_read_differently_is_refused(name, value):
    with pytest.raises(UsageError, match=r":2: The value of A is ambiguous: .*python-dotenv .* shell"):
        read(f"B='b'\nA={value}\n", name)


def test_what_only_python_dotenv_can_read_has_its_meaning():
    assert read(r"A='it\'s D:\\data'", ".env")[0] == {"A": r"it's D:\data"}


def test_a_literal_string_of_toml_keeps_its_backslashes():
    assert read(r"a = 'D:\\data'", form="toml")[0] == {"a": r"D:\\data"}
    assert read("a = 'D:\\\\data'\n[b]")[0] == {"a": r"D:\\data", "b": {}}


@pytest.mark.parametrize("text", [DOTS, "1" * 20_000, "10:20:30.123456789"], ids=["dots", "digits", "time"])
def test_toml_strings_and_comments_may_hold_anything(text):
    lines = [
        f"# {text} ''' \"",
        f'a = "\\"{text}\\\\"',
        f"b = '{text}\\'",
        f'c = """\n""\\"\n{text}""""',
        f"d = '''\n''\n{text}''''",
        f"e = {{'{text}' = 10:20:30.123456000}}",
    ]
    assert read("\n".join(lines), "a.toml")[0] == {
        "a": f'"{text}\\',
        "b": f"{text}\\",
        "c": f'"""\n{text}"',
        "d": f"''\n{text}'",
        "e": {text: "10:20:30.123456"},
    }
    with pytest.raises(UsageError, match=":11: The TOML is nested"):
        read("\n".join([*lines, f"{DOTS} = 1"]), "a.toml")


def test_long_input_within_the_limits_is_read():
    assert read(f"a = [{'1.5, ' * 500}]\nb = {'9' * 4300}", "a.toml")[0] == {"a": [1.5] * 500, "b": 10**4300 - 1}
    assert str(read("a." * 120 + "a = 1", "a.toml")[0]).count("{") == 121
    assert read(r"\u0061" * 4096 + "=1", "a.properties")[0] == {"a" * 4096: "1"}


HUGE = {
    "dots.toml": (lambda: "a." * 30_000 + "a = 1", "nested more than 128"),
    "quoted-dots.toml": (lambda: "[" + "\"a\" . 'b' . " * 15_000 + "a]", "nested more than 128"),
    "many-keys.toml": (lambda: "".join(f"k{n}{'.a' * 990} = 1\n" for n in range(500)), "nested more than 128"),
    "number.toml": (lambda: "a = 1." + "1" * 30 * MIB, "A key or a number has more"),
    "long-path.toml": (lambda: f"['{'k' * MIB}']\n" + "".join(f"k{n} = 2027-01-09\n" for n in range(2000)), "4,096"),
    "key.properties": (lambda: "k" * 30 * MIB + "=1", "4,096"),
    "escapes.properties": (lambda: "\\ " * 15 * MIB + "=1", "4,096"),
    "key.env": (lambda: "k" * 30 * MIB + "='", "mismatched quotes"),
    "key.csv": (lambda: "key,value\n" + "k" * 30 * MIB + ",1", "4,096"),
    "key.json": (lambda: '{"' + "\u200b" * 10 * MIB + '":1}', "4,096"),
    "lists.jsonl": (lambda: '{"key":"a","value":[' + "[]," * 20 * MIB + "1]}", "too many values"),
    "strings.jsonl": (lambda: '{"key":"a","value":[' + '",",' * 8 * MIB + "1]}", "too many values"),
    "number.json": (lambda: '{"a":1.' + "1" * 30 * MIB + "}", "exactly as a number"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", HUGE)
def test_huge_input_is_refused_within_1_gib(tmp_path, name):
    content, why = HUGE[name]
    (tmp_path / name).write_text(content(), encoding="utf-8")
    done = subprocess.run(
        [sys.executable, "-m", "ddb", "--server", NOBODY, "import", tmp_path / name, "--dry-run"],
        cwd=REPOSITORY,
        capture_output=True,
        encoding="utf-8",
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (1 << 30, 1 << 30)),
        check=False,
    )
    (tmp_path / name).unlink()
    assert (done.returncode, done.stdout) == (2, "")
    assert len(done.stderr) < 1000 and why in done.stderr
