"""Each program in examples/ runs by one command, and prints what it promises."""

import re

import pytest

from tests.support.processes import REPOSITORY, run
from tests.support.proving import few

OUTPUTS = {
    "singleton_job": r"""The job runs on host [abc]\.
The leader of ddb has died\. The job runs on host ([abc])\.
Host \1 has died\. The job runs on host (?!\1)[abc]\.
Every round ran once: True
""",
    "live_config": re.escape(
        """At the start: {'shop/banner': 'Welcome', 'shop/discount': 0}
After a put: {'shop/banner': 'Welcome', 'shop/discount': 20}
After a delete: {'shop/discount': 20}
"""
    ),
    "workflow": re.escape(
        """Open orders: 30
The leader of ddb has died.
Finished steps: 90
The end: 0 open, 30 shipped, 599.70 earned
"""
    ),
}


@pytest.mark.parametrize("path", few(sorted((REPOSITORY / "examples").glob("*.py"))), ids=lambda path: path.stem)
def test_an_example_is_short_and_prints_what_it_promises(path):
    assert len(path.read_text(encoding="utf-8").splitlines()) < 100
    done = run(f"examples.{path.stem}", cwd=REPOSITORY)
    assert done.returncode == 0, done.stderr
    assert re.fullmatch(OUTPUTS[path.stem], done.stdout.decode()), done.stdout
