"""Reads a file as `ddb import` does, without a cluster."""

import io
from typing import Any

from ddb.tools.cli.import_export.import_source import Source


def read(content: str | bytes, name: str = "-", form: str | None = None) -> tuple[dict[str, Any], Source]:
    source = Source(
        io.BufferedReader(io.BytesIO(content.encode() if isinstance(content, str) else content)), name, form=form
    )
    return {said["key"]: said.get("value") for said, _ in source.lines()}, source
