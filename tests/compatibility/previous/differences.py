"""The previous release's tests that fail with today's code, each with its reason. This file is their `conftest.py`.

A listed test must fail, and all others must pass. List a test only if no correct program can notice the difference,
or if docs/upgrade-notes.md names it. Empty both lists after a release.
"""

import pytest

# A name without brackets stands for all cases of its test.
EXPECTED = {
    "tests/tools/cli/test_main.py::test_status_names_a_pending_move_as_the_reason_that_there_is_no_leader": (
        "For a node without the field `moves`, the warning is still printed, but no longer as the last line."
    ),
    **dict.fromkeys(
        [
            "tests/tools/cli/test_control_characters.py::test_each_command_has_lines_that_print_each_kind_of_name_that_it_knows",
            "tests/tools/cli/test_control_characters.py::test_no_control_character_in_a_name_reaches_the_terminal[purge]",
            "tests/tools/cli/test_outages.py::test_the_outage_tests_cover_every_command_that_contacts_a_cluster",
            "tests/tools/cli/test_shell.py::test_completions_match_the_typed_context_and_quoting",
        ],
        "It expects the exact list of commands, and `purge` is new.",
    ),
    "tests/tools/cli/test_main.py::test_keys_and_values_come_from_files_and_standard_input": (
        "It lists a put's requests, which now include a read of what the text has replaced."
    ),
    "tests/tools/cli/test_types_and_times.py::test_put_warns_only_if_text_that_reads_as_json_replaces_another_type": (
        "The upgrade notes name the new warning."
    ),
    "tests/tools/cli/test_revert.py::test_the_listing_admits_its_gaps_and_scripts_get_versions_only_on_request": (
        "It expects `ddb get --rev` to fail for a version, which it now prints."
    ),
    **dict.fromkeys(
        [
            "tests/web/test_alone.py::test_an_unknown_url_fragment_shows_the_live_tab",
            "tests/web/test_page.py::test_a_secured_cluster_wants_a_token",
        ],
        "It expects a secured cluster's dashboard to open on Live. The upgrade notes name the change.",
    ),
    "tests/web/test_health.py::test_a_dead_member_keeps_its_row_and_its_lines": (
        "It expects a reload to lose a dead member's samples."
    ),
    "tests/web/test_keys.py::test_a_user_limited_to_one_prefix_can_browse_and_edit_only_that_prefix": (
        "It expects the exact text of the navigation bar, which now names the user."
    ),
    "tests/web/test_tour.py::test_the_tour_writes_to_its_own_key_and_reports_a_failed_write": (
        "It expects the page's first request to be the tour's write, but the page now asks for health samples."
    ),
}

# The files that can't even be imported.
IGNORED = {
    "tests/client/test_first_use.py": "It tests the internal module that imported recipes on first use, which is gone.",
}


def pytest_ignore_collect(collection_path, config):
    return True if collection_path in map(config.rootpath.joinpath, IGNORED) else None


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
