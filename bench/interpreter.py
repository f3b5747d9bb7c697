"""The build of Python on which a benchmark runs. Profile-guided optimisation makes ddb up to a fifth faster."""

from __future__ import annotations

import contextlib
import platform
import re
import sys
import sysconfig

OPTIMISED = re.compile(r"--enable-optimizations(?!=no)|-fprofile-(instr-)?use")
DEBIAN_OPTIMISES = ("x86_64", "aarch64")
"""Debian and Ubuntu optimise the program for these processors. Their sysconfig describes another build, that of the
shared library, so it doesn't say so."""
WORDS = {
    True: "with profile-guided optimisation",
    False: "without profile-guided optimisation",
    None: "optimisation unknown",
}


def is_optimised() -> bool | None:
    """Whether it was built with profile-guided optimisation. None if that is unknown."""
    arguments, flags = sysconfig.get_config_vars("CONFIG_ARGS", "PY_CORE_CFLAGS")
    if OPTIMISED.search(f"{arguments} {flags}"):
        return True
    if _is_debians():
        return True if platform.machine() in DEBIAN_OPTIMISES else None
    return None if arguments is None else False


def describe() -> str:
    """Its version and build, without any path."""
    facts = [*_distribution(), platform.python_compiler().strip(), WORDS[is_optimised()]]
    return f"Python {platform.python_version()} ({', '.join(facts)})"


def warn() -> None:
    """Tell the user if this build makes ddb look slower than it is."""
    if is_optimised() is False:
        print(
            "Warning: this Python was built without profile-guided optimisation, so ddb is up to a fifth slower. "
            "Measure with your distribution's Python, or with one built with --enable-optimizations.",
            file=sys.stderr,
            flush=True,
        )


def _is_debians() -> bool:
    return "deb_system" in sysconfig.get_scheme_names()


def _distribution() -> list[str]:
    if sys.base_prefix == "/usr":
        with contextlib.suppress(OSError):
            system = platform.freedesktop_os_release()
            return [f"from {system['NAME']} {system.get('VERSION_ID', '')}".strip()]
    return []
