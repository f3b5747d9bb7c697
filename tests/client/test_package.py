"""What a program can import, and the classes of the errors."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import pytest

import ddb
from ddb import aio, errors
from ddb.tools.cli import console
from tests.support.processes import environment


def test_ddb_errors_subclass_the_matching_builtin_exceptions() -> None:
    assert issubclass(ddb.Unreachable, ConnectionError) and issubclass(ddb.Timeout, TimeoutError)
    assert issubclass(ddb.NotInTime, TimeoutError) and issubclass(ddb.OutcomeUnknown, TimeoutError)
    assert ddb.errors.DdbError is ddb.DdbError and ddb.Lock and ddb.Lease and ddb.Item and ddb.Event
    with pytest.raises(AttributeError, match="no attribute 'Lok'"):
        ddb.Lok  # type: ignore[attr-defined]


def test_what_the_docs_name_can_be_imported() -> None:
    assert issubclass(ddb.SessionLost, ddb.SessionExpired)
    assert aio.Attempt is not ddb.Attempt
    names: dict[str, Any] = {}
    exec("from ddb import *", names)
    assert names["connect"] is ddb.connect and {"connect", "Lock", "aio", "errors"} <= {*dir(ddb)}
    assert {*ddb.client.generated.api.__all__} <= {*dir(aio)} and aio.Lock is not ddb.Lock


@pytest.mark.parametrize(
    ("package", "loaded"),
    [
        ("ddb", ["ddb", "ddb.util", "ddb.util.version"]),
        ("ddb.client", ["ddb", "ddb.client", "ddb.util", "ddb.util.version"]),
    ],
)
def test_importing_the_package_loads_nothing(package: str, loaded: list[str]) -> None:
    code = f"import sys, {package}; print(sorted(m for m in sys.modules if m.startswith('ddb') or m == 'socket'))"
    shown = subprocess.run(
        [sys.executable, "-c", code], env=environment(), capture_output=True, text=True, check=True
    ).stdout
    assert shown == f"{loaded}\n"


@pytest.mark.parametrize("name", ["client.next_page", "aio.connect", "errors.NoLeader", "testing.Cluster"])
def test_a_bare_import_reaches_every_public_module(name: str) -> None:
    code = f"import ddb; print(ddb.{name}.__name__)"
    assert name.endswith(subprocess.check_output([sys.executable, "-c", code], env=environment(), text=True).strip())


def test_only_unknown_outcome_errors_use_exit_code_6_and_not_in_time_does_not() -> None:
    every = [error for error in vars(errors).values() if isinstance(error, type) and issubclass(error, errors.DdbError)]
    assert errors.NotInTime("").exit_code == console.CONDITION_NOT_MET
    assert {error for error in every if error.exit_code == 6} == {
        error
        for error in every
        if not error.definite and error is not errors.Internal  # that is a bug: 1
    }
