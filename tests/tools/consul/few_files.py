"""The command line, in a process that may open only 200 files."""

import resource

from ddb.tools.cli import main as command_line


def main(arguments: list[str]) -> int:
    resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
    return command_line.main(arguments)
