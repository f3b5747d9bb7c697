"""`ddb undo`: put keys back as they were before some revisions. undo_plan.py decides what to do with each key.

The server knows nothing of undoing. This command reads the history, or else the versions (past_plan.py), and sends
ordinary transactions.

Invariants:
- Each write has the condition that its key is still as the history showed it.
- An undo that fits into one transaction is atomic. A larger one takes several steps, and first saves the old values in
  a file, because its own writes may push them out of the history.
- Each step is sent in a session, so it is applied exactly once, even if the leader fails.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import re
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final

from ddb import strict_json
from ddb.client.bare import Sender
from ddb.client.generated.client import Client
from ddb.errors import BadRequest, Compacted, DdbError, Forbidden, TooLarge
from ddb.protocol.commands import OPERATIONS_MAX, WHOLE_MAX
from ddb.protocol.queue_keys import QUEUES
from ddb.protocol.recipe_lines import ROOT
from ddb.tools.cli.advice import command_line, option
from ddb.tools.cli.arguments import Argument, command, utf8
from ddb.tools.cli.confirmation import YES, confirm
from ddb.tools.cli.console import (
    CONDITION_NOT_MET,
    ERROR,
    NOT_FOUND,
    OK,
    NotFound,
    UsageError,
    complain,
    one_key,
    one_line,
    say,
    say_json,
    show_rows,
    show_table,
)
from ddb.tools.cli.keys import past, past_plan
from ddb.tools.cli.keys.changes import history_pages
from ddb.tools.cli.keys.leased_keys import leased_among
from ddb.tools.cli.keys.queue_items import is_delayed, require_upgraded
from ddb.tools.cli.keys.undo_plan import (
    BACK,
    CHANGED,
    COMPLETED,
    EXPIRED,
    GAP,
    HELD,
    REMEMBERED,
    UNKNOWN,
    UNSURE,
    Change,
    Reversal,
    completions,
    plan,
    refuse_together,
)
from ddb.tools.cli.progress import Progress, weight
from ddb.util.plural import plural
from ddb.util.prefix import common_prefix, folder_of
lazy from ddb.state.kv import DELETED_BYTES_MAX, DELETED_ROWS_MAX

STEP_BYTES: Final = 8 << 20
LATE_S: Final = 1.0  # if a step takes longer, its keys that expire get their time again
FOLDERS_MAX: Final = 5
SHOWN_MAX: Final = 20  # a person sees this many keys; --dry-run and --json show all
SYNTAX: Final = "Specify a revision like 12, a range like 12-40, or a list like 12,15-17."
FROM_BACKUP: Final = "`ddb import BACKUP --prefix PREFIX --dry-run` shows what you could restore from a backup."
REFUSALS: Final = (CHANGED, *UNKNOWN)  # keys with these reasons stop the undo, unless the user skips them


def _revisions(text: str) -> list[range]:
    """Parse revisions like `12,15-17`. Use it as an Argument's `kind`."""
    found = []
    for part in text.split(","):
        ends = re.fullmatch(r"([0-9]{1,16})(?:-([0-9]{1,16}))?", part)
        first, last = (int(ends[1]), int(ends[2] or ends[1])) if ends else (0, 0)
        if not 1 <= first <= last <= WHOLE_MAX:
            raise UsageError(f"Invalid revision {text!r}. {SYNTAX}")
        found.append(range(first, last + 1))
    return found


def written_as_list(revisions: Iterable[int]) -> str:
    """Write ascending `revisions` as `_revisions` reads them."""
    runs: list[list[int]] = []
    for rev in revisions:
        if runs and runs[-1][-1] == rev - 1:
            runs[-1][1:] = [rev]
        else:
            runs.append([rev])
    return ",".join("-".join(map(str, run)) for run in runs)


