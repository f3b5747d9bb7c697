"""The registry's explanations for refusing a node (switching.py)."""

from __future__ import annotations

from ddb.discovery.registered_node import Holdings, RegisteredNode
from ddb.discovery.switching import Situation, Switch
from ddb.errors import WrongCluster


def refusal(switch: Switch, node: RegisteredNode, situation: Situation, consent: str, wait_s: float) -> WrongCluster:
    """The error for `node`. `consent` is the command that approves its cluster, and a silent node counts as stopped
    after `wait_s`."""
    served = situation.grant.cluster
    run = f"run `{consent}` on the registry's host."
    match switch:
        case Switch.LEAVE | Switch.YIELD:
            served = served if switch is Switch.LEAVE or situation.rival is None else situation.rival.cluster
            return WrongCluster(f"This registry serves cluster {served}, not {node.cluster}.", give_way=True)
        case Switch.CHECKING:
            return WrongCluster("It is waiting for this node to check whether the old cluster has stopped.")
        case Switch.FENCED:
            what = "The old cluster was still working after the restore, so replacing it would discard newer writes."
            return WrongCluster(f"{what} To do that, stop its nodes and {run}")
        case Switch.NEEDS_CONSENT:
            why = "has lost its data"
            if served is not None:
                why = f"serves cluster {served}, whose writes since the backup or the failure a switch would discard"
            return WrongCluster(
                f"The registry {why}. To switch it to {node.name}'s cluster, run this on the registry's host: {consent}"
            )
        case Switch.STILL_RUNNING:
            return WrongCluster(
                f"Node {node.name} belongs to a new cluster, but these nodes of the old cluster {served} were running "
                f"within the last {wait_s:g} s: {', '.join(sorted(one.name for one in situation.recent))}. The "
                f"registry will switch to the new cluster once they have been stopped for {wait_s:g} s. To keep both "
                "clusters, use a separate registry for this node."
            )
        case Switch.TOO_EARLY:
            return WrongCluster(
                f"This registry has just started and is still waiting for nodes of cluster {served} to register."
            )
        case Switch.WAS_REPLACED:
            return WrongCluster(
                f"Cluster {node.cluster} has been replaced by cluster {served} in the registry.", replaced=True
            )
    return WrongCluster(f"This registry serves cluster {served}, not {node.cluster}.")


def fenced(node: RegisteredNode) -> str:
    """The warning about a restored node that has seen its old cluster work."""
    return (
        f"Node {node.name} at {node.address} refuses clients because it was restored while its cluster was still "
        "working. Its log says what to do."
    )


def choice(node: RegisteredNode, ours: Holdings, situation: Situation, consent: str, will_yield: bool) -> str:
    """Say what the registry's cluster (`ours`) and that of `node` hold, and how to keep either one."""
    if will_yield:
        return (
            f"Keep node {node.name} and its data. The registry's own cluster was never written to, so it gives way "
            f"automatically in a moment. If its only node has stopped, run this on the registry's host: {consent}"
        )
    names = ", ".join(sorted(member.name for member in situation.listed)) or "the other cluster's nodes"
    return (
        f"The registry's cluster ({ours}) and the cluster of node {node.name} at {node.address} ({node.holds}) "
        "can't be merged. Choose one, and save any keys that you need from the other with `ddb --server "
        f"DATA-DIR/ddb.sock export FILE`. To choose {node.name}'s cluster, stop {names} and run "
        f"`{consent}` on the registry's host. The registry's cluster needs no such "
        "step. Finally, move the unwanted cluster's data directories aside, and restart its nodes empty."
    )
