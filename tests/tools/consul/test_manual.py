"""The commands of docs/consul.md and of the systemd unit do what they say."""

from __future__ import annotations

import re
import shlex
import subprocess

from tests.support.consul import Front
from tests.support.manual import blocks, examples, make_place, matches
from tests.support.processes import REPOSITORY


def test_the_quick_start_commands_print_the_documented_output(front, alone, tmp_path):
    ((_, block),) = blocks((REPOSITORY / "docs/consul.md").read_text(encoding="utf-8"), "bash")
    directory, variables = make_place(tmp_path)
    steps = list(examples(f"```console\n{block.replace('8500', str(front.port))}```"))
    assert len(steps) == 4
    for step in steps:
        options = {"cwd": directory, "env": {**variables, "DDB_SERVER": alone.addresses}, "timeout": 60}
        printed = subprocess.check_output(step.command, shell=True, text=True, **options)
        assert matches(step.expected, printed.rstrip("\n") + "\n"), printed


def test_the_systemd_unit_starts_a_gateway_that_requires_a_token(alone, tmp_path):
    unit = (REPOSITORY / "systemd/ddb-consul.service").read_text(encoding="utf-8")
    (state,) = re.findall("^StateDirectory=(.*)$", unit, re.MULTILINE)
    (flags,) = re.findall(r"/ddb consul (.*) \$DDB_CONSUL_OPTIONS$", unit, re.MULTILINE)
    with Front(tmp_path, alone.addresses, *shlex.split(flags.replace(f"/var/lib/{state}", str(tmp_path)))) as front:
        assert front.send("GET", "/v1/kv/k").status == 403
        assert front.send("GET", f"/v1/kv/k?token={(tmp_path / 'token').read_text().strip()}").status == 404
