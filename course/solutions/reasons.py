"""Why each sample solution is written the way it is, in one or two sentences that give away no later task."""

TASKS: dict[tuple[str, str], str] = {
    ("voting", "enter_term"): (
        "Every request and reply passes through this one method, so no handler can forget to step down. The vote is "
        "cleared only when the term rises, because it belongs to one term."
    ),
    ("voting", "give_vote"): (
        "After `enter_term`, the request is either from the current term or stale, so one comparison is enough. Only a "
        "granted vote resets the timer, so a candidate that can't win doesn't keep others from running."
    ),
    ("voting", "hold_election"): (
        "The request is built under the lock, so all its fields describe the same moment. Each node is asked in its "
        "own thread, so a silent one can't hold up the election."
    ),
    ("voting", "ask_for_vote"): (
        "The term is compared after the call, because it can change while the lock is released. The votes are a set, "
        "so none counts twice, and the test of `self.leader` keeps a third vote from calling `lead` again."
    ),
    ("voting", "lead"): (
        "There is no separate field for the role: a node leads exactly when `self.leader` is its own name. So when "
        "`enter_term` forgets the leader, the node has also stepped down."
    ),
    ("appending", "append"): (
        "The log changes only from the first entry that is missing or conflicts. A late or repeated request therefore "
        "can't remove entries that this node has already acknowledged."
    ),
    ("appending", "lead"): (
        "A wrong `next` only costs a retry, so it can be optimistic, but `match` must never claim too much. Both are "
        "rebuilt, because the followers' logs may have changed since this node last led."
    ),
    ("appending", "replicate"): (
        "The new `match` comes from the request that was sent, because either log may hold entries that the request "
        "didn't cover. Heartbeats, new entries and repairs are all the same message, so one loop handles them."
    ),
    ("appending", "lead_write"): (
        "This method only stores the entry and leaves the sending to the replication threads, so a slow follower can't "
        "block it. Checking the role and storing under one lock keeps a deposed leader from adding entries."
    ),
    ("appending", "give_vote"): (
        "Python compares tuples from left to right, which is exactly the rule: last term first, then length. Length "
        "alone would favor an old leader that piled up entries while it was cut off."
    ),
    ("committing", "apply_committed"): (
        "There is one reply per applied entry, so the length of the list tells where to continue. That makes the "
        "method safe to call at any time: it never skips or repeats an entry."
    ),
    ("committing", "append"): (
        "`min` limits the commit to entries that this request has proved to match, and `max` keeps a late request from "
        "undoing a commit. The `stop` is an extra safeguard that only fires if a node has lost its data."
    ),
    ("committing", "commit"): (
        "A majority has at least the median of the sorted lengths, so there is no need to count copies of each entry. "
        "The term matters because an older entry can still be overwritten even if a majority has it (Figure 8)."
    ),
    ("committing", "replicate"): (
        "A majority can only grow when some `match` does, so this is the one place that needs to call `commit`. It "
        "comes after the term check, so an old reply can't commit anything."
    ),
    ("committing", "lead_write"): (
        "A leader fills each index only once, so the index and the term together identify this write. Any other "
        "outcome is a `timeout`, because another node may still have the entry and commit it."
    ),
    ("committing", "lead"): (
        "A leader may only count copies of entries from its own term, so it creates one immediately. It sets `next` "
        "first, so that the very first `append` carries the noop."
    ),
    ("saving", "save"): (
        "`flush` only hands the bytes to the operating system, and `fsync` puts them on the disk. After an error the "
        "node can't know what the disk holds, so stopping is the only safe answer."
    ),
    ("saving", "vote_for"): (
        "The term and the vote share one record, so a crash can't keep one and lose the other. Every new term clears "
        "the vote through this method, so the term needs no record of its own."
    ),
    ("saving", "load"): (
        "Each record is synced before the next is written, so only the last line can be torn, and nobody has heard "
        "about it. Damage anywhere else may have erased a promise, so the node refuses to start."
    ),
    ("saving", "store"): (
        "The record describes the change instead of the whole log, so the file only ever grows at its end. Replacing "
        "entries is then as safe as adding them: a crash can't damage earlier records."
    ),
    ("sessions", "apply_once"): (
        "Every node applies the same entries in the same order, so all of them agree on what is a duplicate, whoever "
        "leads. The entry's index serves as the client ID because it is unique and the same everywhere."
    ),
    ("sessions", "apply_committed"): (
        "Duplicates are caught when they are applied, because both copies may be in the log before either is "
        "committed. Replaying the log after a restart rebuilds the sessions, too."
    ),
    ("sessions", "write"): (
        "A bad request has to be stopped before it enters the log, where it would crash every node. The check uses "
        "`type` because `isinstance` would accept `True` as an integer."
    ),
    ("snapshots", "length"): (
        "Every number still counts from the very first entry, so the messages and the file keep their meaning. The "
        "base is subtracted only where the list is indexed, and an `assert` catches an index that would count from the "
        "end."
    ),
    ("snapshots", "take_snapshot"): (
        "The snapshot ends at the last committed entry, because later ones can still be replaced and can't be taken "
        "back out of it. The data is copied, so that later writes don't change the snapshot."
    ),
    ("snapshots", "answer"): (
        "A snapshot changes how a node stores its state, but not the state itself. So it needs no agreement, and each "
        "node handles the request on its own."
    ),
    ("snapshots", "has"): (
        "Entries in the snapshot can't be compared any more, but they are committed, so the leader must have the same "
        "ones. Both tests in `append` ask this same question, so one helper keeps the base out of them."
    ),
    ("snapshots", "apply_committed"): (
        "A reply is kept only while a client waits for it, so memory no longer grows with the log. The key includes "
        "the term, so a client never gets the reply of an entry that replaced its own."
    ),
    ("snapshots", "propose"): (
        "The reply starts out as `timeout` and changes only if this very entry is applied. So the waiting thread never "
        "has to look at the log, where the entry may be gone by then."
    ),
    ("snapshots", "rewrite_file"): (
        "The new file is complete and synced before the rename, which is atomic, so a crash leaves one whole file or "
        "the other. It repeats the term and the vote, because their old records disappear with the old file."
    ),
    ("snapshots", "load"): (
        "The snapshot is the file's first record, so the base is known before any entries are replayed. Reads wait for "
        "an entry from the current term, because until then the node may have applied nothing but an old snapshot."
    ),
    ("snapshots", "replicate"): (
        "`message_from` also returns where its message ends, so one piece of code handles the replies to both kinds. "
        "That number is fixed before sending, because the base can move while the request is in flight."
    ),
    ("snapshots", "install"): (
        "A snapshot that ends within the committed entries is ignored, so a late message can't roll the data back. "
        "Matching entries after it are kept, because the leader may have counted them toward a commit."
    ),
    ("members", "members_at"): (
        "The members are computed from the log instead of being tracked beside it, so the two can't disagree. "
        "Searching backward finds the latest change first."
    ),
    ("members", "find_members"): (
        "The result is cached because it's needed far more often than it changes. Its index is kept too, since that "
        "tells whether the change is committed."
    ),
    ("members", "store"): (
        "Every change to the log passes through here. Recomputing the members covers both a new `configure` and an "
        "overwritten one, so there is no code to undo a change."
    ),
    ("members", "restore"): (
        "This is the only other method that replaces the log while the node runs. A snapshot from the leader may cover "
        "changes that this node never saw as entries."
    ),
    ("members", "apply"): (
        "A node can't always tell that an entry is committed, so a change takes effect when it's stored. Applying it "
        "only has to produce the client's reply."
    ),
    ("members", "take_snapshot"): (
        "`self.members` may come from an uncommitted entry after the base. If that entry is overwritten, the node "
        "falls back on the snapshot's list, so that list must be a committed one."
    ),
    ("members", "status"): (
        "This reports the list that the node counts with, even if it isn't committed yet. Comparing it across nodes "
        "shows how far a change has spread."
    ),
    ("members", "ask_for_vote"): (
        "Intersecting the votes with the members drops every outsider's vote, even this node's own. `others` and "
        "`majority` are computed on each call, so they can't go stale when the members change."
    ),
    ("members", "commit"): (
        "The list has one length per member, so a non-member can't count, even if it's the leader. Counting a majority "
        "from the long end works for even sizes too, where the upper median would be one node short."
    ),
    ("members", "is_outside"): (
        "A node isn't out until its removal is committed, because until then it may be the only one that has the "
        "entry. So a leader first commits its own removal, and only then steps down."
    ),
    ("members", "hold_election"): (
        "The check comes before the term is raised. A node that is outside therefore keeps its term, and can't disturb "
        "the cluster while it waits to be added."
    ),
    ("members", "give_vote"): (
        "Being unknown isn't enough to be ignored, because a new member may be unknown to a node that lags; such a "
        "candidate has a better log. The back-off keeps a removed node's term from running away, so it can be added "
        "again."
    ),
    ("members", "stay_registered"): (
        "The threads follow the registry instead of the configuration, so no change of members has to start or stop "
        "one. A thread with nothing to send just waits."
    ),
    ("members", "replicate"): (
        "`self.next` alone decides who gets entries, so the leader can send to a node without counting it. Waking the "
        "threads lets other code wait for a follower's progress."
    ),
    ("members", "catch_up"): (
        "A member with an empty log would raise the majority without helping to reach it, so it gets the log first. "
        "The target length is fixed at the start, so new writes can't keep it out of reach."
    ),
    ("members", "lead_write"): (
        "`catch_up` releases the lock while it waits, so the node may have been deposed by the time it returns. That's "
        "why the leadership check comes second."
    ),
    ("members", "change_members"): (
        "If two configurations differ by one node, their majorities always overlap. The two `busy` checks make sure "
        "that no other change, from this leader or an earlier one, can still compete with this one."
    ),
    ("members", "ask"): (
        "Raft counts nodes by name, but requests travel to addresses, which get reused. Every request to a peer passes "
        "through here, so one line labels them all."
    ),
    ("members", "answer"): (
        "The check comes before everything else, so a request for another node can't change any state here. Otherwise "
        "a new node could vote or acknowledge entries in a dead node's name."
    ),
    ("members", "join"): (
        "Adding a member twice changes nothing, so the node can simply retry until it gets an answer. The marker file "
        "is what tells a new node from one that was removed on purpose."
    ),
    ("members", "start"): (
        "`join` runs in a thread because the node must already be answering requests: the leader sends it the log "
        "before adding it."
    ),
}
"""By stage and method, as in course/checker/tasks.py."""

