"""`ddb import` reads a .properties file as Java does, or refuses it and names the line."""

import pytest

from ddb.tools.cli.console import UsageError
from tests.tools.cli.import_export.reading import read

AS_IN_JAVA = {
    "colour = #336699": {"colour": "#336699"},
    r"url=https\://example.org/?a\=b": {"url": "https://example.org/?a=b"},
    "port=8050\nhuge=1000000000000000000000000000000": {"port": "8050", "huge": str(10**30)},
    "a:1\n b  2\nc\nd = = 4": {"a": "1", "b": "2", "c": "", "d": "= 4"},
    r"a\ b\:c=\ x\ty\n": {"a b:c": " x\ty\n"},
    r"city=B\u00FCckeburg \uD83C\uDF0A 🌊 it's": {"city": "Bückeburg 🌊 🌊 it's"},
    "a=1, \\\n    2,\\\n #3\nb=\\": {"a": "1, 2,#3", "b": ""},
    "a=x\\\\\nb=y\\\\\\\n z\nc=\\:\nd=1": {"a": "x\\", "b": "y\\z", "c": ":", "d": "1"},
    "k\\\ney=\\u\\\n0050": {"key": "P"},
    '# a "comment" \\\na=1\n! another\n\nb=x\u2028y': {"a": "1", "b": "x\u2028y"},
    "columns=id,key,value\nb=1,2,3": {"columns": "id,key,value", "b": "1,2,3"},
    "key=value\nb=2": {"key": "value", "b": "2"},
    "a=\\\n  [1, 2]\nb=x;\\\n  export X=1": {"a": "[1, 2]", "b": "x;export X=1"},
}


@pytest.mark.parametrize("text", AS_IN_JAVA)
def test_values_are_those_that_java_reads(text):
    for saved, name in ((text, "app.properties"), ("\ufeff" + text.replace("\n", "\r\n") + "\r\n", "APP.PROPERTIES")):
        values, source = read(saved, name)
        assert values == AS_IN_JAVA[text] and source.description == "a .properties file" and not source.notes


@pytest.mark.parametrize(("written", "in_env"), [('"x"', "x"), ("x # y", "x"), ("x ", "x")])
def test_a_value_that_env_syntax_would_read_differently_gets_a_warning(written, in_env):
    values, source = read(f"a={written}", "app.properties")
    assert values == {"a": written} and "--format env" in source.notes[0]
    assert read(f"a={written}", "app.properties", "env")[0] == {"a": in_env}


@pytest.mark.parametrize("line", [r"b=C:\data", r"b=\u12", r"b=\uD83C", "a=other"])
def test_a_line_that_would_lose_data_is_named(line):
    with pytest.raises(UsageError, match=r"app.properties:3:"):
        read(f"a=x\\\ny\n{line}\n", "app.properties")


@pytest.mark.parametrize("name", ["-", "app.conf"])
@pytest.mark.parametrize("line", ["colour = #336699", r"url=https\://x", r"time=06\:48", r"city=M\u00fcnchen"])
def test_properties_syntax_without_the_extension_is_not_mistaken_for_env(name, line):
    with pytest.raises(UsageError, match=r":2:.*ends in \.properties, or add --format env"):
        read(f"a=x\n{line}\n", name)
    assert read(line, name, "env")[0] == read(line, ".env")[0]


@pytest.mark.parametrize(
    ("name", "text", "values"),
    [
        ("a.properties", 'export A="x y"', {"A": "x y"}),
        ("a.properties", "[a]\nb = 1", {"a": {"b": 1}}),
        ("a.properties", "key,value\na,b", {"a": "b"}),
        ("-", "A= #unset\nB = # unset\nC=C:\\data # \\:", {"A": "", "B": "", "C": "C:\\data"}),
        ("-", 'A=\'\nb=c\\:\'\nD={"e":"\\u00e9"}', {"A": "\nb=c\\:", "D": '{"e":"\\u00e9"}'}),
    ],
)
def test_other_formats_are_read_as_before(name, text, values):
    assert read(text, name)[0] == values


