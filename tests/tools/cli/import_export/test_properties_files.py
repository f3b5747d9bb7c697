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
def test_a_value_that_may_be_meant_as_in_env_gets_a_warning(written, in_env):
    values, source = read(f"a={written}", "app.properties")
    assert values == {"a": written} and "--format env" in source.notes[0]
    assert read(f"a={written}", "app.properties", "env")[0] == {"a": in_env}


@pytest.mark.parametrize("line", [r"b=C:\data", r"b=\u12", r"b=\uD83C", "a=other"])
def test_a_line_that_would_lose_data_is_named(line):
    with pytest.raises(UsageError, match=r"app.properties:3:"):
        read(f"a=x\\\ny\n{line}\n", "app.properties")


@pytest.mark.parametrize("name", ["-", "app.conf"])
@pytest.mark.parametrize("line", ["colour = #336699", r"url=https\://x", r"city=M\u00fcnchen"])
def test_under_another_name_it_is_not_mistaken_for_env(name, line):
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
