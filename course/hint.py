"""Get a hint for a stage: voting, appending, committing, saving, reading, sessions, snapshots, members or speed.

    python3 -m course.hint voting      the first hint, which is only a nudge
    python3 -m course.hint voting 2    the next one

Each hint reveals a little more. The last one shows a solution, except in a handout. A planned failure has hints of its
own, and the checker prints their command.
"""

import sys
import textwrap

from course.discoveries import DISCOVERIES
from course.interpreter import python, with_python
from course.skeleton import PROGRAM, STAGES, methods

HAS_SOLUTIONS = PROGRAM.exists()  # a handout has none

# Spoilers ahead: these are all the hints.
HINTS = {
    "voting": [
        """
        For each message your node receives, ask three questions. What if its term is higher than mine? What if it's the
        same? What if it's lower? Remember that replies are messages too.
        """,
        """
        Call `enter_term` first, with the term of every request and every reply. After that, the message is either from
        your current term or stale.

        If your node stops answering, it has probably deadlocked. Acquire `self.lock` in `give_vote`, `hold_election`
        and `ask_for_vote`, but not in `enter_term` or `lead`, whose callers already hold it. Never hold it during
        `self.ask`.

        In this stage, only two things reset the election timer: granting a vote and starting an election.
        """,
        """
        Common mistakes:

        - `enter_term` clears the vote even when the term hasn't changed, so the node votes twice.
        - `enter_term` doesn't clear `self.leader`, so a leader stays in charge for a term it never won.
        - A candidate doesn't record its vote for itself, and then votes for a rival too.
        - `self.votes` still holds votes from the previous election.
        - A late vote from an earlier term gets counted. Being a candidate isn't enough: check the request's term.
        - `give_vote` records a vote that it denied, or denies a repeat request from the candidate it voted for.
        - `give_vote` resets the timer when it denies a vote, or doesn't when it grants one.
        - `hold_election` doesn't reset the timer, so the next election starts before the votes arrive.
        - `hold_election` asks the nodes one at a time, so a silent node holds up the rest.
        """,
        """
        enter_term     if the term is higher: adopt it, forget the leader, and reset the vote to None
        give_vote      with the lock: enter the request's term
                       grant if the terms are now equal and your vote is None or this candidate
                       if granted: record the vote and reset the timer
        hold_election  with the lock: enter the next term, vote for yourself, count only that vote,
                       pick a new random timeout, reset the timer, and build the request
                       then, for each other node: start a thread that runs `ask_for_vote`
        ask_for_vote   send the request; give up if there is no reply or it isn't ok
                       with the lock: enter the reply's term
                       if granted, and you're still in the request's term: count the vote
                       if you now have a majority and there is no leader yet: call `lead`
        lead           record yourself as the leader
        """,
    ],
    "appending": [
        """
        Draw two logs as rows of terms, such as 1 1 2 2 and 1 1 3. Play the leader and the follower on paper until the
        rows match. Then deliver the first accepted message a second time. Does the follower lose anything?
        """,
        """
        `start` is the number of entries that come before the ones in the message. `self.term_before(start)` returns the
        term of the last of them. It crashes if the log is shorter than `start`, so check the length first.

        A rejection can mean two things. If it carries a higher term, the leader must step down. If it carries the same
        term, the consistency check failed: the logs differ somewhere in the first `start` entries.

        Every message from the current leader resets the election timer, even if the logs differ. A stale message never
        does. Neither does a vote request that you deny, even if it has a newer term.
        """,
        """
        Common mistakes:

        - `append` records the leader or resets the timer before checking for a stale term.
        - `append` resets the timer only if the logs match, so a lagging follower starts an election.
        - `enter_term` resets the timer, so a candidate that can't win keeps everyone else from running.
        - `append` always truncates the log at `start`, so a late message removes acknowledged entries.
        - `append` never truncates the log, so an old leader's entries survive.
        - `replicate` sets `self.match` to the length of its own log, which may have grown since the request, or to the
          reply's `length`, which may include an old leader's entries.
        - `replicate` returns when the node isn't the leader. Nothing restarts its thread.
        - `replicate` holds the lock during `self.ask`, or retries without sleeping.
        - `give_vote` compares lengths before terms.
        """,
        """
        append      with the lock: enter the request's term; reject the request if its term is stale
                    record the leader and reset the timer
                    reject if the log is shorter than `start`, or the term of entry `start` isn't `term_before`
                    find the first entry that is missing from your log or has a different term
                    if there is one: replace your log from there with the leader's entries
        lead        for each other node: next = the length of the log, and match = 0
        replicate   loop forever:
                      with the lock: wait up to HEARTBEAT_S for new entries; start over unless you're the leader
                      still with the lock: build the request, with start = next
                      send it; if there is no reply or it isn't ok, sleep for HEARTBEAT_S and start over
                      with the lock: enter the reply's term; start over if you've left the request's term
                      if accepted: next = match = start + the number of entries sent
                      if rejected: next = the smaller of start - 1 and the follower's length
        lead_write  with the lock: fail unless you're the leader; append the entry; wake the threads
        give_vote   grant only if the candidate's (last term, length) >= your own
        """,
    ],
    "committing": [
        """
        An entry is committed when no future leader can replace it (Leader Completeness). At each line that raises
        `self.committed`, ask yourself: if this node died now, who could win the next election, and what would the
        winner have at this index?
        """,
        """
        The leader knows one log length per node: its own, plus the values in `self.match`. Sort them and take the
        median. A majority has that many entries. Then check the term of the last of those entries.

        A follower knows less. A message proves only that the logs match up to the last entry in that message. Anything
        after that may be left over from an old leader.
        """,
        """
        Common mistakes:

        - `commit` counts replicas of an entry from an earlier term. That's Figure 8 of the paper.
        - `lead` doesn't append a noop, so entries from earlier terms have to wait for the next write.
        - `replicate` trusts a reply because the node is "still the leader". It may have been re-elected since.
        - `lead` keeps the old `self.match`, or `ask_for_vote` calls it again when the third vote arrives.
        - `replicate` sets `self.match` to the length of a log instead of `start` plus the number of entries sent.
        - `append` returns early on a heartbeat and misses the leader's `committed`.
        - `append` commits to the end of its own log, or commits even though the logs don't match.
        - `append` lowers `self.committed` when a late message arrives.
        - `apply_committed` skips the noop, so `self.replies` no longer lines up with the log.
        - `apply_committed` doesn't wake the threads, so every write waits for the full timeout.
        - `lead_write` returns the reply at its index even though another leader overwrote the entry. The two commands
          may be identical, so compare terms.
        """,
        """
        apply_committed  while there are fewer replies than committed entries:
                           apply the next entry's command and keep the reply
                         wake the threads
        append           if the logs match: take the smaller of the leader's committed and start + number of entries
                         if that exceeds your committed: update committed and apply
        commit           length = the median of all the nodes' lengths
                         if it exceeds committed and that entry is from your term: update committed and apply
        replicate        call `commit` after setting match
        lead_write       remember the entry and the new length of the log
                         wait up to WRITE_TIMEOUT_S until there are that many replies
                         if there are, and the entry at that index still has the same term: return its reply
                         otherwise: fail with `timeout`
        lead             after setting next: store a noop with your term; wake the threads
        """,
    ],
    "saving": [
        """
        Pick any line of your program and imagine the power failing there. What has this node told the others so far?
        Will it remember all of that after it restarts?
        """,
        """
        Data passes through three places: Python's buffer, the operating system's cache, and the disk. `flush` moves it
        to the cache, and `os.fsync` moves it to the disk. Only data on the disk survives a power failure.

        Search your program for every change to `self.term`, `self.vote` and `self.log`. Except in `load`, each change
        must reach `save`, through `vote_for` or `store`, before you release the lock.
        """,
        """
        Common mistakes:

        - `enter_term` saves nothing, or calls `vote_for` before setting the new term.
        - `load` reads nothing because it doesn't rewind the file.
        - `load` adds each record's entries at the end of the log instead of at the record's `start`.
        - `load` calls `store` or `vote_for`, which write the records again.
        - `load` skips a torn last line but leaves it in the file, so the next record ends up on the same line.
        - `load` trusts a last line that is valid JSON but has no newline.
        - `load` trusts a last line because it has a newline. A torn line may begin with zeros: a file system can extend
          a file before the data arrives.
        - `load` trusts lines written by a killed process without syncing them first.
        - An OSError in `save` kills only one thread, so the node keeps running with unsaved state.
        """,
        """
        save      write the record as JSON plus a newline, flush, and fsync; on an OSError, call `stop`
        vote_for  set the vote, and save it along with the term
        load      fsync the file, rewind it, and read all the lines
                  a line is broken if it has no newline or isn't valid JSON
                  a broken line before the last: exit with an error message
                  a broken last line: truncate the file just before it
                  a record with a vote: restore the term and the vote
                  any other record: keep the first `start` entries of the log, then add the record's entries
        store     change the log, and save start and entries
        """,
    ],
    "reading": [
        """
        A partitioned leader still thinks it's in charge, and it keeps answering reads. What stops it from acknowledging
        writes?
        """,
        """
        A node can answer a read only if it has every write that was acknowledged before the read began, and it can't be
        sure of that without asking the others. You've already built something that contacts a majority and then waits
        until all earlier entries have been applied.
        """,
        """
        Send each `get` down the same path as a write. You'll need one change in `answer` and one in `apply`. There are
        two traps. `apply` runs with the lock held, so it can't call `read`, which acquires the lock. And `apply` treats
        any unknown command as an `incr`.
        """,
        # Not in the handout:
        """
        Remove the two lines that handle `get` from `answer`, so that the request goes to `write`. Remove `read` as
        well. In `apply`, add this after the line that sets `key`:

            if command["op"] == "get":
                return {"ok": True, "found": key in self.data, "key": key, "value": self.data.get(key)}
        """,
        # End.
    ],
    "sessions": [
        """
        Suppose the reply to a write is lost and the leader dies. The client retries with the next leader. How can that
        node tell that the write was already applied, and what the reply was?
        """,
        """
        Every node must agree on whether an entry is a duplicate. The decision can therefore depend only on earlier
        entries, never on a clock, on randomness, or on who the leader is. Decide when you apply the entry.
        """,
        """
        Common mistakes:

        - `session_open` is missing from `self.fields`, or it reaches `apply`, which expects a key.
        - Only `lead_write` checks for duplicates. Both copies can be in the log before the first is applied.
        - The session counts writes instead of storing the client's `seq`. A client may skip numbers.
        - Error replies aren't saved, so the same write can fail the first time and succeed the second.
        - An old `seq` gets the latest reply, which belongs to a different request.
        - `write` lets a request with a `client` but no `seq` into the log.
        """,
        """
        write            if there is a client: fail unless client and seq are integers and seq is positive
        apply_once       session_open: the client ID is this entry's index; save (0, no reply) for it
                         no client: apply
                         an unknown client, or a seq below the latest: fail with `session_expired`
                         a seq above the latest: apply, and save (seq, reply)
                         return the saved reply
        apply_committed  call `apply_once`
        """,
    ],
    "snapshots": [
        """
        Search your program for `self.log` and `self.replies`. At each use, ask: does this number count from the very
        first entry, or from the start of the list? And what if the entry has been compacted?
        """,
        """
        Entry n is `self.log[n - self.base - 1]`. Put `assert index >= self.base` in `term_before` and before each slice
        of the log. A bad index will then give you a traceback instead of silently picking the wrong entry.

        Before you change `self.base`, get everything you need from the old log: the term at the new base, and the
        entries after it.
        """,
        """
        Common mistakes:

        - There is a leftover `len(self.log)`, often in `give_vote`, `has_news_for` or the reply to `append`.
        - The snapshot uses the node's current term as `base_term`, or the length of the log as `base`.
        - `self.data` and the snapshot share a dictionary, or the leader sends its current data with an old base.
        - `append` rejects a message that starts before the base, or compares the wrong entries.
        - A waiting write looks for its entry in the log after it has been compacted.
        - `install` always discards the log, always keeps its tail, or accepts a snapshot older than the node's data.
        - `restore` doesn't set `self.applied`, so the node applies the wrong entries after a restart or `install`.
        - The new file is missing the vote or the entries after the snapshot.
        - `rewrite_file` renames before the fsync, doesn't sync the directory, or keeps writing to the old file.
        - After an `install`, the leader sets `match` to the length of its own log.
        """,
        """
        take_snapshot    build it with base = committed; restore it with the later entries
        restore          copy data and sessions; base = committed = its base; keep snapshot and entries
        has              true up to the base; false beyond the length; otherwise compare that entry's term
        apply_committed  while applied < committed: apply the next entry and increment applied
                           if its (index, term) is in the replies: put the reply there
                         if the last applied entry is from your term: allow reads from now on
                         if applied - base is at least 1000: take a snapshot
                         wake the threads
        propose          store; put `timeout` under (index, term); wake; wait until that index is applied; pop it
        rewrite_file     open a new file; save the snapshot, vote and entries; rename; sync the directory
                         call it at the end of `take_snapshot`
        load             a record with a snapshot: restore it with no entries; `restore` now sets applied too
        replicate        if next < base: send `install`, which ends at the base; otherwise as before
                         if accepted: next = match = the end of what you sent
        install          with the lock: enter the term, or reject a stale one; record the leader; reset the timer
                         if its base > committed:
                           keep the entries after its base if you have (base, base_term); otherwise keep none
                           restore, and rewrite the file
        """,
    ],
    "members": [
        """
        Search your program for `NAMES` and `self.others`. At each use, ask: what if there are four members? What if
        this node isn't one of them? And what if the list changed while this thread was waiting?
        """,
        """
        Never edit `self.members` directly. Recompute it whenever the log or the snapshot changes. Then you won't need
        special cases for an overwritten entry, a restart, or a snapshot from the leader.

        Don't mix up the three lists of nodes. The registry lists the running nodes, and `self.next` lists the nodes the
        leader replicates to. Only the nodes in `self.members` count toward a majority.

        The rule that ignores a removed candidate and makes it back off is our own simplification. In diss. §4.2.3, a
        node that has heard from a leader within the minimum election timeout ignores every vote request, and doesn't
        update its term. The checker accepts both designs.
        """,
        """
        Common mistakes:

        - The configuration changes only when its entry is applied, or doesn't revert when the entry is overwritten.
        - A snapshot stores `self.members` instead of the members as of its base.
        - `commit` takes the upper median of four lengths, counts all of `self.match`, or always counts the leader.
        - A candidate counts its own vote even though it isn't a member.
        - `change_members` reads the members before `catch_up` has finished, or doesn't wait for the `noop`.
        - `change_members` modifies an earlier entry's list in place.
        - A leader steps down as soon as it stores its own removal, or never steps down at all.
        - `give_vote` denies every candidate it doesn't know, so a new member can never be elected.
        - `replicate` or `has_news_for` looks up a name that isn't in `self.next`.
        """,
        """
        members_at      search backward from entry `length`; return the members and index of the first `configure`
                        if there is none: return the snapshot's members (or NAMES) and 0
        is_outside      you aren't a member, and members_index <= committed
        commit          collect one length per member: your own, or its match
                        sort them, longest first, and take the one at len // 2; commit as before
                        if you're now outside: step down
        hold_election   with the lock: return if you're outside; list the other members
        ask_for_vote    count only members' votes; if a reply has a lower term, back off for ten seconds
        give_vote       enter the term only if the candidate is a member or is up to date, or you have no leader
        catch_up        set the new node's next and match; wait until its match reaches your current length
        lead_write      member_add on a leader: fail with `busy` unless the new node catches up
                        fail unless you're the leader; then change the members or propose the write
        change_members  `busy` if members_index > committed, or the last committed entry isn't from your term
                        build the new list; `bad_request` if it has fewer than 2 names; propose the `configure`
        join            paste it from step 4 of this stage in docs/course/finish.md
        """,
    ],
    "speed": [
        """
        Pick one measurement that is over budget, and work out on paper what it should be. Which messages and fsyncs are
        really necessary? Then read the failure report to see what your nodes did instead.
        """,
        """
        A round trip takes 10 ms, and so does an fsync. A time near 100 ms means that a thread slept until its next
        heartbeat. Hundreds of messages or fsyncs mean that you're doing something per entry instead of per batch.

        For group commit, imagine the power failing at each line. Is the log really on disk up to `self.synced`? An
        fsync covers only lines flushed before it began, and anything can change while you aren't holding the lock.
        """,
        """
        Common mistakes:

        - `replicate` expects `term_start` in every rejection, or sleeps after a rejection.
        - `term_start` searches for the leader's term instead of the follower's.
        - `append` calls `store` once per entry, on a heartbeat, or with `sync=False`.
        - `lead_write` doesn't wake the threads, or `start` doesn't launch `keep_syncing`.
        - `keep_syncing` holds the lock during its fsync, or reads the length of the log afterwards.
        - `keep_syncing` doesn't compare terms, or doesn't call `commit`.
        - `commit` still counts the leader's whole log.
        - `store` never lowers `self.synced`, or `save` skips the flush along with the fsync.
        """,
        """
        term_start    note the term of entry `length`
                      while length > committed and entry `length` has that term: decrement length
        append        if the log is long enough but the term differs: add term_start(start) to the rejection
        replicate     after a rejection: next = the smallest of start - 1, length, and term_start if present
        save          write and flush; fsync only if sync
        store         change the log and save; if sync: synced = the length of the log
        lead_write    store without sync
        commit        use synced as your own length
        keep_syncing  loop forever:
                        with the lock: wait until you're the leader and synced < log length; note term and length
                        without the lock: fsync; on an OSError, call `stop`
                        with the lock: if the term hasn't changed: synced = the noted length; call `commit`
        """,
    ],
}

