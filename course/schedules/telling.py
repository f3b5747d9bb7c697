"""Builds the story of a run, selecting from its hundreds of messages the ones that led to the violation.

The story always includes the faults, the client requests, the snapshots that nodes received, and the messages that
contradict each other. If there is room, it also includes the elections and the last messages of the node at fault.
"""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from course.checker.differences import flaw_in_reply, flaw_in_request
from course.checker.output import Output
from course.checker.raft_messages import is_install
from course.checker.raft_peers import is_vote, reply_in_words, request_in_words
from course.checker.scenario import Failure, Outcome, Record, Scenario
from course.checker.slips import slips_in
from course.checker.source import Source
from course.checker.story import CLIENT, Exchange, Story, listed, show
from course.checker.tasks import next_task, number_of
from course.schedules import guarantees
from course.schedules.cluster import SimulatedCluster
from course.schedules.invariants import is_well_formed
from course.schedules.trace import Call, Event, Violation
from course.simulation.program import program

STEPS_WANTED = 25
CONTEXT_CALLS = 5
PROMPT_S = 0.001  # a reply sent within this time is shown in the same step as its request
NO_FIELDS = "It is either empty or not a JSON object. Is a method missing a `return`?"


def tell(cluster: SimulatedCluster, scenario: Scenario, seed: int, directory: Path) -> Outcome:
    """Build the outcome of a finished run, including its story."""
    output = Output(directory, program.path)
    story, violation = Story(output.add_step), cluster.trace.violation
    steps = _choose_steps(cluster)
    for name in cluster.names:
        output.file_of(name)
    for event in cluster.trace.events:
        call = event.call
        if call and event.kind == "sent":
            story.traffic.add(event.at, call.sender, call.receiver, call.request, call.reply)
        if event.kind == "output":
            output.file_of(event.node).write(event.text.encode())
        elif call and event.kind == "replied" and call.request.get("op") == "status":
            story.logs.saw_status(call.receiver, call.reply or {})
        elif call and event.kind == "replied":
            story.logs.saw_reply(call.receiver, call.request, call.reply)
        elif call and event.kind == "sent" and call.origin == "sender":
            story.logs.saw(call.sender, call.receiver, call.request, None)
        for text, exchange in steps.get(event, ()):
            story.tell(f"{event.at:.3f} s: {text}", exchange, may_repeat=True)
    failure = None
    if violation:
        failure = Failure(scenario, story.steps, _verdict(violation), is_stuck=violation.is_stuck, seed=seed)
        failure.rule = violation.guarantee
        if obstacle := _obstacle(cluster, violation):
            failure.wrong, failure.is_blocked = _verdict(replace(violation, wrong=obstacle)), True
        failure.suspects = cluster.pauses.unfinished(violation.node)
        if violation.guarantee in ("", guarantees.PROGRESS):  # for any other violation, a crash is irrelevant
            exited = [] if violation.guarantee or cluster.is_running(violation.node) else [violation.node]
            failure.crash = output.crash(of_a_thread=True) or output.crash(exited=exited)
            failure.suspects += cluster.machine.suspects() if violation.guarantee else []
        failure.logged_errors = output.logged_errors(failure.crash)
        if violation.guarantee == guarantees.PROGRESS:
            failure.repetitions = story.traffic.repetitions(violation.at)
        if not violation.guarantee and not violation.is_stuck:
            failure.last_words = output.last_lines_of(violation.node)
        if failure.is_blocked:
            source = Source(program.path)
            failure.next_task = next_task(source, number_of("committing"), blames_a_rule=False)
            failure.suspects += slips_in(source)
        if violation.guarantee == guarantees.PROGRESS or violation.is_stuck:
            cluster.machine.add_threads_to(failure)
    return Outcome(failure, Record(story.steps, story.logs.now(), output.texts(), files=cluster.files()))


def _obstacle(cluster: SimulatedCluster, violation: Violation) -> str:
    """Explain why the run could not test Raft's guarantees, or return ""."""
    if violation.guarantee == guarantees.WELL_FORMED and not is_well_formed(call := violation.calls[0]):
        if flaw := flaw_in_request(call.request):
            return f"{call.sender} sent a malformed request. {flaw}"
        flaw = flaw_in_reply(call.request, call.reply) if call.reply else NO_FIELDS
        return f"{call.receiver}'s reply to `{call.request['op']}` is malformed. {flaw}"
    if violation.guarantee == guarantees.PROGRESS and not cluster.invariants.leaders:
        return f"The checker waited for a leader, but no node ever sent an `append`.\n{violation.wrong}"
    if violation.guarantee == guarantees.PROGRESS and not (cluster.trace.actions or cluster.has_jumped):
        return f"The cluster did not work even without faults.\n{violation.wrong}"
    return "" if violation.guarantee else violation.wrong  # a node exited or is stuck


def _verdict(violation: Violation) -> str:
    lines = [violation.wrong]
    for call in sorted(dict.fromkeys(violation.calls), key=lambda call: call.sent_at):
        place = call.place and f", from {call.place}"
        lines.append(f"{call.sent_at:.3f} s, {call.sender} to {call.receiver}{place}: {show(call.request)}")
        if call.reply is not None:
            lines.append(f"{call.replied_at:.3f} s, its reply: {show(call.reply)}")
    return "\n".join(lines)


