"""A node refuses to start on a copy of its data if newer data lies beside it.

Say a running node's directory is moved to another disk, and a symbolic link takes its place. The move copies the files,
while the node keeps writing to the originals. The node then saves those in a `set-aside-…` folder (missing_files.py).
A member of a larger cluster gets the missing writes from the others, but a sole voter would lose them.
"""

from __future__ import annotations

import contextlib
from glob import glob
from pathlib import Path
from shlex import quote

from ddb.errors import DdbError, StartupError
from ddb.protocol.phrases import WIPED
from ddb.storage.data_directory import Identity, lock_directory, read_identity
from ddb.storage.disk import Disk, read_file
from ddb.storage.log import Log


def refuse_outdated_copy(path: Path, disk: Disk) -> None:
    """Raise StartupError if the directory `path` lacks writes that its node has saved in a folder there. Call this
    before `DataDirectory` records a new start."""
    for name in sorted(glob("set-aside-*", root_dir=path), reverse=True):
        folder = path / name
        if _is_newer(folder, path, disk):
            newer = quote(folder.name)
            older = quote(f"{folder.name}-older")
            # The log leaves first and arrives last, so no node starts if the command is interrupted.
            raise StartupError(
                f"The data in {path} is an older copy. The directory was replaced while the node was running, "
                f"and the node saved its newer data in {folder}. To use the newer data, run "
                f"`(cd {quote(str(path.absolute()))} && mkdir {older} && cp -p identity.json {older} && "
                f"mv log state.db* {older} && mv {newer}/state.db* . && rm {newer}/why.txt && mv -f {newer}/* . && "
                f"rmdir {newer})` and restart the node. To discard the newer writes instead, start it once with "
                "--accept-outdated."
            )


def _is_newer(folder: Path, path: Path, disk: Disk) -> bool:
    # The operator may have emptied the folder. If the problem is with `path`, the start itself reports it.
    with contextlib.suppress(OSError, DdbError), contextlib.ExitStack() as opened:
        if read_file(disk, folder / "why.txt").startswith(WIPED.encode()):
            opened.callback(disk.close, lock_directory(path, disk, "identity.json"))
            saved = read_identity(folder, disk, new_id=str)
            if _is_copy_of_sole_voter(read_identity(path, disk, new_id=str), saved):
                return _last_entry(folder / "log", disk) > _last_entry(path / "log", disk)
    return False


def _is_copy_of_sole_voter(own: Identity, saved: Identity) -> bool:
    if own.id != saved.id or not own.starts or not saved.starts:
        return False
    if len(saved.seen) > 1:  # of two members, only one votes
        return False
    # If each has a start that the other lacks, the node has run on a backup since, and their terms can't be compared.
    return own.starts[-1] in saved.starts or saved.starts[-1] in own.starts


def _last_entry(directory: Path, disk: Disk) -> tuple[int, int]:
    """The (term, index) at which the log in `directory` ends. The greater pair is more up to date (Raft §5.4.1)."""
    if not any(name.endswith(".log") for name in disk.list(directory)):
        raise FileNotFoundError(directory)  # `Log` would create one
    with Log(directory, disk) as log:
        index, term = log.last
    return term, index
