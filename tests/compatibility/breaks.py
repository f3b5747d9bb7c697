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
    Break("call(Board.move, (0, 0))", "call(Board.move, [0, 0])"),
    Break("async def changed", "def changed"),
    Break(
        "for attempt in db.transaction()",
        "db.transact(function)",
        (
            ("for attempt in db.transaction():\n...     with attempt as tx:", "def function(tx):"),
            ('tx.get("left") - 1)\n', 'tx.get("left") - 1)\n>>> db.transact(function)\n'),
            ('tx.get("city"), db.get("city")\n', 'return tx.get("city"), db.get("city")\n>>> db.transact(function)\n'),
        ),
    ),
    Break('tx["cart"].append(x)', 'tx["cart"] += [x]'),
    Break('tx["cart"].sort()', 'sorted(tx["cart"])'),
    Break('return tx.items("a/")', 'return list(tx.items("a/"))'),
    Break("ddb.Client(servers, 60)", "ddb.Client(servers, 60, unreachable_s=5)"),
    Break('db.put("state", "stopped")', 'other_db.put("state", "stopped")'),
    Break('task.put("total", n)', 'db.put("total", n)'),
    Break("lock.release()", "with contextlib.suppress(ddb.LockLost): lock.release()"),
    Break('db.lock("a")', 'db.lock("a", wait_s=3600)'),
    Break('db.keys("user/*")', 'db.keys("user/")'),
    Break('db.watch("flags/")', 'db.watch(prefix="flags/")'),
    Break('db.delete_prefix("")', 'db.delete_prefix("", all_keys=True)'),
    Break('ddb.Lock(db, "a", 1, 30)', 'db.lock("a", 30)'),
    Break("--allow ddb/queue/mail/item/:rw", "--allow ddb/queue/mail/:rw"),
    Break("ddb status -o table", "ddb status -o csv"),
    Break("ddb node --data-dir copy", "ddb node --data-dir copy --accept-outdated"),
    Break("ddb restore", "ddb invite --cluster-of ID"),
    Break("ddb mirror TARGET --force", "ddb mirror TARGET --force --restart"),
    Break("ddb import old.jsonl", "ddb import old.jsonl --accept-inconsistent"),
    Break("ddb import seed.jsonl", "jq -c 'del(.expires_at) | select(.key)' seed.jsonl | ddb import -"),
    Break("ddb export - --prefix online/", "ddb scan online/ --json"),
    Break("ddb export a/", "ddb export a.jsonl --prefix a/"),
    Break("ddb import FILE", "ddb import FILE --resume"),
    Break("ddb restore DIR/state.db", "ddb restore FILE"),
    Break("--allow :rw", "--all-keys rw"),
    Break("--allow a/:r --allow a/secret/:none", "--allow a/public/:r"),
    Break("ddb --credentials app.ddb history", "ddb --credentials admin.ddb history"),
    Break("ddb purge KEY --end-sessions", "ddb purge KEY"),
    Break("grep -- --join registry.log", "ddb invite --data-dir DIR"),
    Break("ddb --server 127.0.0.1:8060 scan", "ddb --server trial/ddb.sock scan"),
    Break("ddb node --join CODE", "ddb node --join CODE --insecure"),
    Break("ddb put motd @motd.txt", "ddb put motd --file motd.txt"),
    Break("ddb put KEY -", "ddb put KEY --file -"),
    Break("ddb put KEY @@ada", "ddb put KEY --value @ada"),
    Break("ddb lock a ./job --wait 5", "ddb lock a --wait 5 -- ./job"),
    Break("ddb queue promote mail", "ddb queue promote mail --all"),
    Break("cat > file", 'printf %s "${DDB_VALUE?}" > file'),
    Break("-- ./job", "-- sh -c 'cat > /dev/null; exec ./job'"),
    Break("--if-value @FILE", "--if-file FILE"),
    Break('ddb undo 12 --prefix ""', "ddb undo 12"),
    Break('ddb --credentials ""', "DDB_CREDENTIALS= ddb"),
    Break("--retain-bytes 1000000000", "--retain-bytes 1000000000 --versions-bytes 500000000"),
    Break("--prefix --yes", "--prefix=--yes"),
    Break("true | ddb put KEY --file -", "ddb put KEY ''"),
    Break("ddb scan PREFIX", "ddb export - --prefix PREFIX"),
    Break("ddb history KEY --json", "ddb history KEY --json --limit 100"),
    Break("ddb history flags/", "ddb history --prefix flags/"),
    Break("?start=&end=b", "?end=b"),
    Break("""int(etag.strip('"'))""", """int(etag.strip('"').split("@")[0])"""),
    Break(
        "?revision=7",
        "?rev=7",
        (
            ('{"op":"count","prefx":"user/"}', '{"op":"count"}'),
            (',"ignored":["prefx"],"hint":"Did you mean `prefix` instead of `prefx`?"', ""),
        ),
    ),
    Break("ddb txn @FILE", "ddb txn FILE"),
    Break("ddb put KEY VALUE", "ddb put KEY VALUE -t text"),
    Break("ddb import FILE", "ddb import FILE -t text"),
    Break('"ttl":"5m"', '"ttl":300'),
    Break("ddb scan -o csv", "ddb scan --json"),
    Break("key,value,type", "key,value,kind"),
    Break("ddb import app.ini", "ddb import app.ini --format toml"),
    Break(r"A='D:\\data'", r'A="D:\\\\data"'),
    Break("ddb put KEY 1.000000000000000001 -t json", "ddb put KEY 1.000000000000000001 -t text"),
    Break("ddb export FILE", "ddb export FILE && chmod 640 FILE"),
    Break("ddb sim --faults mute", "ddb sim --faults one-way"),
    Break("if db.get(key):", "if db.get(key) is not None:"),
    Break("if db.scan(prefix):", "if db.count(prefix):"),
    Break("db.scan(prefix)", "db.scan(prefix, limit=1000)"),
    Break("db.items(prefix)", "db.scan_all(prefix)"),
    Break("db.count(prefix, limit=1)", "db.count(prefix)"),
    Break("view.get(key)", "view.get(key) if key.startswith(prefix) else None"),
]
