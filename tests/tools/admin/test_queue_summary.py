"""The doctor's conclusions from the ages of a queue. tests/activity/ tests the ages themselves."""

import pytest

from ddb.errors import Overloaded
from ddb.tools.admin import queue_summary
from ddb.util.age import Age
from tests.support.timeouts import HANG_S


@pytest.mark.parametrize(
    ("is_stalled", "running_s", "idle_s", "checks"),
    [
        (False, None, None, []),
        (True, None, None, ["unserved_queue"]),
        (False, 899, 899, []),
        (True, 120, 120, ["long_claim"]),
        (False, 900, 1, ["long_claim"]),
        (True, 900, 120, ["long_claim"]),
        (True, 900, 900, ["long_claim", "unserved_queue"]),
    ],
)
def test_a_hung_worker_does_not_serve_its_queue(client, monkeypatch, is_stalled, running_s, idle_s, checks):
    queue = client.queue("mail")
    first = queue.put_all([1, 2]) - 1
    with queue.take(ttl_s=HANG_S):
        (summary,) = queue_summary.summaries(client, {"mail": queue.prefix})
        summary.counts["running"] = int(running_s is not None)
        aged = summary._replace(is_stalled=is_stalled, longest_running=Age(running_s, True), idle_s=idle_s)
        monkeypatch.setattr(queue_summary, "summaries", lambda *_: [aged])
        found = dict(queue_summary.findings(client))
    says = {
        "long_claim": f"Item {first} in queue 'mail'",
        "unserved_queue": "`ddb queue work mail -- COMMAND`",
    }
    assert [*found] == checks and all(says[check] in message for check, message in found.items())


def test_a_node_that_is_still_counting_gives_counts_without_ages(client, monkeypatch):
    def ask(client, requests, real=queue_summary.ask):
        if any(request["op"] == "work_status" for request in requests.values()):
            raise Overloaded("This node is still counting.")
        return real(client, requests)

    monkeypatch.setattr(queue_summary, "ask", ask)
    queue = client.queue("mail")
    queue.put_all([1, 2])
    (summary,) = queue_summary.summaries(client, {"mail": queue.prefix})
    assert (summary.counts["waiting"], str(summary.oldest)) == (2, "?")
    assert [check for check, _ in queue_summary.findings(client)] == ["work"]
