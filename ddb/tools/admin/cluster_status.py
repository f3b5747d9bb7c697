"""The state of all members of a cluster, as a table, and a diagnosis of what is wrong.

Each member is asked in its own thread with a short timeout, so a dead or frozen node does not delay the others.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final
lazy from concurrent.futures import ThreadPoolExecutor

from ddb.client.bare import BareClient
from ddb.client.generated.client import Client, connect
from ddb.client.generated.recipe_support import RecipeSupport
from ddb.errors import DdbError, Unauthorized, Unreachable, WrongCluster
from ddb.protocol.phrases import MAY_HAVE_MOVED, NO_SERVER, REFUSED_BY_REGISTRY, WAITS_TO_JOIN
from ddb.tools.admin import links
from ddb.util.plural import plural
from ddb.util.table import Table
from ddb.util.terminal import paint
from ddb.util.version import TOO_OLD

LAG_MAX_S: Final = 5.0  # a follower that lags more than this is no evidence that its leader works
TIMEOUT_S: Final = 1.0
ASKED_AT_ONCE_MAX: Final = 32
CONSENT: Final = (
    "If you can't, make sure that no other node will ever run on a moved node's data, and restart each moved node once "
    "with --accept-new-address."
)
_BOLD_GREEN: Final = "\x1b[1;32m"
_RED: Final = "\x1b[31m"


@dataclass(frozen=True, slots=True)
class View:
    """A member with its `status`, or with the error from asking for it.

    A member that is running but was not asked has neither.
    """

    address: str
    name: str
    status: dict[str, Any] | None
    error: DdbError | None = None
    id: str | None = None
    is_moving: bool = False  # its move to this address is pending
    twins: tuple[str, ...] = ()  # the addresses of other nodes that answer with its id

    @property
    def own_address(self) -> str:
        """The address that the member advertises, even if it was asked through a tunnel or its Unix socket."""
        return str((self.status or {}).get("address", self.address))

    @property
    def leads(self) -> bool:
        """Whether this member reports that it is the leader."""
        return self.status is not None and self.status.get("role") == "leader"

    @property
    def is_registry(self) -> bool:
        """Whether a registry has answered instead of a node."""
        return (self.status or {}).get("role") == "registry" or REFUSED_BY_REGISTRY in str(self.error)

    @property
    def lacks_leader(self) -> bool:
        """Whether the member is running, but refused our request because it can't check credentials without a
        leader."""
        return self.error is not None and "unchecked" in self.error.fields

    @property
    def is_too_old(self) -> bool:
        """Whether the member is running, but with a release that this one refuses."""
        return TOO_OLD in str(self.error)

    @property
    def wants_credentials(self) -> bool:
        """Whether the member is running, but shows its status only to clients with valid credentials."""
        return isinstance(self.error, Unauthorized)

    @property
    def is_hidden(self) -> bool:
        """Whether the member is running, but we have no status from it: it was not asked, or it wants credentials."""
        return self.status is None and (self.error is None or self.wants_credentials)


def ask(address: str, name: str = "?", timeout_s: float = TIMEOUT_S, credentials: str | None = None) -> View:
    """Ask the node at `address` for its status. If it does not answer, the result has the error and the given `name`.

    `credentials` works as in `connect`: None takes them from the environment, and an empty string sends none.
    """
    with connect(address, credentials=credentials, discover=False, unreachable_s=0) as client:
        try:
            status = client.status(timeout_s=timeout_s)
        except DdbError as error:
            return View(address, name, None, error)
    return View(address, str(status.get("node", name)), status)


def _ask_in(clusters: Collection[Any], address: str, name: str, timeout_s: float, credentials: str | None) -> View:
    """Like `ask`, but report WrongCluster if the node that answers belongs to none of the `clusters`.

    This is for addresses that the user did not give. A member's address, such as 127.0.0.1:8050, may lead to a quite
    different node when it is used from this host.
    """
    view = ask(address, name, timeout_s, credentials)
    if view.status is not None and view.status.get("cluster") not in (None, *clusters):
        return View(address, name, None, WrongCluster(f"The node at {address} belongs to a different cluster."))
    return view


def ask_all_of(client: Client | BareClient, timeout_s: float = TIMEOUT_S, discover: bool = True) -> list[View]:
    """Run `ask_all` on all addresses that `client` knows: those from the user, and those that it has discovered."""
    ids = client.known_ids if isinstance(client, BareClient) else RecipeSupport(client).cluster.ids
    learnt = {address: ids for address in client.servers if address not in client.given}
    return ask_all(client.servers, timeout_s, discover, learnt)


def ask_all(
    servers: Sequence[str],
    timeout_s: float = TIMEOUT_S,
    discover: bool = True,
    learnt: Mapping[str, Collection[Any]] | None = None,
    credentials: str | None = None,
) -> list[View]:
    """Ask every member of the cluster for its status, and return one View for each, sorted by name.

    It first asks `servers`. With `discover`, it then asks the other members that those replies list. Each request may
    take `timeout_s`. A server that belongs to no cluster yet is included. A server that does not answer is left out if
    the members that do answer don't list its address, because it is probably a removed member.

    `learnt` maps each address that the user did not give to the ids of the cluster that is expected there.
    """

    def ask_server(address: str) -> View:
        if learnt and address in learnt:
            return _ask_in(learnt[address], address, "?", timeout_s, credentials)
        return ask(address, "?", timeout_s, credentials)

    with ThreadPoolExecutor(ASKED_AT_ONCE_MAX, "ask") as pool:
        first = list(pool.map(ask_server, servers))
        answers = [view.status for view in first if view.status is not None]
        members = [member for status in answers for member in status.get("members") or ()] + links.moves(answers)
        names = {member["address"]: member["name"] for member in members}
        # A node that we reached through a tunnel, a balancer or its Unix socket has an address other than the one we
        # used. It has answered already, so it is not asked again at that address.
        answered = {status.get("address") for status in answers}
        silent = [view for view in first if view.status is None and view.address not in answered]
        silent = [replace(v, name=names.get(v.address, "?")) for v in silent if v.address in names or not names]
        clusters = [status.get("cluster") for status in answers]
        reached = {member["address"] for member in members if member.get("reached")}

        def ask_member(address: str) -> View:
            name = names[address]
            if not discover:
                gone = Unreachable(f"None of the queried nodes is connected to {name}.")
                return View(address, name, None, None if address in reached else gone)
            return _ask_in(clusters, address, name, timeout_s, credentials)

        rest = list(pool.map(ask_member, [address for address in names if address not in {*servers, *answered}]))
    return _one_for_each([view for view in first if view.status is not None] + silent + rest, members)


def _one_for_each(views: Sequence[View], members: Sequence[dict[str, Any]]) -> list[View]:
    """One view for each node, sorted by name. A member that has moved or was copied has two addresses, and one that is
    down may have lost its address to another. `members` are those that the nodes list."""
    answers = [view.status for view in views if view.status is not None]
    moves = {(move["id"], move["address"]) for move in links.moves(answers)}
    ids = {member["address"]: member["id"] for member in members}
    gone = Unreachable("Another node has its address.")
    latest = _newest(answers).get("members") or ()
    found = {m["id"]: [View(m["address"], m["name"], None, gone, m["id"])] for m in latest}
    for view in views:
        id, address = (view.status or {}).get("id", ids.get(view.address)), view.own_address
        found.setdefault(id or address, []).insert(0, replace(view, id=id, is_moving=(id, address) in moves))
    return sorted(map(_best, found.values()), key=lambda v: (v.name, v.address))


def _best(views: Sequence[View]) -> View:
    """Among the `views` of one member, prefer a running original to its copy, and a new address to a silent one."""
    answering = [view for view in views if view.status is not None]
    running = answering or [view for view in views if view.wants_credentials or view.lacks_leader]
    best = min(running, key=lambda v: v.is_moving) if running else max(views, key=lambda v: v.is_moving)
    return replace(best, twins=tuple({view.own_address for view in answering} - {best.own_address}))


def _newest(answers: Sequence[dict[str, Any]]) -> dict[str, Any]:
    return max(answers, key=lambda status: (status.get("log") or {}).get("last", 0), default={})


def leader_of(views: Sequence[View]) -> View | None:
    """The leader in the highest term. An old leader may not know yet that it was replaced."""
    leaders = [v for v in views if v.leads and v.status is not None]
    return max(leaders, key=lambda v: v.status["term"] if v.status else 0, default=None)


def unreached_leader(views: Sequence[View]) -> View | None:
    """The leader, if it gives us no status although the other members report a connection to it. Otherwise None."""
    followers = [view.status for view in views if view.status is not None and view.status.get("leader")]
    # A frozen leader stays connected, but confirms no read. Without a majority, no other node replaces it.
    if leader_of(views) is not None or all((status.get("lag") or 0) > LAG_MAX_S for status in followers):
        return None
    newest = max(followers, key=lambda status: status["term"])
    address = newest["leader"]["address"]
    is_there = any(m["address"] == address and m.get("reached") for m in newest.get("members") or ())
    return next((view for view in views if is_there and view.status is None and view.address == address), None)


def survives(leader: View | None) -> int | None:
    """How many more voters may fail without stopping writes, as the `leader` reports it. None if that is unknown."""
    found = (leader.status or {}).get("survives") if leader else None
    return found if type(found) is int else None


def catching_up(leader: View | None) -> list[str]:
    """The names of the members that are running, but have not applied the log yet, as the `leader` reports it."""
    members = (leader.status or {}).get("members") or () if leader else ()
    return [member["name"] for member in members if member.get("catching_up")]


def cuts(views: Sequence[View]) -> list[links.Cut]:
    """The missing connections between running members."""
    return links.cuts([view.status for view in views if view.status])


def allowing_for_cuts(views: list[View]) -> list[View]:
    """Return `views` with the leader's `survives` lowered for the missing connections that it doesn't know of."""
    leader, found = leader_of(views), cuts(views)
    if not (found and leader and leader.status and survives(leader)):
        return views
    corrected = replace(leader, status={**leader.status, "survives": links.survives(leader.status, found)})
    return [corrected if view is leader else view for view in views]


def trouble(views: Sequence[View]) -> str:
    """Explain why the cluster accepts no writes, and what to do about it.

    Returns an empty string if it does accept writes, or if no member has answered.
    """
    return _why_no_leader(views) or _why_no_saves(views)


def _why_no_saves(views: Sequence[View]) -> str:
    """An explanation if so many disks have stalled that no majority can save a write. Otherwise an empty string."""
    leader = leader_of(views)
    members = (leader.status or {}).get("members") or () if leader else ()
    voters = [m for m in members if m.get("role") == "voter"]
    stalled = sorted(m["name"] for m in voters if m.get("stalled"))
    able = [m for m in voters if m.get("alive") and not m.get("stalled")]
    if not stalled or 2 * len(able) > len(voters):
        return ""
    return f"Writes have stopped because they can't be saved by a majority. Check the disk on {' and '.join(stalled)}."


def _why_no_leader(views: Sequence[View]) -> str:
    answers = [view.status for view in views if view.status is not None]
    running = [view.address for view in views if view.lacks_leader]
    if running and not answers:
        if all(WAITS_TO_JOIN in str(view.error) for view in views if view.lacks_leader):
            return _not_joined(views)
        return (
            f"There is no leader, so the running nodes can't check credentials: {', '.join(running)}. Start the other "
            "nodes. For details, run `ddb --server DATA-DIR/ddb.sock status` on a node's host."
        )
    if not answers or leader_of(views) is not None or unreached_leader(views) is not None:
        return ""
    if old := next((view for view in views if view.is_too_old), None):
        return f"{old.name} at {old.address} {TOO_OLD}."
    hidden = {view.address for view in views if view.is_hidden}
    newest = _newest(answers)
    voters = [m for m in newest.get("members") or () if m.get("role") == "voter"]
    if newest.get("cluster", "") is None:
        return (
            f"{_not_joined(views)} Only if all nodes with data are gone, create a new cluster: stop the registry, move "
            "its data directory aside and start it again. A secured node then needs a new join code."
        )
    moved = {view.id: view.name for view in views if view.is_moving}
    running_ids = {*moved, *(status.get("id") for status in answers)}
    missing = [m for m in voters if m["id"] not in running_ids and m["address"] not in {*hidden, *running}]
    if moved:
        down = " and ".join(sorted(m["name"] for m in missing)) or "the other voters"
        return f"There is no leader, and a move is pending for {', '.join(moved.values())}. Start {down}. {CONSENT}"
    if 2 * len(missing) < len(voters) or not voters:
        return "There is no leader now. The cluster is electing one, so try again in a moment."
    used = {view.address for view in views if view.status is not None}
    silent = sorted(f"{m['name']} at {m['address']}" for m in missing if m["address"] not in used)
    emptied = sorted(f"{m['name']} at {m['address']}" for m in missing if m["address"] in used)
    verb = "doesn't" if len(missing) == 1 else "don't"
    found = [f"There is no majority: {len(missing)} of {plural(len(voters), 'voter')} {verb} answer."]
    if silent:
        found.append(f"Start {' and '.join(silent)} again.")
    if emptied:
        found.append(f"Start {' and '.join(emptied)} with the old data: only new nodes answer there.")
    return " ".join(found)


def _not_joined(views: Sequence[View]) -> str:
    """The explanation if all nodes that answer have yet to join a cluster."""
    new = [view.address for view in views if view.status or view.lacks_leader]
    silent = ", ".join(view.address for view in views if view.address not in new)
    return (
        f"These nodes are new and are waiting to join a cluster: {', '.join(new)}. "
        + (f"No response from {silent}. " if silent else "")
        + "Start their registry and the nodes that have the data. If those are running, open each node's port to all "
        "other nodes, and check that they all use the same -ra. Each new node's log shows what it is waiting for."
    )


def why_no_node(registry: str, nodes: Sequence[str], failure: str) -> str:
    """The error `failure`, and what to do, if the `registry` answers but none of the `nodes` that it lists does."""
    if not nodes:
        return (
            f"{failure} Start one with `ddb node -ra {registry}`, or with the command that the registry printed. If a "
            "node is already running, check its log to see why it can't register."
        )
    if TOO_OLD in failure:
        return failure
    if MAY_HAVE_MOVED in failure:
        # The nodes registered these addresses themselves, so --allow-host is not the remedy.
        failure = re.sub(f";[^()]*{MAY_HAVE_MOVED}", "", failure)
        fix = f"A moved node's certificate is renewed once there is a leader, so start the other members. {CONSENT}"
    elif all(map(_is_loopback, nodes)) and not _is_loopback(registry):
        fix = "They listen on loopback, so run this command on their host, or restart them with --host 0.0.0.0."
    elif re.search(r"\([^)]*(name|getaddrinfo)", failure):  # each system has its own words for a failed look-up
        fix = "Add their host names to DNS or /etc/hosts, or restart them with an IP address in --advertise."
    else:
        ports = ", ".join(sorted({address.rpartition(":")[2] for address in nodes}))
        fix = f"Check that they are running, and that their firewalls let this host connect to TCP port {ports}."
    return f"{failure} The registry at {registry} lists {', '.join(nodes)}, but no node can be reached from here. {fix}"


def _is_loopback(address: str) -> bool:
    return address.startswith(("127.", "localhost:", "[::1]:"))


def warnings(views: Sequence[View]) -> list[str]:
    """Collect the warnings that the members report, and add those that show only when their answers are compared: nodes
    of several clusters, members with the same name, and members that we can't ask."""
    clusters: dict[str, list[str]] = {}
    namesakes: dict[tuple[str, str], list[str]] = {}
    found: dict[str, None] = {}
    for view in views:
        status = view.status or {}
        found.update(dict.fromkeys(status.get("warnings") or ()))
        if isinstance(view.error, WrongCluster):
            found[f"{view.name} can't be queried from this host. {view.error.message}"] = None
        for twin in view.twins:
            both = f"{view.name} is running both at {view.own_address} and at {twin}"
            found[f"{both}, so one of them is a copy. Stop the copy, and don't use --accept-new-address."] = None
        if status.get("cluster"):
            clusters.setdefault(status["cluster"], []).append(view.name)
            namesakes.setdefault((status["cluster"], view.name), []).append(f"{status['id']} at {view.address}")
    if len(clusters) > 1:
        groups = " and ".join(", ".join(names) for names in clusters.values())
        found[f"These are {len(clusters)} clusters, which share no data: {groups}."] = None
    for (_, name), same in namesakes.items():
        if len(same) > 1:
            which = " and ".join(same)
            found[f"{len(same)} members are called {name}: {which}. Restart each with a unique --name."] = None
    leader = unreached_leader(views)
    if leader and leader.error and not isinstance(leader.error, Unauthorized | WrongCluster):
        reason = leader.error.message.removeprefix(NO_SERVER)
        found[f"{leader.name} is the leader, but can't be reached from here: {reason}"] = None
    asked = ", ".join(view.name for view in views if view.status is not None)
    refusing = ", ".join(view.name for view in views if view.wants_credentials)
    if asked and refusing:
        hint = (
            f"Credentials are required to query {refusing}, so this status comes from {asked}. "
            "Pass --credentials FILE to see more."
        )
        found[hint] = None
    return list(found)


