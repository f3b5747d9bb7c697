"""The previous release's tests that fail with today's code, each with its reason. This file is their `conftest.py`.

A listed test must fail, and all others must pass. List a test only if no correct program can notice the difference,
or if docs/upgrade-notes.md names it. Empty the list after a release.
"""

import pytest

# A name without brackets stands for all cases of its test.
EXPECTED = {
    "tests/client/transport/test_routing.py::test_an_address_that_is_none_is_refused_before_anything_is_sent[host]": (
        "A host without a port now gets the default port."
    ),
    **dict.fromkeys(
        [
            "tests/tools/cli/test_control_characters.py::test_the_advice_of_doctor_can_still_be_pasted",
            "tests/tools/cli/test_undo.py::test_a_person_is_told_the_command_and_is_asked",
            "tests/tools/cli/test_undo.py::test_a_user_with_rights_on_one_prefix_can_undo_there",
            "tests/tools/cli/test_undo.py::test_beyond_the_history_both_commands_point_to_a_backup",
            "tests/tools/cli/test_undo.py::test_the_hint_can_be_pasted_whatever_the_prefix_holds",
            "tests/tools/cli/test_undo.py::test_the_hint_leaves_out_what_others_write_between_the_steps",
            "tests/tools/cli/test_undo.py::test_the_hint_undoes_a_large_deletion",
        ],
        "At a terminal, a hint no longer begins with `ddb` if there is no such command.",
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
