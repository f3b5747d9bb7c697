"""Each task of course/checker/tasks.py in two or three sentences. The full rules are in write.md and finish.md."""

BRIEFS: dict[tuple[str, str], str] = {
    ("voting", "enter_term"): (
        "If the term is higher than the node's own, adopt it, forget the leader, and clear the vote with `vote_for`. "
        "Otherwise, do nothing. The caller already holds the lock."
    ),
    ("voting", "give_vote"): (
        "The goal is one leader per term. Start with the obvious version: with the lock held, call `enter_term`, and "
        "grant the vote unless the request's term is stale. If you grant it, record the vote and reset the timer."
    ),
    ("voting", "hold_election"): (
        "With the lock held, enter the next term, vote for yourself, and count only that vote. Reset the timer and "
        "pick a new random timeout. Then build the request, and start an `ask_for_vote` thread for each other node."
    ),
    ("voting", "ask_for_vote"): (
        "Send the request without the lock, and give up unless the reply is `ok`. With the lock, enter the reply's "
        "term, and count a granted vote if you're still in the request's term. Call `lead` once, when you reach a "
        "majority."
    ),
    ("voting", "lead"): "Record that this node is the leader. The caller already holds the lock.",
    ("appending", "append"): (
        "With the lock held, call `enter_term` and reject a stale request. Record the leader, reset the timer, and run "
        "the consistency check. If it passes, start with the obvious version: `store` the entries after `start`."
    ),
    ("appending", "lead"): (
        "Give `self.next` and `self.match` a fresh value for each follower. `next` starts at the length of your log, "
        "and `match` starts at 0."
    ),
    ("appending", "replicate"): (
        "Loop forever: wait for news or the next heartbeat and, if you lead, send an `append` without the lock. Enter "
        "the reply's term. If your term is unchanged, advance `next` and `match`, or lower `next` after a rejection."
    ),
    ("appending", "lead_write"): (
        "With the lock held, fail with `not_leader` unless you lead. Store the request as an entry of the current "
        "term, and wake the threads. For now, reply with a `timeout` error."
    ),
    ("appending", "give_vote"): (
        "The winner's log overwrites the others, so it must have every committed entry. Start with the obvious "
        "version: also deny the vote if the candidate's `length` is less than that of your log."
    ),
    ("committing", "apply_committed"): (
        "Apply each committed entry that hasn't been applied yet, in order. Add every reply to `self.replies`, then "
        "wake the waiting threads."
    ),
    ("committing", "append"): (
        "If the logs match, commit as far as the leader has, but not past the end of this request. Never lower "
        "`self.committed`. Then apply the committed entries."
    ),
    ("committing", "commit"): (
        "Commit entries once no later leader can replace them. Start with the obvious version: work out how many a "
        "majority has, counting your own log. If that's more than `self.committed`, commit and apply them."
    ),
    ("committing", "replicate"): (
        "A follower that accepts entries may complete a majority. Call `commit` whenever you set `match`."
    ),
    ("committing", "lead_write"): (
        "Wait up to `WRITE_TIMEOUT_S` for your entry's index to be applied. If the entry there still has the term that "
        "you gave it, return its reply. In every other case, fail with `timeout`."
    ),
    ("committing", "lead"): (
        "Entries from earlier terms shouldn't have to wait for the next write. Store a `noop` entry in the new term, "
        "then wake the threads."
    ),
    ("saving", "save"): (
        "The goal is that a record survives any crash. Start with the obvious version: write it to `self.file` as one "
        "line of JSON, in bytes, and flush the file. If a step raises an `OSError`, call `stop`."
    ),
    ("saving", "vote_for"): (
        "Also save a record with the term and the vote. Make sure that `enter_term` sets the new term before it calls "
        "this method."
    ),
    ("saving", "load"): (
        "Rewind the file, then replay both kinds of record in memory without saving them again. Cut off a "
        "torn last line. If an earlier line is corrupt, call `stop`."
    ),
    ("saving", "store"): (
        "Also save a record with `start` and the entries. Every change to the log must go through this method, except "
        "in `load`. Repeat your fix for power failures at the start of `load`."
    ),
    ("sessions", "apply_once"): (
        "In `__init__`, add `self.sessions`, and list `session_open` in `self.fields`. Write `apply_once`, which opens "
        "sessions and applies new commands. It repeats the saved reply to a retry, and rejects an unknown client or an "
        "old `seq`."
    ),
    ("sessions", "apply_committed"): "Call `apply_once` instead of `apply`. Every node then skips the same duplicates.",
    ("sessions", "write"): (
        "Validate any request that has a `client`. Fail with `bad_request` unless `client` and `seq` are integers and "
        "`seq` is at least 1."
    ),
    ("snapshots", "length"): (
        "Add `self.base` and an empty `self.snapshot`. Write `length`, which includes the base, use it for the log's "
        "length everywhere, and subtract the base when you index the log. At the base, `term_before` returns "
        "`base_term`."
    ),
    ("snapshots", "take_snapshot"): (
        "Build a snapshot of the committed state. Write `restore`, which puts it and the remaining entries in place, "
        "in memory only. Have `apply_committed` take a snapshot once the log holds 1,000 applied entries."
    ),
    ("snapshots", "answer"): (
        "List `snapshot` in `self.fields`. On that request, take a snapshot with the lock held, and reply with the new "
        "base. In `status`, add `base` to the `log` field."
    ),
    ("snapshots", "has"): (
        "Return whether this node has the leader's first `length` entries: yes up to the base, no beyond the log, and "
        "otherwise if the terms match. Use it in `append`, for the consistency check and to find the first entry to "
        "store."
    ),
    ("snapshots", "apply_committed"): (
        "Count applied entries in `self.applied`, and use that in place of `len(self.replies)`. Make `self.replies` "
        "a dictionary keyed by index and term. Keep a reply only if its key is already there."
    ),
    ("snapshots", "propose"): (
        "Store the entry, put a `timeout` error under its key in `self.replies`, and wake the threads. Wait up to "
        "`WRITE_TIMEOUT_S` for its index to be applied, then pop the key and return its value. Call this from "
        "`lead_write`."
    ),
    ("snapshots", "rewrite_file"): (
        "Paste the page's file plumbing. Save the snapshot, the vote and the log in a new file, rename it over the old "
        "one, and sync the directories; on an `OSError`, call `stop`. Call this at the end of `take_snapshot`."
    ),
    ("snapshots", "load"): (
        "Pass a snapshot record to `restore`, with no entries. Make `restore` set `self.applied` to the base. Also add "
        "`self.may_read`, so that `read` fails until the node has applied an entry from the current term."
    ),
    ("snapshots", "replicate"): (
        "If `next` is below the base, send an `install` instead of an `append`. If the follower accepts, set `next` "
        "and `match` to the base that you sent."
    ),
    ("snapshots", "install"): (
        "Add `install` to `self.fields` and `answer`, and treat the term, leader and timer as in `append`. If the "
        "snapshot goes beyond `self.committed`, restore it and rewrite the file. Keep later entries only if you have "
        "its last one."
    ),
    ("members", "members_at"): (
        "Return the members and the index of the last `configure` among the first `length` entries. If there is none, "
        "return the snapshot's members, or else `NAMES`, with the index 0."
    ),
    ("members", "find_members"): (
        "Search the whole log with `members_at`, and set `self.members` and `self.members_index`. Give both a first "
        "value in `__init__`. In `start`, call this method after `load`."
    ),
    ("members", "store"): (
        "Call `find_members` at the end. A change then takes effect as soon as it's stored, and is undone if it's "
        "overwritten."
    ),
    ("members", "restore"): "Call `find_members` at the end. A snapshot can change the members, too.",
    ("members", "apply"): (
        "For a `configure`, just reply with its members. The change already took effect when it was stored."
    ),
    ("members", "take_snapshot"): (
        "Add a `members` field to the snapshot. Use the members as of its base, because a later change could still be "
        "undone."
    ),
    ("members", "status"): "Report the current members. Put them in a `members` field next to `role` and `term`.",
    ("members", "ask_for_vote"): (
        "Count only members' votes, and require a majority of `self.members`. In `hold_election` and `lead`, use the "
        "other members instead of `self.others`. Paste the page's two lines for `self.patience_s` into `__init__`."
    ),
    ("members", "commit"): "Count only members, and count yourself only if you are one. A majority of four is three.",
    ("members", "is_outside"): (
        "Return whether this node is not a member and the latest `configure`, if any, is committed. A leader that is "
        "outside after `commit` must step down."
    ),
    ("members", "hold_election"): (
        "Return immediately if `is_outside` is true. A node whose removal isn't committed yet must still start "
        "elections."
    ),
    ("members", "give_vote"): (
        "If you know a leader, deny a non-member with an outdated log without entering its term. In `ask_for_vote`, "
        "back off for ten seconds if a reply's term is lower than the request's."
    ),
    ("members", "stay_registered"): (
        "Start a `replicate` thread for each other node the first time the registry lists it. Remove that code from "
        "`start`, and delete `self.others`."
    ),
    ("members", "replicate"): (
        "Here and in `has_news_for`, act like a follower toward any node that isn't in `self.next`. Wake the waiting "
        "threads whenever you set `match`."
    ),
    ("members", "catch_up"): (
        "Return true for a member or for this node. For any other, set up `next` and `match`, and wait up to "
        "`CALL_TIMEOUT_S` for it to reach the log's current length. Return whether it did."
    ),
    ("members", "lead_write"): (
        "List `member_add` and `member_remove` in `self.fields`. Before adding a node, a leader calls `catch_up`, and "
        "fails with `busy` if that fails. If you still lead, pass either request to `change_members`."
    ),
    ("members", "change_members"): (
        "Fail with `busy` until the latest `configure` and an entry from your term are committed. Build the new sorted "
        "list, and fail with `bad_request` if it has fewer than two names. Then `propose` the `configure`."
    ),
    ("members", "ask"): (
        "Paste the page's new end of the file, which allows names that aren't in `NAMES`. Then make `ask` name each "
        "request's recipient in a `to` field."
    ),
    ("members", "answer"): (
        "Reject a request whose `to` field names another node. That error has no term, so `ask_for_vote` must ignore "
        "replies that aren't `ok`."
    ),
    ("members", "join"): (
        "Paste `join` from the page. It keeps asking the other nodes to add this one, and creates a marker file when "
        "they have."
    ),
    ("members", "start"): "A new node has to ask to be added. If this node isn't in `NAMES`, run `join` in a thread.",
}
"""By stage and method. Each has at most 230 characters, so that it fits on a small screen."""