@pytest.mark.parametrize("value", ["Order #{0}", '"Hi"', r"a\nb"])
def test_a_line_that_could_be_either_format_is_read_as_env_with_a_warning(value):
    values, source = read(f"plain=x\ntitle={value}\nTITLE={value}\n")
    assert values["title"] == values["TITLE"]
    assert '.properties file, the values of "title" were misread' in source.notes[0]


@pytest.mark.parametrize("name", ["-", "app.json", "app.properties"])
def test_the_format_option_overrides_the_name_and_the_content(name):
    for text, values in {**AS_IN_JAVA, "[a]\nb=1": {"[a]": "", "b": "1"}, "{a}=1": {"{a}": "1"}, "": {}}.items():
        assert read(text, name, "properties")[0] == values


@pytest.mark.parametrize(("name", "form"), [("a.properties", None), ("-", "properties")])
@pytest.mark.parametrize("encoding", ["latin-1", "utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_each_encoding_gives_the_same_values_and_only_latin_1_gets_a_warning(encoding, name, form):
    values, source = read("a=1\r\nclé=«ÉTÉ»\x85\\u20ac\xa0é".encode(encoding), name, form)
    assert values == {"a": "1", "clé": "«ÉTÉ»\x85€\xa0é"}
    assert [note[:19] for note in source.notes] == (["Line 2 is not UTF-8"] if encoding == "latin-1" else [])


def test_a_late_non_utf_8_byte_selects_latin_1_unless_the_file_also_contains_utf_8():
    rest = b"# a comment\n" * 10_000 + b"z=caf\xe9"
    assert read(b"a=u\n" + rest, "a.properties")[0] == {"a": "u", "z": "café"}
    with pytest.raises(UsageError, match=":10002: The byte 0xE9 is not UTF-8, but other"):
        read("a=ü\n".encode() + rest, "a.properties")


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.properties", "名前=é".encode("utf-16-le"), "UTF-16 without"),
        ("a.properties", b"\x1f\x8b\x08", "compressed"),
        ("a.properties", b"key,value\na,\xe9", "not UTF-8"),
        ("a.env", b"a=\xe9", "not UTF-8"),
        ("-", b"a=\xe9", "--format properties"),
    ],
)
def test_other_files_do_not_fall_back_to_latin_1(name, content, message):
    with pytest.raises(UsageError, match=message):
        read(content, name)


@pytest.mark.parametrize("path", [r"C:\data", r"C:\data\new", r"C:\users\é", r"\\host\share", "C:\\data\\", r"\d+\.\d"])
@pytest.mark.parametrize("encoding", ["utf-8", "latin-1"])
def test_a_file_with_plain_backslashes_is_read_as_env_with_a_warning(path, encoding):
    values, source = read(f'TMP=C:\\temp\ndir={path}\nport=1\nname="x"'.encode(encoding), "a.properties")
    assert values == {"TMP": r"C:\temp", "dir": path, "port": "1", "name": "x"}
    assert source.notes[0].startswith("Line 2 ") and '"TMP", "dir", "name".' in source.notes[0]


@pytest.mark.parametrize(("other", "form"), [("c = #336699", None), (r"u=http\://x", None), ("", "properties")])
def test_a_plain_backslash_is_refused_in_a_file_that_is_meant_for_java(other, form):
    with pytest.raises(UsageError, match=r":1: \\d is not a valid escape"):
        read(f"dir=C:\\data\n{other}", "a.properties", form)


@pytest.mark.parametrize("name", ["-", "app.conf"])
@pytest.mark.parametrize("line", [r"SEP=a\:b", r"EQ=a\=b", r"DOT=\u2022", r"export url=a\://b"])
def test_an_escape_that_fits_both_formats_is_kept_with_a_warning(name, line):
    values, source = read(line, name)
    assert list(values.values()) == [line.partition("=")[2]] and "--format properties" in source.notes[0]
    assert not read(line, name, "env")[1].notes


@pytest.mark.parametrize(("written", "value"), [(r"C:\temp", "C:\temp"), ("C:\\\nb=1", "C:b=1")])
def test_a_windows_path_that_is_valid_in_java_gets_a_warning(written, value):
    values, source = read(f"a={written}", "a.properties")
    assert values == {"a": value} and "--format env" in source.notes[0]
