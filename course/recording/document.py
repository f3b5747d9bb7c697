"""The page as one HTML file, which needs no other file."""

import base64
import hashlib
import json
from collections.abc import Sequence
from pathlib import Path
from string import Template

from course.recording.events import Json

PAGE = Path(__file__).with_name("page")
DETAILS = ("values", "variables", "lines", "details", "threads")
SCRIPTS = ("dom", "run", "stage", "logs", "diagram", *DETAILS, "bars", "session", "main")


def document(data: Json) -> str:
    """`data` has a whole `run`, or else the `sources` that the server of course.play offers."""
    return bundle(PAGE / "page.html", [PAGE / "page.css"], [PAGE / f"{name}.js" for name in SCRIPTS], data)


def bundle(template: Path, styles: Sequence[Path], scripts: Sequence[Path], data: Json) -> str:
    """Fill an HTML template with its styles, scripts and data."""
    script = "\n".join(['"use strict";', *map(_read, scripts)])
    return Template(_read(template)).substitute(
        style="\n".join(map(_read, styles)),
        script=script,
        script_hash=base64.b64encode(hashlib.sha256(script.encode()).digest()).decode(),
        data=json.dumps(data, separators=(",", ":")).replace("<", "\\u003c"),  # a program may print </script>
    )


def _read(path: Path) -> str:
    return path.read_text(encoding="utf-8")
