"""Which cluster a registry serves, for each kind of node that registers in each situation."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from ddb.discovery.founder_grant import Grant, GrantFile
from ddb.errors import WrongCluster
from ddb.tools.sim.disk import SimDisk
from tests.support.registry_service import ID, Service

USED = {"members": 3, "voters": 3}
UNUSED = {"members": 1, "voters": 1, "unused": True}
RESTORED = {"members": 1, "voters": 1, "restored": True}
NODES = {
    "member": {"cluster": "A", "holds": USED},
    "lone": {"cluster": "A", "holds": UNUSED},
    "other": {"cluster": "B", "holds": USED},
    "5.6": {"cluster": "B"},
    "unused": {"cluster": "B", "holds": UNUSED},
    "empty": {"cluster": "B", "holds": {"members": 0}},
    "checking": {"cluster": "B", "holds": RESTORED},
    "restored": {"cluster": "B", "holds": RESTORED | {"fenced": False}},
    "fenced": {"cluster": "B", "holds": RESTORED | {"fenced": True}},
}
REFUSALS = {
    "waiting for this node to check": "check",
    "would discard newer writes": "fenced",
    "To switch it to": "consent",
    "were running within": "running",
    "has just started": "early",
    "has been replaced": "replaced",
    "This registry serves": "other",
}
# A cell is the cluster that the registry serves after accepting the node, or else why it refuses the node.
# "leave" tells the node to give up its cluster.
TABLE = """
                                member   lone     other    5.6      unused   empty    checking restored fenced
new                             A        A        B        B        B        B        check    B        fenced
new+consent                     A        A        B        B        B        B        B        B        B
new+secured                     A        A        B        B        B        B        check    B        fenced
new+secured+consent             A        A        B        B        B        B        B        B        B
new+starting                    A        A        B        B        B        B        check    check    fenced
new+starting+consent            A        A        B        B        B        B        B        B        B
new+starting+secured            A        A        B        B        B        B        check    check    fenced
new+starting+secured+consent    A        A        B        B        B        B        B        B        B
majority                        A        A        other    other    leave>A  other    consent  consent  fenced
majority+consent                A        A        running  running  leave>A  running  running  running  running
majority+secured                A        A        other    other    other    other    consent  consent  fenced
majority+secured+consent        A        A        running  running  running  running  running  running  running
minority                        A        A        other    other    leave>A  other    consent  consent  fenced
minority+consent                A        A        B        B        leave>A  B        B        B        B
minority+secured                A        A        other    other    other    other    consent  consent  fenced
minority+secured+consent        A        A        B        B        B        B        B        B        B
killed                          A        A        other    other    other    other    consent  consent  consent
killed+consent                  A        A        running  running  running  running  running  running  running
killed+secured                  A        A        other    other    other    other    consent  consent  consent
killed+secured+consent          A        A        running  running  running  running  running  running  running
stopped                         A        A        other    other    leave>A  other    consent  consent  consent
stopped+consent                 A        A        B        B        leave>A  B        B        B        B
stopped+secured                 A        A        other    other    other    other    consent  consent  consent
stopped+secured+consent         A        A        B        B        B        B        B        B        B
silent                          A        A        other    other    other    other    consent  consent  consent
silent+consent                  A        A        B        B        B        B        B        B        B
silent+secured                  A        A        other    other    other    other    consent  consent  consent
silent+secured+consent          A        A        B        B        B        B        B        B        B
silent+starting                 A        A        other    other    other    other    consent  consent  consent
silent+starting+consent         A        A        early    early    early    early    early    early    early
silent+starting+secured         A        A        other    other    other    other    consent  consent  consent
silent+starting+secured+consent A        A        early    early    early    early    early    early    early
unusedA                         A        A        other    other    leave>A  other    consent  consent  fenced
unusedA+consent                 A        A        running  running  leave>A  running  running  running  running
unusedA+secured                 A        A        other    other    other    other    consent  consent  fenced
unusedA+secured+consent         A        A        running  running  running  running  running  running  running
rival                           A        leave>B  other    other    leave>A  other    consent  consent  fenced
rival+consent                   A        leave>B  B        B        leave>A  B        B        B        B
rival+secured                   A        leave>B  other    other    other    other    consent  consent  fenced
rival+secured+consent           A        leave>B  B        B        B        B        B        B        B
replacedB                       A        A        replaced replaced replaced leave>A  replaced replaced replaced
replacedB+consent               A        A        B        B        B        leave>A  B        B        B
replacedB+secured               A        A        replaced replaced replaced leave>A  replaced replaced replaced
replacedB+secured+consent       A        A        B        B        B        leave>A  B        B        B
servesB                         other    other    B        B        B        B        B        B        fenced
servesB+consent                 A        A        B        B        B        B        B        B        B
servesB+secured                 other    other    B        B        B        B        B        B        fenced
servesB+secured+consent         A        A        B        B        B        B        B        B        B
lost+secured                    consent  consent  consent  consent  consent  consent  check    consent  fenced
lost+secured+consent            A        A        B        B        B        B        B        B        B
"""


def registry_in(situation):
    words = situation.split("+")
    file = GrantFile(Path("/registry"), SimDisk())
    grants = {
        "new": Grant(admin="hash"),
        "lost": Grant(),
        "replacedB": Grant("A", seen=True, replaced=("B",)),
        "servesB": Grant("B", seen=True),
    }
    file.save(grants.get(words[0], Grant("A", seen=True)))
    service = Service(file)
    if "secured" in words:
        service.registry.security._issuer = service.registry.security._records = Mock()
    service.now_s = 0.0 if "starting" in words else 100.0
    running = {"majority": 2, "minority": 1, "killed": 2, "stopped": 2, "unusedA": 1}.get(words[0], 0)
    for number in range(running):
        service.register(number, "A", holds=UNUSED if words[0] == "unusedA" else USED)
        if words[0] == "stopped":
            service.ask("unregister", id=f"id{number}")
    if words[0] == "killed":
        service.now_s += 5
        service.registry.tick()
    if words[0] == "rival":
        service.register(9, "A", holds=UNUSED, id=ID)
        with pytest.raises(WrongCluster):
            service.register(1, "B", holds=USED, secured=True)
    if "consent" in words:
        service.ask("invite", cluster_of=ID)
    return service


def outcome(situation, kind):
    service = registry_in(situation)
    try:
        return service.register(9, id=ID, **NODES[kind])["cluster"]
    except WrongCluster as error:
        if error.fields.get("give_way"):
            return f"leave>{service.registry.cluster}"
        return next(name for phrase, name in REFUSALS.items() if phrase in error.message)


@pytest.mark.parametrize("row", TABLE.splitlines()[2:], ids=lambda row: row.split()[0])
def test_the_registry_switches_as_the_table_says(row, capsys):
    situation, *expected = row.split()
    assert TABLE.splitlines()[1].split() == list(NODES)
    assert {kind: outcome(situation, kind) for kind in NODES} == dict(zip(NODES, expected, strict=True))


def test_a_recovered_copy_does_not_replace_the_cluster_while_its_original_is_listed():
    service = registry_in("silent")
    service.register(1, "A", holds=USED | {"voters": 1}, id=ID)
    service.ask("invite", cluster_of=ID)
    with pytest.raises(WrongCluster, match="were running within"):
        service.register(9, id=ID, **NODES["restored"])
    assert service.register(1, id=ID, **NODES["restored"])["cluster"] == "B"  # it was recovered in place
