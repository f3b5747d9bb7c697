"""The previous release's tests that fail with today's code, each with its reason. This file is their `conftest.py`.

A listed test must fail, and all others must pass. List a test only if no correct program can notice the difference,
or if docs/guarantees.md names it. Empty the list after a release.
"""

import pytest

# A name without brackets stands for all cases of its test.
EXPECTED = {
    "tests/tools/cli/test_queues.py::test_a_queue_is_unserved_only_without_signs_of_a_consumer": (
        "It replaces the private search of the history for ages, which the nodes now tell."
    ),
    "tests/tools/cli/test_holders.py::test_a_freed_lock_goes_to_the_waiter_and_its_holder_learns_of_it": (
        "Its last check reads a private result of that search."
    ),
    "tests/client/test_queues.py::test_a_large_item_is_got_though_somebody_claims_it_first_or_no_answer_comes[upgraded]": (
        "It makes up a claim without a lease. That would strand the item, so the cluster deletes it."
    ),
    "tests/client/test_uwsgi.py::test_a_thread_that_would_run_at_the_fork_is_refused": (
        "The refusal comes at the end of the loading. At the call, it also hit programs that end their thread in time."
    ),
    "tests/client/test_uwsgi.py::test_a_worker_without_threads_refuses_what_would_fall_behind": (
        "A view within one request is right, so only a read in a later request is refused."
    ),
    "tests/client/transport/test_timeouts.py::test_a_call_that_waits_for_nobody_else_still_waits_its_timeout_for_a_majority": (
        "It lists the requests of `get(wait_s=0)`, which begins with a read. The error and the time are the same."
    ),
}


def pytest_collection_modifyitems(items):
    for item in items:
        if reason := EXPECTED.get(item.nodeid) or EXPECTED.get(item.nodeid.partition("[")[0]):
            item.add_marker(pytest.mark.xfail(reason=reason, strict=True))