def _choose_steps(cluster: SimulatedCluster) -> dict[Event, list[tuple[str, Exchange | None]]]:
    violation = cluster.trace.violation
    steps: dict[Event, list[tuple[str, Exchange | None]]] = {}
    calls: dict[Call, list[Event]] = {}
    for event in cluster.trace.events:
        if event.call:
            calls.setdefault(event.call, []).append(event)
        elif event.kind == "fault":
            steps[event] = [(event.text, None)]

    def room() -> int:
        return STEPS_WANTED - sum(map(len, steps.values()))

    def add(call: Call, is_needed: bool, is_whole: bool = True) -> None:
        new = [(event, step) for event in calls.get(call, ()) for step in _steps_of(event, call)][
            : 4 if is_whole else 1
        ]
        new = [(event, step) for event, step in new if step not in steps.get(event, ())]
        if is_needed or len(new) <= room():
            for event, step in new:
                steps.setdefault(event, []).append(step)

    for call in calls:
        if call.origin == "network" or {call.fate, call.reply_fate} & {"lost", "late"}:
            add(call, is_needed=True)
        elif call.sender == CLIENT and call.origin == "sender":
            add(call, is_needed=True, is_whole=False)
    for call in (*violation.calls, *_installs(calls)) if violation else ():
        add(call, is_needed=True)
    for term, call in reversed(cluster.invariants.leaders.items()):
        votes = cluster.invariants.votes_for(call.sender, term)
        voters = [vote.receiver for vote in votes if vote.replied_at < call.sent_at]
        if voters and call in calls and (room() > 0 or not violation):
            text = f"{call.sender} became the leader of term {term}, elected by {listed(voters)}."
            steps.setdefault(calls[call][0], []).insert(0, (text, None))
    if violation:
        near = [call for call in calls if _may_have_changed(violation.node, call, calls[call])]
        for call in sorted(near, key=lambda call: -calls[call][-1].at)[:CONTEXT_CALLS]:
            add(call, is_needed=False)
        told = [exchange.request for some in steps.values() for _, exchange in some if exchange]
        for term, vote in cluster.invariants.nodes[violation.node].votes.items():
            is_own = vote.sender == violation.node and is_vote(vote.request)
            if is_own and vote in calls and vote.request not in told and room() > 0:
                steps.setdefault(calls[vote][0], []).append(
                    (f"{vote.sender} started an election for term {term}.", None)
                )
    return steps


def _installs(calls: dict[Call, list[Event]]) -> list[Call]:
    """Return the call that first delivered each snapshot to each node.

    A mistake in handling a snapshot may show up much later, on any node.
    """
    first: dict[tuple[str, int, int], Call] = {}
    for call, events in calls.items():
        is_rejected = call.reply is not None and not call.reply.get("matches")
        if is_install(call.request) and not is_rejected and any(event.kind == "arrived" for event in events):
            snapshot = call.request["snapshot"]
            key = call.receiver, snapshot["base"], snapshot["base_term"]
            if key not in first or (call.reply and not first[key].reply):  # a crash interrupted the earlier call
                first[key] = call
    return list(first.values())


def _may_have_changed(node: str, call: Call, events: list[Event]) -> bool:
    """Return whether a node received the request or the reply of a call, ignoring routine heartbeats."""
    if call.origin == "check" or not is_well_formed(call):
        return False
    is_plain = call.request.get("entries") == [] and _is_prompt(call) and (call.reply or {}).get("matches")
    return not is_plain and any(event.node == node and event.kind in ("arrived", "returned") for event in events)


def _is_prompt(call: Call) -> bool:
    return call.reply is not None and call.replied_at - call.sent_at < PROMPT_S


def _steps_of(event: Event, call: Call) -> Iterator[tuple[str, Exchange | None]]:
    sender, receiver, reply = call.sender, call.receiver, call.reply
    is_raft = is_well_formed(call)
    drawn = call.request if is_raft or sender == CLIENT else {"op": call.request.get("op")}
    request = (
        f"the `{call.request.get('op')}` that {'a client' if sender == CLIENT else sender} sent at {call.sent_at:.3f} s"
    )
    if event.kind == "sent" and not _is_prompt(call):
        is_lost = call.fate in ("lost", "cut")
        yield _request_in_words(call) + _fate("message", call.fate), Exchange(sender, receiver, drawn, is_lost=is_lost)
    elif event.kind == "arrived" and call.fate == "late" and not 0 <= call.replied_at - event.at < PROMPT_S:
        yield f"{receiver} received {request}.", None
    elif event.kind == "replied" and reply is not None:
        start = _request_in_words(call) if _is_prompt(call) else f"{receiver} answered {request}."
        words = reply_in_words(receiver, call.request, reply) if is_raft else show(reply)
        exchange = Exchange(sender, receiver, drawn if _is_prompt(call) else None, reply, is_held=bool(call.reply_fate))
        yield f"{start}\n{words}{_fate('reply', call.reply_fate)}", exchange
    elif event.kind == "returned" and call.reply_fate == "late":
        yield f"{receiver}'s reply to {request} arrived.", Exchange(sender, receiver, None, reply)


def _request_in_words(call: Call) -> str:
    if call.sender == CLIENT:
        return f"A client asked {call.receiver}: {show(call.request)}"
    if not is_well_formed(call):
        return f"{call.sender} sent {call.receiver} {show(call.request)}."
    if call.origin == "check":
        question = (
            "for its vote, claiming to have a long log"
            if is_vote(call.request)
            else f"whether it had entry {call.request['start']}"
        )
        return (
            f"The checker posed as {call.sender} in term {call.request['term']} and asked {call.receiver} {question}."
        )
    words = request_in_words(call.receiver, call.request)
    return f"The network duplicated an old message: {words}" if call.origin == "network" else words


def _fate(thing: str, fate: str) -> str:
    return fate and f" The {thing} was {'delayed in the network' if fate == 'late' else 'lost'}."
