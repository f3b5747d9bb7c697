"""The programs of the previous release that this one breaks on purpose. Empty the list after each release."""

from __future__ import annotations

from typing import NamedTuple


class Break(NamedTuple):
    """The changelog must show the code `before` and `after` the upgrade step, in one entry. If the previous manual has
    examples that the break affects, `edits` apply the step to them: each pair is a text and its replacement."""

    before: str
    after: str
    edits: tuple[tuple[str, str], ...] = ()


BREAKS = [
    Break("watch.close()", "await watch.close()"),
    Break("from ddb.client.client import Client", "from ddb import Client"),
    Break("ddb.aio.TIMEOUT_S", "ddb.client.TIMEOUT_S"),
    Break('ddb.Lock(db, "a", 1, 30)', 'db.lock("a", 30)'),
    Break("--allow ddb/queue/mail/item/:rw", "--allow ddb/queue/mail/:rw"),
    Break("ddb status -o table", "ddb status -o csv"),
    Break("ddb node --data-dir copy", "ddb node --data-dir copy --accept-outdated"),
    Break("ddb restore", "ddb invite --cluster-of ID"),
    Break("ddb mirror TARGET --force", "ddb mirror TARGET --force --restart"),
    Break("ddb import old.jsonl", "ddb import old.jsonl --accept-inconsistent"),
    Break("ddb import FILE", "ddb import FILE --resume"),
    Break("ddb restore DIR/state.db", "ddb restore FILE"),
    Break("ddb sim --faults mute", "ddb sim --faults one-way"),
]