VERSIONS = {"sessions": ("v3_2.py", "v3_3.py"), "snapshots": ("v3_3.py", "v3_4.py"), "members": ("v3_4.py", "v3_5.py")}
"""By stage of docs/course/finish.md: the programs before it and after it."""


def _code_of(file: str) -> dict[str, str]:
    return _methods_in(PROGRAM.with_name(file).read_text(encoding="utf-8"))


def _methods_in(program: str) -> dict[str, str]:
    lines = program.split("\n")
    return {name: "\n".join(lines[one.lineno - 1 : one.end_lineno]) for name, one in methods(program).items()}


def solution(stage: str) -> str:
    """The methods of a stage, as the real program has them."""
    if stage == "speed":
        from course.speedup import fast_program  # a handout lacks it

        before, after = _code_of(PROGRAM.name), _methods_in(fast_program())
        code = [method for name, method in after.items() if method != before.get(name)]
        return "\n\n".join([f"These methods are new or differ from those in course/{PROGRAM.name}:", *code])
    if stage in VERSIONS:
        before, after = map(_code_of, VERSIONS[stage])
        code = [method for name, method in after.items() if method != before.get(name)]
        return "\n\n".join([f"These are the methods that course/{VERSIONS[stage][1]} adds or changes:", *code])
    found = _code_of(PROGRAM.name)
    code = [found[name] for name in STAGES[stage]]
    return "\n\n".join([f"Here are the finished methods from course/{PROGRAM.name}, including later stages:", *code])


