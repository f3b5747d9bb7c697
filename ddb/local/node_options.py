"""A node's options as Python keywords, for `ddb.start_node` and `ddb.testing`."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from typing import Final, Literal, TypedDict

from ddb.config import node_parser
from ddb.errors import StartupError

FLAGS: Final = {
    "allow_hosts": "--allow-host",
    "election_timeout_s": "--election-timeout",
    "replace_after_s": "--replace-after",
    "keep_versions_for_s": "--keep-versions-for",
    "max_frame_bytes": "--max-frame",
    "cache_mib": "--cache",
    "ballast_mib": "--ballast",
}
"""The keywords whose command-line flag can't be derived from their name."""
SWITCHES: Final = ("insecure", "repair", "accept_outdated", "accept_new_address")


class Tuning(TypedDict, total=False):
    """The options that all nodes of a cluster may share. `ddb node --help` explains them. None selects an option's
    default."""

    election: Literal["bully", "raft"] | None
    election_timeout_s: float | None
    replace_after_s: float | None
    checkpoint_every: int | None
    retain: int | None
    retain_bytes: int | None
    keep_versions_for_s: float | None
    versions_bytes: int | None
    max_frame_bytes: int | None
    cache_mib: int | None
    ballast_mib: int | None


def flags_of(tuning: Tuning, **others: object) -> list[str]:
    """Turn these keyword options into command-line flags. The node's own parser checks their values here, before any
    file is created.

    Raises TypeError for an unknown keyword, and StartupError for a wrong value.
    """
    for keyword in tuning:
        if keyword not in Tuning.__annotations__:
            raise TypeError(f"Unknown option {keyword!r}. See `help(ddb.start_node)` for the supported options.")
    options: Mapping[str, object] = {**others, **tuning}
    return [_checked(keyword, value) for keyword, value in options.items() if not _is_default(keyword, value)]


def _is_default(keyword: str, value: object) -> bool:
    return value is None or (keyword in SWITCHES and value is False)


def _checked(keyword: str, value: object) -> str:
    flag = FLAGS.get(keyword, "--" + keyword.replace("_", "-"))
    if keyword in SWITCHES:
        if value is not True:  # a string like insecure="no" is truthy, and must not turn security off
            raise StartupError(f"`{keyword}` must be True or False, not {value!r}.")
        return flag
    parser = node_parser()
    parser.exit_on_error = False
    try:
        parser.parse_args([f"{flag}={value}"])
    except argparse.ArgumentError as error:
        raise StartupError(f"Invalid value for `{keyword}`: {error.message.rstrip('.')}.") from None
    return f"{flag}={value}"
