"""The page as one HTML file, which needs no other file."""

import base64
import hashlib
import json
from pathlib import Path
from string import Template

from course.recording.events import Json

PAGE = Path(__file__).with_name("page")
SCRIPTS = ("dom", "run", "stage", "logs", "diagram", "details", "bars", "session", "main")


def document(data: Json) -> str:
    """`data` has a whole `run`, or else the `sources` that the server of course.play offers."""
    script = "\n".join(['"use strict";', *(_read(f"{name}.js") for name in SCRIPTS)])
    return Template(_read("page.html")).substitute(
        style=_read("page.css"),
        script=script,
        script_hash=base64.b64encode(hashlib.sha256(script.encode()).digest()).decode(),
        data=json.dumps(data, separators=(",", ":")).replace("<", "\\u003c"),  # a program may print </script>
    )


def _read(name: str) -> str:
    return (PAGE / name).read_text(encoding="utf-8")
