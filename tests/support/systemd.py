"""systemd's side of a service: the socket that takes its reports, and the command that its unit runs."""

from __future__ import annotations

import contextlib
import re
import shlex
import socket
import tempfile
from pathlib import Path

from tests.support.harness import wait
from tests.support.processes import REPOSITORY


class Manager(contextlib.ExitStack):
    """A datagram socket, whose `name` goes into NOTIFY_SOCKET."""

    def __init__(self, is_abstract=False):
        super().__init__()
        path = f"{self.enter_context(tempfile.TemporaryDirectory())}/notify"
        self.name = "@" + path if is_abstract else path
        self._socket = self.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self._socket.bind("\0" + path if is_abstract else path)
        self._fields = {}

    def lines(self):
        """The latest line of each field that was reported."""
        with contextlib.suppress(BlockingIOError):
            while True:
                for line in self._socket.recv(4096, socket.MSG_DONTWAIT).decode().splitlines():
                    self._fields[line.partition("=")[0]] = line
        return set(self._fields.values())

    def wait_for(self, pattern):
        try:
            wait(lambda: any(re.fullmatch(pattern, line) for line in self.lines()), what=pattern)
        finally:
            print(self._fields)


def unit(name, program, directory):
    """The text of ddb-NAME.service, for a ddb at `program` that has its settings and its data in `directory`."""
    text = (REPOSITORY / f"systemd/ddb-{name}.service").read_text()
    return re.sub("/etc|/var/lib", str(directory), text).replace("/usr/local/bin/ddb", str(program))


def command_of(text):
    """The command and the variables of the unit `text`. Raises KeyError for a variable that is used but not set."""
    settings = re.findall(r"^Environment=(.*)$", text, re.MULTILINE)
    for is_optional, file in re.findall(r"^EnvironmentFile=(-?)(.*)$", text, re.MULTILINE):
        if not is_optional or Path(file).exists():
            settings += Path(file).read_text().splitlines()
    variables = dict(setting.split("=", 1) for setting in settings)
    (line,) = re.findall(r"^ExecStart=(.*)$", text.replace("\\\n", " "), re.MULTILINE)
    command = []
    for word in shlex.split(line.replace("%%", "%")):
        command += shlex.split(variables[word[1:]]) if word.startswith("$") else [word.replace("$$", "$")]
    return command, variables
