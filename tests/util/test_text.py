"""Text is the same, however it was saved."""

from __future__ import annotations

import codecs
import io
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
    assert text.stream(Trickle(path.read_bytes())).read() == "\n".join(LINES)
    assert list(text.stream(Trickle(path.read_bytes()), keep_ends=True))[:2] == [LINES[0] + line_end, line_end]


class Trickle(io.BytesIO):
    """A pipe through which each byte comes alone."""

    def read1(self, size=-1):
        return self.read(1)


@pytest.mark.parametrize("data", [b"\n", b"?\r\n", "?\r\n".encode("utf-16")])
def test_a_line_from_a_pipe_is_read_without_waiting_for_more_and_the_pipe_stays_open(data):
    reading, writing = os.pipe()
    with open(reading, "rb") as source, open(writing, "wb", buffering=0) as sink:
        sink.write(data)
        with text.stream(source) as lines:
            assert lines.readline() == text.decode(data)
        assert not source.closed


def test_invalid_utf_8_raises_a_decode_error():
    with pytest.raises(UnicodeDecodeError):
        text.decode("Tromsø".encode("latin-1"))
