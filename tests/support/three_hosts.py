"""Creates and checks a cluster on the hosts from hosts.py, using the commands that a user would type."""

import re
import shutil

from tests.support.harness import wait

REGISTRY = "python3 -m ddb.registry --host 0.0.0.0"
ADMIN = "ddb-data-registry/admin.ddb"
IPS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
NAMES = ["h1", "h2", "h3"]
ETC_HOSTS = {
    "no names": lambda host, hosts: {},
    "as on Docker's default bridge": lambda host, hosts: {host.name: host.ip},
    "as on Debian": lambda host, hosts: {host.name: "127.0.1.1"},
    "all names": lambda host, hosts: {other.name: other.ip for other in hosts},
}


def name(hosts, kind):
    for host in hosts:
        host.knows(**ETC_HOSTS[kind](host, hosts))


def expect_cluster(host, check, addresses):
    def is_healthy():
        said = host.run(check, check=False)
        print(said)
        listed = re.findall(r"(?:leader|follower) +\d+ +(\S+):8050", said)
        return "survives 1 more failure" in said and sorted(listed) == addresses

    wait(is_healthy, 30, f"a healthy cluster at {addresses}")


def form(hosts, options="", registry_at="10.0.0.1"):
    """Start a registry, then start a node on each host with the command that the registry prints.

    Returns all the servers, and the command that checks the cluster.
    """
    registry = hosts[0].start(f"{REGISTRY} {options}")
    line = registry.advice("To add a node").replace("10.0.0.1", registry_at)
    nodes = [host.start(line) for host in hosts]
    check = registry.says("has joined", 3).advice("To check the cluster")
    for host in hosts[1:] if ADMIN in check else ():
        (host.home / ADMIN).parent.mkdir()
        shutil.copy(hosts[0].home / ADMIN, host.home / ADMIN)
    return [registry, *nodes], check


def restart(servers, meanwhile):
    for server in servers:
        server.stop(9)
    meanwhile()
    return [server.host.start(server.command) for server in servers]
