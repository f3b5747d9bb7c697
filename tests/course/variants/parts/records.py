"""Binary records with a CRC, for an append-only file.

Each record holds the term, the vote and a change of the log. A program syncs one record before it writes the next, so
only the last one can be torn.
"""

import json
import os
import struct
import zlib

MAGIC = b"\xffRec"  # never occurs in a body, which is ASCII
HEADER = struct.Struct(">4sII")  # MAGIC, the size of the body, and its CRC


def pack(term, vote, start, entries):
    body = json.dumps([term, vote, start, entries]).encode()
    return HEADER.pack(MAGIC, len(body), zlib.crc32(body)) + body


def replay(content):
    """Return the term, the vote, the log, and the size of the file without a torn end. Exit if it is damaged."""
    term, vote, log, offset = 0, None, [], 0
    while (body_offset := offset + HEADER.size) <= len(content):
        magic, size, crc = HEADER.unpack_from(content, offset)
        body = content[body_offset : body_offset + size]
        if magic != MAGIC or not body or len(body) != size or zlib.crc32(body) != crc:
            if MAGIC in content[body_offset:]:  # another record follows, so this one had been synced
                raise SystemExit(f"The record at byte {offset} is damaged.")
            break
        term, vote, start, entries = json.loads(body)
        log[start:] = entries
        offset = body_offset + size
    return term, vote, log, offset


def sync_directory(path):
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
