"""Text is the same, however it was saved."""

from __future__ import annotations

import codecs
import os

import pytest

from ddb.util import text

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
def test_text_reads_the_same_regardless_of_bom_encoding_and_line_endings(tmp_path, mark, encoding, line_end):
    path = tmp_path / "saved.txt"
    path.write_bytes(mark + line_end.join(LINES).encode(encoding))
    assert text.read(path) == "\n".join(LINES)
    with text.stream(path.open("rb"), keep_ends=True) as lines:
        assert list(lines) == [LINES[0] + line_end, line_end, LINES[2]]


@pytest.mark.parametrize("data", [b"\n", b"?\r\n", "?\r\n".encode("utf-16")])
def test_a_line_from_a_pipe_is_read_without_waiting_for_more(data):
    reading, writing = os.pipe()
    with open(reading, "rb") as source, open(writing, "wb", buffering=0) as sink:
        sink.write(data)
        with text.stream(source) as lines:
            assert lines.readline() == text.decode(data)


def test_invalid_utf_8_raises_a_decode_error():
    with pytest.raises(UnicodeDecodeError):
        text.decode("Tromsø".encode("latin-1"))
