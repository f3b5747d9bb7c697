"""Text is the same, however it was saved."""

from __future__ import annotations

import codecs

import pytest

from ddb import text

LINES = ['put "a\\b" 😀', "", "Tromsø \u2028 \x0c"]


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    ("mark", "encoding"),
    [
        (b"", "utf-8"),
        (codecs.BOM_UTF8, "utf-8"),
        (codecs.BOM_UTF16_LE, "utf-16-le"),
        (codecs.BOM_UTF16_BE, "utf-16-be"),
        (codecs.BOM_UTF32_LE, "utf-32-le"),
        (codecs.BOM_UTF32_BE, "utf-32-be"),
    ],
)
def test_marks_encodings_and_line_ends_make_no_difference(tmp_path, mark, encoding, line_end):
    path = tmp_path / "saved.txt"
    path.write_bytes(mark + line_end.join(LINES).encode(encoding))
    assert text.read(path) == "\n".join(LINES)


def test_bytes_that_are_no_text_are_refused():
    with pytest.raises(UnicodeDecodeError):
        text.decode("Tromsø".encode("latin-1"))
