"""The files of the dashboard, and how they are served."""

from __future__ import annotations

import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from ddb.net.http import Response, parse_head
from ddb.net.http_api import translate
from ddb.web import origins, routes
from tests.support.processes import REPOSITORY

FILES = sorted(path for path in (REPOSITORY / "ddb" / "web").iterdir() if path.is_file())


def test_the_page_loads_nothing_from_elsewhere() -> None:
    for path in FILES:
        text = path.read_text(encoding="utf-8").replace("http://www.w3.org/2000/svg", "")
        assert "http://" not in text and "https://" not in text and "innerHTML" not in text, path.name
        assert max(map(len, text.splitlines())) <= 120, path.name


def test_the_documents_that_the_tour_names_exist() -> None:
    named = re.findall(r"<i>(.+?)</i>", (REPOSITORY / "ddb/web/index.html").read_text(encoding="utf-8"))
    assert named and all((REPOSITORY / path).is_file() for path in named)


@pytest.mark.slow
def test_the_files_are_found_in_a_zip_archive(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "ddb.zip", "w") as archive:
        for path in (REPOSITORY / "ddb").rglob("*.*"):
            archive.write(path, path.relative_to(REPOSITORY))
    program = "import ddb.web; print(*sorted(ddb.web._files()))"
    command = [sys.executable, "-c", program]
    found = subprocess.run(
        command, cwd=tmp_path, env={"PYTHONPATH": "ddb.zip"}, capture_output=True, text=True, check=True
    )
    assert found.stdout.split() == [path.name for path in FILES if path.suffix != ".py"]


def test_the_content_security_policy_allows_only_members_and_skips_unsafe_addresses() -> None:
    servers = origins(["127.0.0.1:1", "DB.example:2", "[::1]:3", "x; script-src *:4"])
    request = parse_head(b"GET / HTTP/1.1\r\nHost: localhost")
    response = translate(routes("index.html", lambda: servers), request)
    assert isinstance(response, Response)
    policy = dict(response.headers)["Content-Security-Policy"]
    assert re.match(r"default-src 'none'; script-src 'self' 'sha256-\S+'; ", policy)
    assert "connect-src 'self' 127.0.0.1:1 db.example:2 localhost:1; frame-src localhost/web/;" in policy
    assert "[::1]:3" in servers
