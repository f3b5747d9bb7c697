"""The previous release's tests that fail with today's code, each with its reason. This file is their `conftest.py`.

A listed test must fail, and all others must pass. List a test only if no correct program can notice the difference,
or if docs/upgrade-notes.md names it. Empty the list after a release.
"""

import time

import pytest

from ddb.util import real_time

# These tests move the client's clock by replacing `time.monotonic`. Today's replace `real_time.monotonic`.
real_time.monotonic = lambda: time.monotonic()

# A name without brackets stands for all cases of its test.
EXPECTED = {
    "tests/client/test_worker_programs.py"
    "::test_the_upgrade_guides_workaround_shields_shutdown_code_from_a_signal_handler": (
        "It reads its example from the upgrade notes. The example is in docs/queues.md, where today's test finds it."
    ),
    "tests/test_imports.py::test_importing_the_client_also_imports_all_recipe_modules": (
        "Recipes are imported on first use. tests/client/test_first_use.py covers the moments that this test feared."
    ),
    "tests/test_imports.py::test_a_data_command_imports_only_the_modules_needed_to_send_a_request"
    '[txn {"then":[{"op":"get","key":"a"}]}]': "It counts ddb's own modules, of which `txn` loads three more.",
    "tests/tools/admin/test_doctor.py::test_past_outages_change_neither_the_verdict_nor_the_exit_code": (
        "The verdict is the last line again, as before 5.7.0."
    ),
    "tests/tools/cli/test_control_characters.py::test_no_control_character_in_a_name_reaches_the_terminal[revert]": (
        "It has no lines for `revert`, which is new. Today's test has."
    ),
    "tests/tools/cli/test_outages.py::test_the_outage_tests_cover_every_command_that_contacts_a_cluster": (
        "It lists all commands, and `revert` is new. Today's test includes it."
    ),
    "tests/tools/sim/test_asyncio_loop.py::test_the_real_time_and_socket_modules_are_restored_after_a_simulation": (
        "It expects the client to use the module `time` itself, which freezegun changes."
    ),
}


def pytest_addoption(parser):
    parser.addoption("--quick-only", action="append", default=[], help="a file whose slow tests are left out")


def pytest_collection_modifyitems(config, items):
    def is_left_out(item):
        is_slow = any(map(item.get_closest_marker, ["slow", "release"]))
        return is_slow and item.nodeid.partition("::")[0] in config.option.quick_only

    items[:] = [item for item in items if not is_left_out(item)]
    for item in items:
        if reason := EXPECTED.get(item.nodeid) or EXPECTED.get(item.nodeid.partition("[")[0]):
            item.add_marker(pytest.mark.xfail(reason=reason, strict=True))
