"""Questions about a program, which decide how it is checked. They are no rules."""

from course.checker.cluster import Cluster
from course.checker.story import Wrong


def starts(cluster: Cluster) -> None:
    """All processes start, and answer."""


def has_terms(cluster: Cluster) -> None:
    """The `status` of a node has a term."""
    if "term" not in (cluster.call("n1", {"op": "status"}) or {}):
        raise Wrong("The `status` of n1 has no term.")
