"""Emulates systemd's side of a service: the notification socket, a unit file's command, and its ban on netlink."""

from __future__ import annotations

import contextlib
import ctypes.util
import re
import shlex
import socket
import tempfile
from pathlib import Path

import pytest

from tests.support.harness import wait
from tests.support.processes import REPOSITORY


class Manager(contextlib.ExitStack):
    """A datagram socket that receives the service's notifications. Set NOTIFY_SOCKET to its `name`."""

    def __init__(self, is_abstract=False):
        super().__init__()
        path = f"{self.enter_context(tempfile.TemporaryDirectory())}/notify"
        self.name = "@" + path if is_abstract else path
        self._socket = self.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self._socket.bind("\0" + path if is_abstract else path)
        self._fields = {}

    def lines(self):
        """Return the most recent `FIELD=value` line for each field that the service has reported."""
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
    """Return the text of ddb-NAME.service, adapted to run `program` with its settings and data in `directory`."""
    text = (REPOSITORY / f"systemd/ddb-{name}.service").read_text()
    return re.sub("/etc|/var/lib", str(directory), text).replace("/usr/local/bin/ddb", str(program))


def command_of(text):
    """Return the command and environment variables of the unit file `text`.

    Raises KeyError if the command uses a variable that isn't set.
    """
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


# Loads a seccomp filter that fails socket(AF_NETLINK, ...) with EAFNOSUPPORT, as systemd does, then runs its arguments.
_WITHOUT_NETLINK = """
import ctypes, errno, os, socket, struct, sys
ALLOW, ERRNO, EQUALS = 0x7FFF0000, 0x50000, 4
seccomp = ctypes.CDLL("libseccomp.so.2")
seccomp.seccomp_init.restype = ctypes.c_void_p
rules = ctypes.c_void_p(seccomp.seccomp_init(ALLOW))
call = seccomp.seccomp_syscall_resolve_name(b"socket")
family = struct.pack("IIQQ", 0, EQUALS, socket.AF_NETLINK, 0)
assert seccomp.seccomp_rule_add_array(rules, ERRNO | errno.EAFNOSUPPORT, call, 1, family) == 0
assert seccomp.seccomp_load(rules) == 0
os.execvp(sys.argv[1], sys.argv[1:])
"""


def without_netlink(command):
    """Return the shell command `command`, restricted as by the units' RestrictAddressFamilies."""
    if not ctypes.util.find_library("seccomp"):
        pytest.skip("libseccomp is not installed")
    return f"python3 -c {shlex.quote(_WITHOUT_NETLINK)} {command}"