def status_lines(views: Sequence[View], colour: bool = False) -> list[str]:
    """A table of the members, and whether the cluster survives another failure.

    LAG is the number of revisions that a member has yet to apply.
    """
    leader = leader_of(views)
    committed = leader.status["log"]["commit"] if leader and leader.status else None
    known = {m["address"]: m["role"] for view in views for m in (view.status or {}).get("members") or ()}
    known.update({v.status["leader"]["address"]: "leader" for v in views if v.status and v.status.get("leader")})
    rows = []
    stalled = {m["name"] for view in views for m in (view.status or {}).get("members") or () if m.get("stalled")}
    for view in views:
        if view.lacks_leader:
            rows.append([view.name, paint("no leader", _RED, colour), "-", view.address, "-", "-", "-"])
            continue
        disk = paint(", disk stalled", _RED, colour) if view.name in stalled else ""
        moving = paint("move pending", _RED, colour) if view.is_moving else ""
        if view.status is None:
            known_role = known.get(view.address) if view.is_hidden else None
            role = moving or known_role or paint("too old" if view.is_too_old else "unreachable", _RED, colour)
            rows.append([view.name, role + disk, "-", view.address, "-", "-", "-"])
            continue
        log = view.status.get("log") or {}
        applied = log.get("applied", 0)
        lag = "-" if committed is None else str(max(0, committed - applied))
        if committed is None and view.status.get("lag", 0) is None and applied < log.get("last", 0):
            applied = "-"  # after a restart, a node applies its log only when a leader says how much is committed
        role = (moving or _role(view, leader, colour)) + disk
        version = str(view.status.get("version", "-"))
        rows.append([view.name, role, str(view.status.get("term", "-")), view.address, version, str(applied), lag])
    lines = Table(["NAME", "ROLE", "TERM", "ADDRESS", "VERSION", "REVISION", "LAG"], colour).lines(rows)
    failures = survives(leader)
    if failures is not None:
        lines.append(paint(f"The cluster {outlook(failures)}.", "" if failures else _RED, colour))
    # The highest feature level that each member supports.
    newest_levels = [(view.status or {}).get("newest_level", 0) for view in views]
    versions = {(view.status or {}).get("version") for view in views}
    if leader and leader.status and len(versions) == 1 and min(newest_levels) > leader.status.get("level", 1):
        lines.append("All nodes run the new version. Once you are sure that you won't roll back, run `ddb upgrade`.")
    return lines


def outlook(failures: int) -> str:
    """The words that complete "The cluster …", such as "survives 2 more failures"."""
    if failures < 1:
        return "cannot survive another failure"
    return f"survives {plural(failures, 'more failure')}"


def _role(view: View, leader: View | None, colour: bool) -> str:
    """The text of a member's ROLE cell. It says "spare" for a learner that is up to date and could become a voter at
    once. Only the leader's status has that information."""
    status = view.status or {}
    members = (leader.status or {}).get("members") or () if leader else ()
    is_spare = any(m.get("spare") and m["id"] == status.get("id") for m in members)
    role = paint("spare" if is_spare else str(status["role"]), _BOLD_GREEN if view is leader else "", colour)
    role += ", catching up" if view.name in catching_up(leader) else ""
    return role + (paint(", read-only", _RED, colour) if status.get("read_only") else "")
