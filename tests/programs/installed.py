"""Finds the programs that these tests run, and says how to install one that is missing."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

CONDA_PACKAGES = {"consul": "consul", "tofu": "opentofu", "traefik": "traefik", "vault": "vault"}
DEBIAN_POSTGRESQL = Path("/usr/lib/postgresql")  # Debian keeps the server's programs off the PATH


def find(name: str) -> Path:
    """The path of the program `name`: consul, tofu, traefik, vault or postgres. Fails the test if it is missing."""
    directories = os.get_exec_path()
    if name == "postgres":
        directories += sorted(map(str, DEBIAN_POSTGRESQL.glob("*/bin")), reverse=True)
    found = shutil.which(name, path=os.pathsep.join(directories))
    if found is None:
        pytest.fail(f"{name} is not on the PATH: install it with {_installation(name)}.", pytrace=False)
    return Path(found).resolve()


def _installation(name: str) -> str:
    if name == "postgres":
        return "`apt install postgresql`"
    package = CONDA_PACKAGES[name]
    return f"`micromamba create -p ~/{package} -c conda-forge {package}`, and add ~/{package}/bin to the PATH"
