"""What `ddb verify` found, as text, as JSON and as an exit code.

The report says "Linearizable" only if some operations were acknowledged and checked, and all keys could be read back.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from ddb.tools.verify import timeline
from ddb.tools.verify.checker import Counterexample, Verdict
from ddb.tools.verify.history import Operation, Outcome
from ddb.util.plural import plural
from ddb.util.terminal import paint

_GOOD: Final = "\x1b[1;32m"
_BAD: Final = "\x1b[1;31m"
_LABEL: Final = "\x1b[2m"
LABEL_CHARACTERS: Final = 14

NAMES: Final = {Outcome.DONE: "acknowledged", Outcome.NOT_DONE: "failed", Outcome.UNKNOWN: "unknown"}


class Findings:
    """The results so far. `trouble` says what went wrong, and is empty if nothing did."""

    def __init__(self, seed: int, prefix: str) -> None:
        self.seed = seed
        self.prefix = prefix
        self.seconds = 0.0  # how long the clients sent requests
        self.outcomes: Counter[Outcome] = Counter()
        self.kinds: Counter[str] = Counter()
        self.faults: Counter[str] | None = None
        self.judged = 0
        self.judging_s = 0.0
        self.rounds = 0
        self.verdict: Verdict | None = None  # the verdict on the latest round
        self.unread = 0  # how many keys could not be read back at the end of a round
        self.trouble = ""
        self.directory: Path | None = None  # the test cluster's directory, if it was kept as evidence
        self._trouble_code = 0

    def count(self, history: Sequence[Operation]) -> None:
        """Count the operations of one round."""
        self.outcomes.update(operation.outcome for operation in history)
        self.kinds.update(_kind(operation) for operation in history)

    def judge(self, verdict: Verdict, took_s: float) -> None:
        """Record the checker's verdict on one round of requests, which took `took_s` to check."""
        self.rounds += 1
        self.judged += verdict.judged
        self.judging_s += took_s
        self.verdict = verdict

    def fail(self, trouble: str, exit_code: int = 1) -> None:
        """Record a failure of the run, and its exit code. Only the first failure is kept."""
        if not self.trouble:
            self.trouble = trouble
            self._trouble_code = exit_code

    @property
    def operations(self) -> int:
        """The number of operations that the clients sent, including failed ones and those of unknown outcome."""
        return self.outcomes.total()

    @property
    def refuted(self) -> bool:
        """Whether the cluster gave wrong answers."""
        verdict = self.verdict
        return verdict is not None and (verdict.linearizable is False or bool(verdict.contradictions))

    @property
    def linearizable(self) -> bool | None:
        """The verdict on the whole run. None if it is undecided."""
        if self.refuted:
            return False
        decided = self.verdict is not None and self.verdict.ok and self.outcomes[Outcome.DONE] > 0
        return True if decided and not self.unread else None

    @property
    def exit_code_so_far(self) -> int:
        """The exit code for the problems found so far, or 0 if there are none and the run may go on."""
        if self.verdict is not None and not self.verdict.ok:
            return 1
        return self._trouble_code

    @property
    def exit_code(self) -> int:
        """0 if linearizable, 1 if not or undecided, else the exit code of what went wrong."""
        return self.exit_code_so_far or (0 if self.linearizable else 1)

    # As text

    def lines(self, colour: bool = False) -> Iterator[str]:
        """Yield the report as lines of text: the verdict, a diagram of the counterexample if there is one, and
        figures."""
        yield self._headline(colour)
        if self.verdict is not None and self.verdict.counterexample is not None:
            yield ""
            yield from timeline.to_text(self.verdict.counterexample).splitlines()
            at = self.verdict.counterexample.culprit.request.get("at", "the node its client believed was the leader")
            yield f"The operation that can't be explained was sent to {at}."
        if self.verdict is not None and self.verdict.contradictions:
            yield ""
            yield from (f"- {contradiction}" for contradiction in self.verdict.contradictions[:5])
        if self.refuted:
            yield ""
        for label, text in self._figures():
            yield paint(f"{label:<{LABEL_CHARACTERS}}", _LABEL, colour) + text
        if self.directory is not None:
            yield f"The nodes' data and logs are in {self.directory}."

    def _headline(self, colour: bool) -> str:
        verdict = self.verdict
        if self.refuted and verdict is not None:
            wrong = verdict.linearizable is False
            what = "some replies can't be right" if wrong else "the reported revisions contradict each other"
            return f"{paint('Not linearizable', _BAD, colour)}: {what}."
        if verdict is None:
            return "Not everything was checked." if self.judged else "Nothing was checked."
        if not self.outcomes[Outcome.DONE]:
            return "Nothing was checked: no operation was acknowledged."
        if verdict.linearizable is None:
            return f"{verdict} Try more keys or fewer clients."
        if self.unread:
            return "Undecided: not all keys could be read at the end, so lost writes may have gone unnoticed."
        return f"{paint('Linearizable', _GOOD, colour)}: {plural(self.judged, 'operation')} checked, with no anomalies."

    def _figures(self) -> Iterator[tuple[str, str]]:
        rate = self.operations / self.seconds if self.seconds else 0
        yield "operations", f"{self.operations:,} in {self.seconds:.1f} s, {rate:,.0f} per second"
        yield "acknowledged", f"{self.outcomes[Outcome.DONE]:,}"
        yield "failed", f"{self.outcomes[Outcome.NOT_DONE]:,} (definitely not applied)"
        yield "unknown", f"{self.outcomes[Outcome.UNKNOWN]:,} (may have been applied)"
        yield "asked", ", ".join(f"{kind} {count:,}" for kind, count in self.kinds.most_common())
        if self.faults is not None:
            yield "faults", ", ".join(f"{fault} {count}" for fault, count in self.faults.items()) or "none"
        rounds = f", in {self.rounds} rounds" if self.rounds > 1 else ""
        yield "checker", f"{self.judging_s:.1f} s{rounds}"
        yield "seed", f"{self.seed}"

    def to_html(self) -> str:
        """An HTML page with the verdict, and a timeline of the counterexample if there is one."""
        assert self.verdict is not None
        return timeline.to_html(self.verdict)

    def to_json(self) -> dict[str, Any]:
        """The findings as JSON, for `--json`."""
        verdict, found = self.verdict, self.verdict.counterexample if self.verdict is not None else None
        return {
            "ok": self.exit_code == 0,
            "linearizable": self.linearizable,
            "operations": self.operations,
            "outcomes": {name: self.outcomes[outcome] for outcome, name in NAMES.items()},
            "asked": dict(self.kinds),
            "faults": None if self.faults is None else dict(self.faults),
            "seconds": round(self.seconds, 3),
            "judged": self.judged,
            "judging_seconds": round(self.judging_s, 3),
            "rounds": self.rounds,
            "unread": self.unread,
            "seed": self.seed,
            "prefix": self.prefix,
            "trouble": self.trouble or None,
            "directory": None if self.directory is None else str(self.directory),
            "counterexample": None if found is None else _counterexample_json(found),
            "contradictions": [str(contradiction) for contradiction in verdict.contradictions[:20]] if verdict else [],
        }


def _kind(operation: Operation) -> str:
    request = operation.request
    if request.get("read") == "stale":
        return "stale"
    return f"{request['op']} if" if "if" in request and request["op"] != "txn" else str(request["op"])


def _counterexample_json(found: Counterexample) -> dict[str, Any]:
    others = [operation.to_json() for operation in timeline.shown(found) if operation is not found.culprit]
    return {"message": str(found), "keys": found.keys, "culprit": found.culprit.to_json(), "others": others}
