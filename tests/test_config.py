"""The command line wins over the environment, and what Kubernetes puts there is no setting."""

from __future__ import annotations

import pytest

from ddb.config import node_settings, registry_settings


def test_the_variables_of_kubernetes_services_change_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    before = node_settings([]), registry_settings([])
    for service in ("DDB", "DDB_REGISTRY", "DDB_NODE", "DDB_SERVER"):
        for name, text in {
            "PORT": "tcp://10.96.0.5:80",
            "PORT_80_TCP": "tcp://10.96.0.5:80",
            "PORT_80_TCP_ADDR": "10.96.0.5",
            "SERVICE_HOST": "10.96.0.5",
            "SERVICE_PORT": "80",
        }.items():
            monkeypatch.setenv(f"{service}_{name}", text)
    monkeypatch.setenv("DDB_REGISTRY_PORT", "tcp://[fd00::5]:80")
    assert (node_settings([]), registry_settings([])) == before
    assert node_settings(["--port", "9"]).port == registry_settings(["--port=9"]).port == 9


@pytest.mark.parametrize("variable", ["PORT", "MAX_FRAME", "ALLOW_HOST"])
def test_a_variable_is_not_read_if_its_option_is_given(monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    for prefix, read in (("DDB", node_settings), ("DDB_REGISTRY", registry_settings)):
        monkeypatch.setenv(f"{prefix}_{variable}", "no 'such' value")
        settings = read(["--port", "0", "--max-frame", "2048", "--allow-host", "db"])
        assert (settings.port, settings.frame_bytes_max, settings.allow_hosts) == (0, 2048, ("db",))
        for flags, code in ((["--help"], 0), ([], 2)):
            with pytest.raises(SystemExit) as ended:
                read(flags)
            assert ended.value.code == code


@pytest.mark.parametrize("read_settings", [node_settings, registry_settings])
def test_help_fits_80_columns(read_settings, monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", "80")
    with pytest.raises(SystemExit):
        read_settings(["--help"])
    assert max(map(len, capsys.readouterr().out.splitlines())) <= 80
