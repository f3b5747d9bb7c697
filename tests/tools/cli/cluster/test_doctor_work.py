"""`ddb doctor` names work that is stuck."""

import json
import shlex

import pytest

from ddb.tools.cli import main


def test_a_failed_item_is_named_but_does_not_change_the_exit_code(client, capsys, monkeypatch):
    monkeypatch.setattr("ddb.tools.admin.doctor.examine", lambda views: [])  # a lone node always has findings
    queue = client.queue("a b", attempts_max=1)
    queue.put(1)
    with pytest.raises(ArithmeticError), queue.take():
        raise ArithmeticError
    assert main.main(["--server", client.servers[0], "doctor"]) == 0
    assert "`ddb queue show 'a b'`" in capsys.readouterr().out
    assert main.main(["--server", client.servers[0], "doctor", "--json"]) == 0
    assert [one["check"] for one in json.loads(capsys.readouterr().out)["work"]] == ["failed_items"]


@pytest.mark.parametrize("name", ["mail", "-a 'b' $c 🌊"])
def test_the_suggested_promote_command_leaves_intentionally_delayed_items_alone(client, capsys, name):
    queue = client.queue(name, backoff_s=3600)
    failing = queue.put("failing")
    for _ in range(3):
        queue.promote(failing)
        with pytest.raises(ArithmeticError), queue.take():
            raise ArithmeticError
    queue.put("reminder", delay_s=7 * 86400)
    main.main(["--server", client.servers[0], "--no-discover", "doctor"])
    (advice,) = (part for part in capsys.readouterr().out.split("`") if " promote " in part)
    assert client.servers[0] in advice and main.main(shlex.split(advice)[1:]) == 0
    assert capsys.readouterr().out == "1 item promoted\n" and queue.get(0) == "failing"


def test_failures_are_reported_before_an_item_is_dead_lettered_or_a_job_is_overdue(client, capsys):
    client.queue("loop").put(1)
    for _ in range(3):
        with pytest.raises(ArithmeticError), client.queue("loop").take():
            raise ArithmeticError
    with pytest.raises(ArithmeticError):
        client.once("report", lambda: 1 / 0, every_s=86400)
    main.main(["--server", client.servers[0], "doctor"])
    said = capsys.readouterr().out
    assert "'loop' keeps failing" in said and "'report' did not succeed" in said
