"""The benchmarks name the build of Python, and warn only of one that is known to be slow."""

from __future__ import annotations

import platform
import sysconfig

import pytest

from bench import interpreter


@pytest.mark.parametrize(
    ("arguments", "flags", "scheme", "processor", "optimised"),
    [
        ("'--prefix=/home/ada' '--enable-optimizations'", "-O3", "venv", "x86_64", True),
        ("'--prefix=/home/ada'", "-O3 -fprofile-use", "venv", "x86_64", True),
        ("'--prefix=/home/ada' '--enable-shared'", "-O3", "venv", "x86_64", False),
        ("'--enable-optimizations=no'", "-O3", "venv", "x86_64", False),
        ("'--enable-shared'", "-O2", "deb_system", "x86_64", True),
        ("'--enable-shared'", "-O2", "deb_system", "riscv64", None),
        (None, None, "venv", "x86_64", None),
    ],
)
def test_the_python_build_is_described_and_only_an_unoptimized_one_triggers_a_warning(
    arguments: str | None,
    flags: str | None,
    scheme: str,
    processor: str,
    optimised: bool | None,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(sysconfig, "get_config_vars", lambda *names: [arguments, flags])
    monkeypatch.setattr(sysconfig, "get_scheme_names", lambda: (scheme,))
    monkeypatch.setattr(platform, "machine", lambda: processor)
    described = interpreter.describe()
    assert described.startswith(f"Python {platform.python_version()} (") and "/home" not in described
    assert described.endswith(f"{interpreter.WORDS[optimised]})")
    interpreter.warn()
    output, errors = capsys.readouterr()
    assert not output and errors.startswith("Warning") == (optimised is False)