@command(
    Argument("REVISIONS", "a revision (12), inclusive range (12-40) or list (12,15-17)", _revisions),
    Argument("--prefix PREFIX", "only keys with this prefix", utf8, ""),
    Argument("--skip-changed", "skip keys that were modified later"),
    Argument("--skip-unknown", "skip keys whose earlier state can't be proved"),
    Argument("--dry-run", "list all changes without applying them"),
    YES,
    examples=("ddb undo 12", "ddb undo 12-40 --prefix config/ --dry-run", "ddb undo 12,15 --yes"),
    timeout_s=30.0,
    exit_codes="3 if there is nothing to undo, 4 if keys were modified later or are unknown",
    too_many=SYNTAX,
)
def undo(client: Client, args: argparse.Namespace) -> int:
    """Revert the changes made in the specified revisions.

    Find the revisions with `ddb history`. ddb previews the undo and asks for confirmation. If a key has been modified
    since, nothing is changed. An undo can itself be undone.

    Revisions that have left the history need --prefix, and are undone from the keys' versions.

    Locks and leased keys are skipped, and for queues and other recipes, only deletions are reverted. See docs/undo.md
    for the rules and size limits.
    """
    try:
        reversals = _read_plan(client, args.revisions, args.prefix)
    except Compacted:
        reversals = _plan_from_versions(client, args)
    if not reversals:
        which = f"Revision {args.revisions[0][0]}" if sum(map(len, args.revisions)) == 1 else "These revisions"
        keys = f"key that begins with {args.prefix!r}" if args.prefix else "key"
        raise NotFound(f"{which} changed no {keys}. `ddb history --reverse` shows the latest changes.")
    return carry_out(client, reversals, args)


def _ends(revisions: Sequence[range]) -> tuple[int, int]:
    return min(some[0] for some in revisions), max(some[-1] for some in revisions)


def _plan_from_versions(client: Client, args: argparse.Namespace) -> list[Reversal]:
    """Plan the undo of revisions that the history has dropped. Raises Compacted if the prefix doesn't allow that."""
    first, last = _ends(args.revisions)
    has_recipes = ROOT.startswith(args.prefix)  # nothing proves what happened to their keys
    if args.prefix.startswith(ROOT) or (has_recipes and not args.skip_unknown):
        raise Compacted(f"The history no longer has revision {first}. {_other_ways(client, args)} {FROM_BACKUP}")
    pasts = past.of_folder(client, args, {"prefix": args.prefix, "completes": True}, past.When(first, last))
    _, reversals = past_plan.best(pasts, lambda one: past_plan.undoing(one, args.revisions))
    return [*reversals, Reversal(ROOT, None, reason=GAP)] if has_recipes else reversals


def _other_ways(client: Client, args: argparse.Namespace) -> str:
    """Name the commands that undo from the versions, which tell what folders the revisions have changed."""
    if args.prefix.startswith(ROOT):
        return f"Keys under {ROOT} have no versions, so it can't be undone."
    first, last = _ends(args.revisions)
    folders = defaultdict(list)
    with contextlib.suppress(DdbError):
        for page in history_pages(client, {"prefix": args.prefix, "from": first, "to": last, "versions": True}):
            for change in page["changes"]:
                if any(change["rev"] in some for some in args.revisions) and not change["key"].startswith(ROOT):
                    folders["".join(change["key"].partition("/")[:2])].append(change["key"])
    prefixes = [folder_of(common_prefix(keys)) or top for top, keys in sorted(folders.items())]
    if len(prefixes) > FOLDERS_MAX:
        prefixes = [common_prefix(prefixes)]
    revisions = ",".join(f"{some[0]}-{some[-1]}" if len(some) > 1 else str(some[0]) for some in args.revisions)
    if not prefixes or any(map(ROOT.startswith, prefixes)):
        command = command_line(args, "undo", [revisions], [*option("--prefix", args.prefix), "--skip-unknown"])
        return f"`{command}` undoes it for all keys whose versions allow that. Keys under {ROOT} have none."
    commands = [f"`{command_line(args, 'undo', [revisions], option('--prefix', prefix))}`" for prefix in prefixes]
    return f"To undo it from the keys' versions, name their folder: {' and '.join(commands)}."


def carry_out(client: Client, reversals: Sequence[Reversal], args: argparse.Namespace) -> int:
    """Preview the `reversals`, ask for confirmation, and write them. Returns the exit code."""
    if not args.json:
        _show(reversals, is_complete=args.dry_run)
    _say_reasons(reversals)
    made: list[int] = []
    wanted = [one for one in reversals if not one.reason]
    if wanted and not args.dry_run and not _is_refused(reversals, args):
        if not confirm(args, f"Undo this, with {_counted(wanted)}?"):
            say("Nothing was changed.")
            return ERROR
        saved = _save(wanted, args)
        made = _write(client, wanted, args.skip_changed)
        if saved and not (made and _is_refused(wanted, args)):
            os.unlink(saved)
        _say_reasons(wanted)
    return _conclude(reversals, made, args)


