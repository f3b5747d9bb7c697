"""Fixtures of the tests that run other people's programs."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

SETTINGS_OF_PROGRAMS = ("CELERY_", "CONSUL_", "PATRONI_", "PG", "TF_", "TOFU_", "TRAEFIK_", "VAULT_")


@pytest.fixture(scope="package", autouse=True)
def loopback_only() -> Iterator[None]:
    """Switch update checks off, and hide the variables that would send a program to the user's own servers."""
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith(SETTINGS_OF_PROGRAMS) or name.lower().endswith("_proxy"):
                patch.delenv(name)
        patch.setenv("CHECKPOINT_DISABLE", "1")
        yield
