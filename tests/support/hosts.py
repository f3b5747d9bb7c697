"""Minimal hosts, built from Linux namespaces and connected by a network bridge.

Each host has its own network stack, host name and /etc/hosts, but no DNS and no default route. Each namespace is held
open by a process that exits when its standard input closes, so no namespace outlives the tests.
"""

from __future__ import annotations

import contextlib
import os
import pty
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import threading
from pathlib import Path

import pytest

from tests.support.harness import wait
from tests.support.processes import REPOSITORY, environment

COMMAND = re.compile(r"(?:^  |: )((?:(?:mv|cp) \S+ \S+ && )?(?:DDB_\w+=\S+ )*python3 -m ddb.*)$", re.MULTILINE)


class Program:
    """A shell command running on a host. Its output accumulates in `output`."""

    def __init__(self, host, command, at_terminal):
        self.host = host
        self.command = command
        self.output = ""
        ours, theirs = pty.openpty() if at_terminal else os.pipe()
        self.process = subprocess.Popen(
            host.entering(command),
            env=host.variables,
            stdin=subprocess.DEVNULL,
            stdout=theirs,
            stderr=theirs,
            start_new_session=True,
        )
        os.close(theirs)
        self._reader = threading.Thread(target=self._read, args=[ours], daemon=True)
        self._reader.start()

    def _read(self, descriptor):
        with open(descriptor, errors="replace") as lines, contextlib.suppress(OSError):
            for line in lines:
                self.output += line

    def says(self, text, times=1):
        wait(lambda: self.output.count(text) >= times, 30, f"`{self.command}` says {text!r}")
        return self

    def advice(self, after):
        """Wait for the program to print the text `after`, and return the first ddb command printed after it."""
        self.says(after)
        return wait(lambda: COMMAND.search(self.output.rpartition(after)[2]), what=f"a command after {after!r}")[1]

    def next_line(self, after):
        """Wait for the program to print the text `after`, and return the next indented line."""
        self.says(after)
        return wait(lambda: re.search(r"\n  (.*)\n", self.output.partition(after)[2]), what=f"a line after {after!r}")[
            1
        ]

    def exit_code(self):
        self._reader.join(30)
        assert not self._reader.is_alive(), f"`{self.command}` still runs"
        return self.process.wait()

    def stop(self, number=signal.SIGTERM):
        if self.process.poll() is None:
            os.killpg(self.process.pid, number)
        self.exit_code()


class Host:
    def __init__(self, stack, root, name, switch=None):
        self.switch = switch
        self.name = name
        self.ip = ""
        self.home = root / name
        self.home.mkdir()
        self.variables = environment(PATH=f"{root}:{os.environ['PATH']}", PYTHONPATH="", PYTHONUSERBASE=str(root))
        self.programs = []
        files = {"hosts": "127.0.0.1 localhost\n", "nsswitch.conf": "hosts: files\n", "resolv.conf": ""}
        for file, content in files.items():
            (self.home / file).write_text(content)
        steps = [f"mount --bind {file} /etc/{file}" for file in files]
        script = " && ".join([*steps, f"hostname {name}", "ip link set lo up", "echo ready", "exec cat"])
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        command = ["unshare", "--net", "--uts", "--mount", "sh", "-c", script]
        holder = stack.enter_context(subprocess.Popen(command, cwd=self.home, text=True, **pipes))
        if (said := holder.stdout.readline()) != "ready\n":
            pytest.skip(f"a host can't be simulated here, which takes root: {said}")
        self.pid = holder.pid
        stack.callback(self._close)

    def _close(self):
        for program in self.programs:
            program.stop(signal.SIGKILL)
            print(f"{self.name}$ {program.command}\n{program.output}")

    def entering(self, command):
        return ["nsenter", "-t", str(self.pid), "--net", "--uts", "--mount", "--wd", "sh", "-c", command]

    def start(self, command, at_terminal=True):
        self.programs.append(Program(self, command, at_terminal))
        return self.programs[-1]

    def run(self, command, check=True):
        """Run `command` to completion and return its output."""
        done = subprocess.run(self.entering(command), env=self.variables, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0 or not check, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def move_to(self, ip):
        self.ip = ip
        self.run(f"ip addr flush dev eth0 && ip addr add {ip}/24 dev eth0 && ip link set eth0 up")

    def add_card(self, name, address):
        """Add a network card that leads to no other host."""
        self.run(f"ip link add name {name} up type veth peer name {name}-out && ip link set {name}-out up")
        self.run(f"ip addr add {address} dev {name}")
        wait(lambda: "state UP" in self.run(f"ip link show {name}"), what=f"{name} is up")

    def boot_with_privacy(self, *ips):
        """Replace eth0's addresses with the IPv6 addresses `ips`, and a new temporary address for each of them."""
        self.ip = ips[0]
        self.run("sysctl -w net.ipv6.conf.eth0.use_tempaddr=2 net.ipv6.conf.eth0.accept_dad=0")
        self.run("ip addr flush dev eth0 scope global")
        for ip in ips:
            self.run(f"ip addr add {ip}/64 dev eth0 mngtmpaddr")
        settled = "ip -6 addr show dev eth0 scope global -tentative"
        wait(lambda: self.run(settled).count("inet6") == 2 * len(ips), what="temporary addresses")

    def knows(self, **ips):
        """Replace the entries in /etc/hosts with the given names and addresses."""
        (self.home / "hosts").write_text("127.0.0.1 localhost\n" + "".join(f"{ips[name]} {name}\n" for name in ips))

    def block(self, port):
        self.drop(f'iifname "eth0" tcp dport {port}')

    def drop(self, packets):
        """Drop incoming packets that match `packets`, an expression in nft syntax."""
        chain = f"type filter hook input priority 0; {packets} drop;"
        self.run(f"nft 'table ip wall {{ chain input {{ {chain} }}; }}'")

    def unblock(self):
        self.run("nft flush ruleset")


@contextlib.contextmanager
def bridged(root: Path, count=3):
    """Create and yield the hosts h1, h2, … with the addresses 10.0.0.1, 10.0.0.2, …"""
    for tool in ("unshare", "nsenter", "ip", "nft", "nc"):
        if shutil.which(tool) is None:
            pytest.skip(f"{tool} is not installed")
    (root / "python3").symlink_to(Path(sys.executable).resolve())
    packages = Path(sysconfig.get_path("purelib", "posix_user", {"userbase": root}))
    packages.mkdir(parents=True)
    (packages / "ddb.pth").write_text(str(REPOSITORY))
    with contextlib.ExitStack() as stack:
        switch = Host(stack, root, "switch")
        switch.run("ip link add name br0 up type bridge")
        hosts = [Host(stack, root, f"h{number}", switch) for number in range(1, count + 1)]
        for number, host in enumerate(hosts, 1):
            switch.run(f"ip link add name to-{host.name} up master br0 type veth peer name eth0 netns {host.pid}")
            host.move_to(f"10.0.0.{number}")
        yield hosts