def _read_plan(client: Client, revisions: Sequence[range], prefix: str) -> list[Reversal]:
    """Plan the undo of `revisions` for the keys with `prefix`. Raises a DdbError if the history can't tell."""
    first, last = _ends(revisions)
    try:
        chosen, latest = _changes_with_previous(client, prefix, first, last)
        later = _changes(client, _with_other_folders(client, prefix), last + 1, latest)
        require_upgraded(client)
        reversals = plan(itertools.chain(chosen, later), revisions, _staying(client, prefix, chosen, first, last))
    except Forbidden as error:
        raise Forbidden(f"{error.message} To undo changes to your own keys, name them with --prefix.") from None
    # The history does not tell whether a put had a lease. A key that gets one after this look fails its condition.
    leased = leased_among(client, [one.key for one in reversals if one.rev and one.reason in ("", CHANGED)])
    for one in reversals:
        if one.key in leased:
            one.reason = HELD
    return reversals


def _with_other_folders(client: Client, prefix: str) -> str:
    """Widen a `prefix` within a queue to the whole queue, if the user may read that."""
    if queue := re.match(f"{QUEUES}[^/]+/", prefix):
        with contextlib.suppress(Forbidden):
            client.call({"op": "scan", "prefix": queue[0], "limit": 1})
            return queue[0]
    return prefix


def _changes_with_previous(client: Sender, prefix: str, first: int, last: int) -> tuple[list[Change], int]:
    """Return the changes of the revisions `first` to `last` with the values that they replaced, and the latest revision
    of the cluster."""
    changes: list[Change] = []
    asked_at = time.monotonic()
    for page in history_pages(client, {"prefix": prefix, "from": first, "to": last, "previous": True}):
        if last > page["rev"]:
            raise UsageError(f"There is no revision {last} yet; the latest is {page['rev']}.")
        changes += [{**change, "asked_at": asked_at} for change in page["changes"]]
        asked_at = time.monotonic()
    return changes, page["rev"]


def _changes(client: Client, prefix: str, first: int, last: int) -> Iterator[Change]:
    for page in history_pages(client, {"prefix": prefix, "from": first, "to": last}):
        yield from page["changes"]


def _staying(client: Client, prefix: str, chosen: Sequence[Change], first: int, last: int) -> dict[int, str]:
    """Find the revisions that have completed an item. With --prefix, the `chosen` changes show only its results."""
    try:
        return completions(_changes(client, QUEUES, first, last))
    except Forbidden:
        pages = history_pages(client, {"prefix": prefix, "from": first, "to": last, "completes": True})
        told = {one["rev"]: one["completes"] for page in pages for one in page["changes"] if "completes" in one}
        # A node of 5.9.0 doesn't tell.
        unsure = {change["rev"]: UNSURE for change in chosen if "partial" in change and change["rev"] not in told}
        return unsure | {rev: COMPLETED for rev, completes in told.items() if completes} | completions(chosen)


def _is_refused(reversals: Iterable[Reversal], args: argparse.Namespace) -> bool:
    return bool(_missing_flags(reversals, args))


def _missing_flags(reversals: Iterable[Reversal], args: argparse.Namespace) -> list[str]:
    """The flags with which the user has yet to agree that the refused keys are skipped."""
    reasons = {one.reason for one in reversals}
    changed = ["--skip-changed"] if CHANGED in reasons and not args.skip_changed else []
    return changed + (["--skip-unknown"] if reasons.intersection(UNKNOWN) and not args.skip_unknown else [])


# --------------------------------------------------------------------- show


def _described(one: Reversal) -> dict[str, Any]:
    """The object that --json prints for a key."""
    if one.reason:
        return {"action": "refuse" if one.reason in REFUSALS else "skip", "key": one.key, "reason": one.reason}
    operation = one.operation()
    if one.old is None and one.ends_at is not None:
        operation["reason"] = f"its old value has {EXPIRED}"
    return {"action": operation.pop("op"), **operation}


def _show(reversals: Sequence[Reversal], is_complete: bool) -> None:
    """Print what happens to each key, or for a person only the first few writes."""
    listed = reversals if is_complete else [one for one in reversals if not one.reason]
    rows = []
    for said in map(_described, listed if is_complete else listed[:SHOWN_MAX]):
        detail = one_line(said["value"]) if "value" in said else f"({said['reason']})" if "reason" in said else ""
        rows.append([said["action"], one_key(said["key"]), detail])
    if is_complete:
        show_rows(rows)
    elif rows:
        show_table(["ACTION", "KEY", "VALUE"], rows)
        if len(listed) > len(rows):
            say(f"… and {len(listed) - len(rows):,} more. --dry-run lists them all.")