LESSONS: dict[str, str] = {
    "increment": (
        "The read and the write share one `with` block, because the race lies between them. The lock is created once, "
        "outside the function, since two threads with separate locks wouldn't exclude each other."
    ),
    "deadlock": (
        "No thread holds one lock while it waits for another, so two threads can never wait for each other. Each "
        "balance still changes only under its own lock."
    ),
    "wakeup": (
        "A notification is lost if nobody is waiting yet, but the state that it announces remains. `wait_for` tests "
        "that state before it sleeps, so the order of the threads no longer matters."
    ),
    "1.0-build": (
        "Deleting a missing key isn't an error, so a client can safely retry. The check and the removal happen under "
        "the same lock, so only one of two competing clients gets a 1."
    ),
    "1.0-bug": (
        "`null` is a value that a client can store, and `get` returns `None` for it just as for a missing key. Only "
        "`in` tells the two apart."
    ),
    "2.0-build": (
        "The node asks the registry each time, so it has no copy that could go stale. It doesn't hold the lock during "
        "the call, so a slow registry can't block other clients."
    ),
    "2.0-bug": (
        "A node that restarts may come back at a new address, so the latest registration has to win. `setdefault` kept "
        "the first one forever."
    ),
    "2.1-build": (
        "The leader first steps down and resets its own timer, so it neither sends new heartbeats nor starts an "
        "election. It tells the heir only after its heartbeats in flight have arrived, because a late one would undo "
        "the transfer."
    ),
    "2.1-bug": (
        "One live node with a higher name is enough reason to stand back. `all` is also true for an empty list, so the "
        "highest node always stood back and never took the lead."
    ),
    "2.2-build": (
        "Every put is validated before the first is applied, so there is never anything to undo. The batch travels as "
        "one write, so no node can receive half of it."
    ),
    "2.2-bug": (
        "The followers are independent of each other. Giving up at the first silent one kept the write from the "
        "healthy followers after it."
    ),
    "3.0-build": (
        "The comparison is in `apply`, where the order of writes is final, so every node picks the same winner. The "
        "validation is in `write`, because a malformed entry in the log would crash every node."
    ),
    "3.0-bug": (
        "In this version a follower that restarts loses its log, so its length can go down. The leader has to believe "
        "the latest reply, or it never resends the lost entries."
    ),
    "reading": (
        "A read in the log commits only if a majority still follows this leader, and it's applied after every earlier "
        "write. That reuses code you already trust, at the price of one log entry per read."
    ),
    "3.1-bug": (
        "A long log may be full of uncommitted entries from an old leader. The last term has to come first, so that "
        "such a log can't beat one with newer, committed entries."
    ),
    "3.2-build": (
        "The checksum covers exactly the bytes on disk, including the newline, so it detects torn lines as well as "
        "changed ones. A mismatch takes the same path as invalid JSON, so `load` needs no new case."
    ),
    "3.2-bug": (
        "A vote that is only in memory is forgotten in a crash, and the node can then vote again in the same term. "
        "`vote_for` saves it before the reply is sent."
    ),
    "3.3-build": (
        "Sessions are replicated state, so closing one goes through the log and happens at the same index everywhere. "
        "Closing it twice is harmless, so the request needs no `seq`."
    ),
    "3.3-bug": (
        "An error is a result like any other. If the session forgets it, a retry runs the command again and may "
        "succeed, so one request gets two different answers."
    ),
    "3.4-build": (
        "The limit grows with the last snapshot, so a large database isn't rewritten after every few writes. The fixed "
        "minimum does the same for a tiny one."
    ),
    "3.4-bug": (
        "Without the copy, the data and the snapshot are one dictionary, so later writes leak into the snapshot. A "
        "follower that installs it then applies those writes a second time."
    ),
    "3.5-build": (
        "Votes and copies were counted only when a reply arrived, and a lone member gets no replies. Counting right "
        "after its own vote and its own write is enough, because it's a majority by itself."
    ),
    "3.5-bug": (
        "With four members, the upper median is a length that only two of them have, and two is not a majority. "
        "Counting `majority()` places from the long end works for any size."
    ),
    "speed": (
        "Backing up by a whole term takes one round trip per term instead of one per entry. The leader syncs outside "
        "the lock so that many writes share an fsync, and it counts only its synced entries, so a commit still means a "
        "majority of disks."
    ),
}
"""By the name of a lesson that has no tasks."""
