"""Each program in examples/ runs by one command, and prints what it promises."""

import re
import subprocess
import sys

import pytest

from tests.support.processes import REPOSITORY, environment

OUTPUTS = {
    "singleton_job": r"""The job runs on host [abc]\.
The leader of ddb has died\. The job runs on host ([abc])\.
Host \1 has died\. The job runs on host (?!\1)[abc]\.
Every round ran once: True
""",
    "live_config": re.escape(
        """At the start: {'banner': 'Welcome', 'discount': 0}
After a put: {'banner': 'Welcome', 'discount': 20}
After a delete: {'discount': 20}
"""
    ),
    "workflow": re.escape(
        """Open orders: 30
The leader of ddb has died.
Finished steps: 90
The end: Orders(open={}, shipped=30)
"""
    ),
}


@pytest.mark.parametrize("path", sorted((REPOSITORY / "examples").glob("*.py")), ids=lambda path: path.stem)
def test_an_example_is_short_and_prints_what_it_promises(path):
    assert len(path.read_text(encoding="utf-8").splitlines()) < 100
    command = [sys.executable, "-m", f"examples.{path.stem}"]
    done = subprocess.run(
        command, cwd=REPOSITORY, env=environment(), capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    assert re.fullmatch(OUTPUTS[path.stem], done.stdout), done.stdout