def _say_reasons(reversals: Sequence[Reversal]) -> None:
    """Tell the user which keys are not written, and why."""
    for reason, count in Counter(one.reason for one in reversals if one.reason not in ("", BACK, REMEMBERED)).items():
        keys = [repr(one.key) for one in reversals if one.reason == reason][:SHOWN_MAX]
        more = f" and {count - len(keys):,} more" if count > len(keys) else ""
        verb = "Refused" if reason in REFUSALS else "Left out"
        noun = "key range" if reason == GAP else "key"
        complain(f"{verb} {plural(count, noun)} ({reason}): {', '.join(keys)}{more}.")


def _counted(reversals: Sequence[Reversal]) -> str:
    """Count the writes, like "2 keys put back and 1 key deleted"."""
    kinds = Counter("deleted" if one.old is None else "put back" for one in reversals)
    return " and ".join(f"{plural(kinds[kind], 'key')} {kind}" for kind in ("put back", "deleted") if kinds[kind])


def _conclude(reversals: Sequence[Reversal], made: Sequence[int], args: argparse.Namespace) -> int:
    """Print the result, and return the exit code. `made` are the revisions that the undo has written."""
    reasons = {one.reason for one in reversals}
    is_refused = _is_refused(reversals, args)
    if is_refused or not reasons & {"", BACK}:
        code = CONDITION_NOT_MET if reasons.intersection(REFUSALS) else NOT_FOUND
    else:
        code = OK
    wanted = [one for one in reversals if not one.reason]
    if args.json:
        say_json({"ok": code == OK, "revisions": made, "changes": [_described(one) for one in reversals]})
    elif made and not is_refused:
        say(f"{_counted(wanted)} at revision{'s' * (len(made) > 1)} {written_as_list(made)}")
    if is_refused:
        done = f"The undo stopped after writing revision {written_as_list(made)}." if made else "Nothing was changed."
        if wanted:
            done += f" To undo the other keys, add {' '.join(_missing_flags(reversals, args))}."
        if later := sorted({rev for one in reversals if one.reason == CHANGED for rev in one.changed_at}):
            listed = written_as_list(later)
            which = listed if listed.count(",") < SHOWN_MAX else "that `ddb history KEY` lists"
            done += f" To undo their later changes too, add the revisions {which}."
        elif reasons.intersection(UNKNOWN):
            done += f" {FROM_BACKUP}"
        else:
            done += " To see an old value, run `ddb get KEY --rev N`."
        complain(done)
    elif not wanted:
        complain("Nothing was changed." if code else "There is nothing left to undo.")
    elif args.dry_run:
        complain(f"Nothing was changed. The undo would result in {_counted(wanted)}.")
    return code


# -------------------------------------------------------------------- write


def _save(wanted: Sequence[Reversal], args: argparse.Namespace) -> str | None:
    """If `wanted` takes several steps, write its old values to a private file, and return the path of that."""
    if len(_next_step(wanted, OPERATIONS_MAX)) == sum(not one.reason for one in wanted):
        return None
    with tempfile.NamedTemporaryFile(prefix="ddb-undo-", suffix=".jsonl", delete=False) as file:
        for record in (one.operation() for one in wanted if not one.reason):
            # An import would start a time to live over.
            if record.pop("op") == "put" and ("ttl" not in record or is_delayed(record["key"])):
                file.write(strict_json.encode(record) + b"\n")
    complain(
        "This undo takes several steps, so the old values of non-expiring keys were saved to a file. "
        "If it is interrupted and they are no longer in the history, preview them with "
        f"`{command_line(args, 'import', [file.name], ['--dry-run'])}`. "
        "Omit --dry-run to restore them, overwriting any newer values."
    )
    return file.name


def _write(client: Client, wanted: Sequence[Reversal], skips_changed: bool, corrects: bool = True) -> list[int]:
    """Write `wanted` step by step, and return the revisions of the steps. A key that turns out to have changed or
    expired gets its `reason`. Without `skips_changed`, a changed key ends the undo.

    A `ttl` counts from when the cluster applies it. So if a step was held up, for example by an election, this
    `corrects` the time of its keys with one more write.
    """
    made: list[int] = []
    left = list(wanted)
    keys_max = OPERATIONS_MAX
    try:
        with Progress(sys.stderr) as progress:
            while step := _next_step(left, keys_max):
                progress.show(f"{plural(len(left), 'key')} left")
                sent_at = time.monotonic()
                try:
                    rev = _send(client, step)
                except TooLarge, BadRequest:
                    # A cluster that is not upgraded takes less, and a deeply nested value fits into no transaction.
                    if len(step) == 1:
                        raise
                    keys_max = len(step) // 2
                    continue
                if rev is None:
                    _find_changed(client, step)
                    refuse_together(left)
                    if not skips_changed and any(one.reason == CHANGED for one in step):
                        break
                else:
                    made.append(rev)
                    if corrects and time.monotonic() > sent_at + LATE_S:
                        late = [replace(one, rev=rev) for one in step if one.old and one.ends_at is not None]
                        late = [one for one in late if not is_delayed(one.key)]
                        made += _write(client, late, skips_changed=True, corrects=False)
                    keys_max = min(2 * keys_max, OPERATIONS_MAX)
                    left = left[left.index(step[-1]) + 1 :]
    except DdbError, KeyboardInterrupt:
        if made:
            done = written_as_list(made)
            complain(f"The undo was partly applied (revision {done}). To finish, run the same command again.")
        raise
    return made


