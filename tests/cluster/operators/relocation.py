"""The operator moves the data directories of a healthy cluster to other disks, carefully or not.

No acknowledged write may be lost. The cluster must heal by itself, unless it has no majority without careless copies.
"""

from __future__ import annotations

import shutil

from ddb.tools.sim.invariants import Violation
from tests.cluster.operators.healing import HEAL_S, HEALS
from tests.cluster.operators.lan import copy_directory

CAREFUL = "copied after a clean stop"
MOVED = "moved while running"
COPIED = "copied while running"
CRASHED = "copied after a crash"
CUT = "copied up to the middle of the log"


def relocate(site, rng):
    """Start some members on copies of their directories. Returns why that needed an operator, or ""."""
    lan = site.lan
    members = rng.sample(site.members, rng.choice([1, 2, len(site.members)]))
    way = rng.choice([CAREFUL, MOVED, MOVED, COPIED, COPIED, CRASHED, CUT])
    lan.trace(f"{[member.name for member in members]} are {way}")
    if way in (MOVED, COPIED):
        copies = [_copy(member) for member in members]
        lan.run(rng.choice([0, 3]))
    for member in members:
        _stop(member, way)
    if not lan.wait(lambda: not any(member.program for member in members), HEAL_S):
        raise Violation(HEALS, "the cluster", "a node does not stop")
    if way not in (MOVED, COPIED):
        copies = [_copy(member, is_cut=way == CUT) for member in members]
    originals = [member.directory for member in members]
    for member, copy in zip(members, copies, strict=True):
        member.directory = copy
        member.enable()

    need = ""
    if not lan.wait(lambda: any(map(site.serves, site.members)), HEAL_S):
        voters = {one for member in site.members if member.program for one in member.raft.config.voters}
        others = [member for member in site.members if member not in members and member.raft.id in voters]
        if way == CAREFUL or 2 * len(others) > len(voters) > 0:
            raise Violation(HEALS, "the cluster", site.problem())
        need = f"a majority was {way}"
        for member, original in zip(members, originals, strict=True):
            _go_back(member, original)
    site.expect_recovery()
    site.expect_one_history()
    return need


def _copy(member, is_cut=False):
    target = member.directory.with_name(f"{member.directory.name}-copy")
    copies = copy_directory(member.disk, member.directory, member.disk, target)
    if is_cut:
        newest = max(path for path in copies.values() if path.parent == target / "log")
        content = member.disk.content(newest)
        member.disk.put(newest, content[: max(len(content) // 2, content.index(b"\n") + 1)])
    return target


def _stop(member, way):
    member.is_enabled = False
    disk = member.disk
    if way == CRASHED:
        member.disable()
    elif way == MOVED:  # the node notices, saves its data at the old path, and exits
        for table in (disk.names, disk.durable_names, disk.directories):
            for path in [path for path in table if path.is_relative_to(member.directory)]:
                del table[path]
    else:
        member.post(member.program.leave)


def _go_back(member, original):
    """Return to the `original` directory, or to the data that the node has saved there."""
    member.disable()
    if not member.disk.exists(original / "identity.json"):
        (saved,) = member.disk.list(original)
        shutil.copytree(member.directory, original / saved)  # the certificate is a real file
        original /= saved
    member.directory = original
    member.enable()
