"""Emulates three properties of macOS: a long temporary directory, 103-byte socket paths, and no /proc."""

import contextlib
import os
import site
import tempfile
import venv
from collections.abc import Iterator
from pathlib import Path

TMPDIR_BYTES = len("/private/var/folders/xx/") + 30 + len("/T")


@contextlib.contextmanager
def emulation() -> Iterator[tuple[str, str]]:
    """Yield a Python executable that has macOS's restrictions, and the TMPDIR to run it with.

    The executable sees the same packages as the current interpreter. It belongs to a virtual environment, so the
    restrictions also apply to child processes that are started with different environment variables.
    """
    with tempfile.TemporaryDirectory(dir="/tmp") as root:
        os.chmod(root, 0o755)  # some tests switch to another user
        venv.create(f"{root}/venv", symlinks=True)
        packages = next(Path(root).glob("venv/lib/*/site-packages"))
        (packages / "macos_restrictions.py").write_bytes(Path(__file__).with_name("restrictions.py").read_bytes())
        lines = [site.getusersitepackages()] if site.ENABLE_USER_SITE else []
        lines += [*site.getsitepackages(), "import macos_restrictions"]
        (packages / "macos.pth").write_text("\n".join(lines))
        temporary = f"{root}/".ljust(TMPDIR_BYTES, "T")
        os.mkdir(temporary)
        yield f"{root}/venv/bin/python", temporary