def _next_step(left: Iterable[Reversal], keys_max: int) -> list[Reversal]:
    """The first keys in `left` that are still to be written, as many as fit into one transaction."""
    step: list[Reversal] = []
    size = 0
    for one in left:
        one.check_time()
        if not one.reason:
            size += weight(strict_json.encode([_condition(one), one.operation()]), STEP_BYTES)
            if step and (size > STEP_BYTES or len(step) == keys_max):
                break
            step.append(one)
    return step


def _condition(one: Reversal) -> dict[str, Any]:
    return {"key": one.key, "rev": one.rev}


def _send(client: Client, step: Sequence[Reversal]) -> int | None:
    """Write the keys of `step` atomically. Returns the revision, or None if one of the keys has changed."""
    conditions = [_condition(one) for one in step]
    operations = [one.operation() for one in step]
    if len(step) == 1:  # without a transaction around it, the largest and deepest values fit
        reply = client.call_once({**operations[0], "if": conditions})
        return reply["rev"] if reply["applied"] else None
    reply = client.call_once({"op": "txn", "if": conditions, "then": operations})
    return reply["rev"] if reply["succeeded"] else None


def _find_changed(client: Client, step: Sequence[Reversal]) -> None:
    """Mark the keys of `step` that have changed since the plan. The reply to a transaction does not name them."""
    with client.pipeline() as pipeline:
        reads = [pipeline.get(one.key) for one in step]
    for one, read in zip(step, reads, strict=True):
        if (0 if read.result is None else read.result.rev) != one.rev:
            one.reason = CHANGED


# ---------------------------------------------------- after `ddb del --prefix`


def hint(client: Sender, args: argparse.Namespace, after: int, replies: Sequence[dict[str, Any]]) -> str:
    """Tell a person how to undo the deletion of a prefix, which began after the revision `after` and got `replies`.

    A large deletion takes several revisions, and other clients may write between them. A reply names only its last
    revision. The ones before it can be recognized, because each has deleted as much as one revision may.
    """
    prefix = args.prefix or ""
    named = {reply["rev"] for reply in replies}
    own: list[Change] = []
    try:
        since, _ = _changes_with_previous(client, prefix, after + 1, max(named))
        for rev, group in itertools.groupby(since, lambda one: one["rev"]):
            changes = list(group)
            if rev in named or _is_full_step(changes):
                own += changes
        revisions = sorted({change["rev"] for change in own})
        reversals = plan(own, [range(after + 1, max(named) + 1)], {})
    except Compacted:
        revert = command_line(args, "revert", [], [*option("--prefix", prefix or "PREFIX"), "--to", str(after)])
        return f"This deletion is too large for the history. `{revert}` restores keys that have versions. {FROM_BACKUP}"
    except DdbError:
        return ""  # the keys are deleted, so the command must not fail
    if len(own) != sum(reply["deleted"] for reply in replies) or any("repeated" in reply for reply in replies):
        return f"To undo this, find its revisions with `ddb history --from {after + 1}` and pass them to `ddb undo`."
    if all(one.reason for one in reversals):
        return ""
    # A control character can't be pasted. A shorter prefix undoes the same, because the revisions are exact.
    printable = "".join(itertools.takewhile(str.isprintable, prefix))
    return f"To undo this: {command_line(args, 'undo', [written_as_list(revisions)], option('--prefix', printable))}"


def _is_full_step(changes: Sequence[Change]) -> bool:
    """Whether the `changes` of one revision are a step of a `delete_range` that stopped at its limit."""
    if any(change["event"] != "delete" or "reason" in change or "client" in change for change in changes):
        return False
    size = sum(len(strict_json.encode(change["previous"]["value"])) for change in changes if "previous" in change)
    return len(changes) == DELETED_ROWS_MAX or size > DELETED_BYTES_MAX