def hints(stage: str) -> list[str]:
    """All hints for a stage, from the nudge to the solution. No program has the stage `reading`."""
    if stage in DISCOVERIES:
        return [textwrap.fill(hint, 116) for hint in DISCOVERIES[stage].hints]
    written = [textwrap.dedent(hint).strip() for hint in HINTS[stage]]
    return [*written, solution(stage)] if stage != "reading" and HAS_SOLUTIONS else written


def main(arguments: list[str]) -> int:
    """Print the hint that the command line asks for. Returns the exit code."""
    if len(arguments) not in (1, 2) or arguments[0] not in (*HINTS, *DISCOVERIES):
        print(with_python(__doc__))
        return 2
    stage = arguments[0]
    known = {str(number): hint for number, hint in enumerate(hints(stage), 1)}
    asked = arguments[1] if len(arguments) == 2 else "1"
    if asked not in known:
        print(f"{stage if stage in DISCOVERIES else f'The {stage} stage'} has hints 1 to {len(known)}.")
        return 2
    print(f"Hint {asked} of {len(known)} for {stage}:\n\n{known[asked]}")
    following = int(asked) + 1
    if following <= len(known):
        is_solution = following == len(known) and (HAS_SOLUTIONS or stage in DISCOVERIES)
        words = "The last hint shows a solution" if is_solution else "The next hint"
        print(f"\n{words}: {python()} -m course.hint {stage} {following}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
