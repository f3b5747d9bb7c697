"""Writes down each line that the nodes run, and each change that it makes.

That is slow, so it happens in a replay of its own. The run on the page never depends on it.

A *turn* is all that one thread does for one cause, until it waits. It has its time `at`, its `node`, the `message` that
caused it, if any, and these `items`:

    7                             the line with this number begins
    code, number, line            describes a line, before it first runs
    process, object               a new process, whose modules are the parts of this object
    call, object, module, caller  a function begins. Its local variables are the parts of this object
    in, object                    the next items belong to that call
    new, object, parts, class, base
    set, object, parts            by label: a text, the number of an object, or None for a part that is removed
    gone, object
    late, call, line              the next changes are noticed late. Without a call, their line is unknown
    printed, text
    note, text
    sent, message
    checked, text                 `wait_for` has evaluated its condition, and saw these values

The last turn of a node in an instant also has the sentences about its `threads`, if they have changed.
"""

import base64
import builtins
import itertools
import json
import sys
import zlib
from bisect import bisect_right
from collections.abc import Mapping
from operator import itemgetter
from types import BuiltinMethodType, FrameType, FunctionType, MethodType, MethodWrapperType
from typing import Any

from course.checker.interleaving import thread_name
from course.checker.threads import describe
from course.recording.events import Json, Recording
from course.recording.hooks import Hooks
from course.recording.mirror import Copy, Mirror
from course.simulation import activity
from course.simulation.process import Process, current
from course.simulation.program import program
from course.simulation.scheduler import Owner, Task, scheduler
from course.simulation.watchdog import resting

TURNS_IN_A_LINE = 200  # of JSON
ITEMS_MAX = 3_000_000  # a browser needs some 100 bytes for each
WORK_MAX = 5_000_000  # compared parts of one object in a turn. After that, it is compared only at the end of the turn
WORK_OF_A_CHANGE = 20
LINES_PER_OBJECT = 10  # between two comparisons of all objects, which find the changes that no hook has announced
TOO_SLOW = "The program does too much computation for its values to be recorded."
TOO_LONG = "The run is too long to record any more values."


class _Process:
    def __init__(self, mirror: Mirror, modules: Copy) -> None:
        self.mirror = mirror
        self.modules = modules
        self.lines = 0  # since all its objects were compared


class _Call:
    def __init__(self, process: _Process, variables: Copy, module: Copy, frame: FrameType) -> None:
        self.process = process
        self.mirror = process.mirror
        self.variables = variables
        self.module = module
        self.code = frame.f_code
        self.line = 0
        self.touched: dict[Copy, None] = {}  # by its present statement
        self.calls_library = False


class Tracer:
    """Compiles the program again, with the hooks of hooks.py. So it must exist before the first process runs."""

    def __init__(self) -> None:
        self.turns: list[Json] = []
        self.ended_at: float | None = None  # if the run has too many items
        self.names_threads = False  # whether each turn has the name of its `thread`
        self._hooks = Hooks()
        self._numbers = itertools.count()
        self._described: set[int] = set()
        self._processes: dict[Owner, _Process] = {}
        self._modules: dict[int, Copy] = {}  # by the id of their global variables
        self._calls: dict[int, _Call] = {}  # by the id of their frame, which the tracer must not keep alive
        self._item_count = 0
        self._threads: dict[str, list[str]] = {}  # by node
        # Of the present instant:
        self._new_turns: list[Json] = []
        self._sent: list[list[Any]] = []
        # Of the present turn:
        self._task: Task | None = None
        self._cause: object = None
        self._call: _Call | None = None
        self._items: list[object] = []
        self._work: dict[Copy, int] = {}
        self._postponed: dict[Copy, tuple[int, int]] = {}  # with the call and the line that touched it last
        vars(builtins)["__tracer__"] = self
        scheduler.before_waiting = self._end_turn
        activity.on_evaluation = lambda wait: self.tell("checked", wait.seen())
        program.compile_again(self._hooks.add_to)

    # --- the hooks -----------------------------------------------------------------------------------------------

    def enter_module(self) -> None:
        """A file of the program begins."""
        owner, frame = current(), sys._getframe(1)
        if owner.name == "registry" or self.ended_at is not None:
            return
        self._switch_to(None)
        if owner not in self._processes:
            self._processes[owner] = _Process(Mirror(self._write, self._numbers), Copy(next(self._numbers)))
            self._write(("process", self._processes[owner].modules.number))
        process, name = self._processes[owner], frame.f_globals["__name__"]
        process.mirror.assign(process.modules, f".{name}", owner.modules[name])
        if module := process.mirror.copies.get(id(owner.modules[name])):
            self._modules[id(frame.f_globals)] = module
            self._begin_call(frame)

    def enter(self, line: int, labels: tuple[str, ...], *values: object) -> None:
        """A function begins, with these arguments."""
        if call := self._begin_call(sys._getframe(1)):
            self._begin_line(call, line)
            for label, value in zip(labels, values, strict=True):
                call.mirror.assign(call.variables, label, value)

    def leave(self) -> None:
        """A function ends."""
        if call := self._calls.pop(id(sys._getframe(1)), None):
            self._finish_line(call)
            call.mirror.clear(call.variables)

    def line(self, number: int) -> None:
        """A statement begins."""
        if call := self._calls.get(id(sys._getframe(1))):
            self._finish_line(call)
            self._begin_line(call, number)

    def done(self, labels: tuple[str, ...], *values: object) -> None:
        """A statement has ended, and has assigned these variables."""
        if call := self._calls.get(id(sys._getframe(1))):
            for label, value in zip(labels, values, strict=True):
                self._assign(call, label, value)
            if call.code.co_name == "<module>":
                call.touched[call.module] = None
            self._finish_line(call)

    def bind[Value](self, label: str, value: Value) -> Value:
        """An expression is returned, or assigned with `:=`."""
        if call := self._calls.get(id(sys._getframe(1))):
            self._assign(call, label, value)
        return value

    def delete(self, labels: tuple[str, ...]) -> None:
        """A `del` has ended."""
        if call := self._calls.get(id(sys._getframe(1))):
            self._switch_to(call)
            for label in labels:
                call.mirror.delete(call.variables, label)
                call.touched[call.module] = None
            self._finish_line(call)

    def touch[Value](self, value: Value) -> Value:
        """The statement may change this object."""
        if (call := self._call_around(sys._getframe(1))) and (copy := call.mirror.copies.get(id(value))):
            self._switch_to(call)
            call.touched[copy] = None
        return value

    def touch_part(self, name: str | None) -> None:
        """An operator such as `+=` may have changed an attribute, or else any item, in place."""
        if call := self._calls.get(id(sys._getframe(1))):
            for copy in [*call.touched]:
                parts = [copy.parts[f".{name}"]] if f".{name}" in copy.parts else copy.parts.values()
                call.touched.update((part, None) for part in parts if type(part) is Copy)

    def look_up[Value](self, value: Value) -> Value:
        """Even reading an item changes a `defaultdict`."""
        return value if type(value) is dict or type(value) is list else self.touch(value)

    def callee(self, value: Any) -> Any:
        """A method of Python's may change its object. The program's own functions have hooks for that."""
        kind = type(value)
        function = value.__func__ if kind is MethodType else value
        is_own = type(function) is FunctionType and function.__code__.co_filename in program.codes
        if not is_own and (call := self._call_around(sys._getframe(1))):
            call.calls_library = True
            is_bound = kind is MethodType or kind is BuiltinMethodType or kind is MethodWrapperType
            if is_bound and (copy := call.mirror.copies.get(id(value.__self__))):
                self.touch(copy.original)
                if kind is MethodType:  # a `Queue` keeps its items in an attribute
                    call.touched.update((part, None) for part in copy.parts.values() if type(part) is Copy)
        return value

    def argument[Value](self, value: Value) -> Value:
        """A function such as `setattr` or `heappush` changes its first argument."""
        call = self._call_around(sys._getframe(1))
        return self.touch(value) if call and call.calls_library else value

    # --- for the recorder ----------------------------------------------------------------------------------------

    def tell(self, kind: str, content: object) -> None:
        """Add the item "printed", "note", "checked" or "sent" to the line that is running."""
        if call := self._call_around(sys._getframe(1)):
            self._switch_to(call)
            self._write(item := [kind, content])
            if kind == "sent":
                self._sent.append(item)

    def flush(self, ids: Mapping[Any, int], processes: Mapping[str, Process]) -> None:
        """An instant has ended, so its messages have their ids."""
        for item in self._sent:
            item[1] = ids.get(item[1])
        for turn in self._new_turns:
            cause = turn["message"]  # a restarted process inherits the last message that the check has read
            turn["message"] = ids[cause] if cause in ids and cause.ends[1] == turn["node"] else None
            self._item_count += len(turn["items"])
        for node, turn in {turn["node"]: turn for turn in self._new_turns}.items():
            if (threads := describe([processes[node]])) != self._threads.get(node):
                turn["threads"] = self._threads[node] = threads
        self.turns += self._new_turns
        self._new_turns, self._sent = [], []
        if self._item_count > ITEMS_MAX and self.ended_at is None:
            self.ended_at, self._calls, self._modules = scheduler.now, {}, {}

    def values(self, recording: Recording, after: float, until: float) -> Json:
        """The turns after a time, compressed. By the number of `messages`, the page checks that this is its run."""
        until = until if self.ended_at is None else self.ended_at
        turns = self.turns[bisect_right(self.turns, after, key=itemgetter("at")) :]
        packer, pieces = zlib.compressobj(), []
        for start in range(0, len(turns), TURNS_IN_A_LINE):
            with resting():  # or the watchdog would blame the program for the time
                line = json.dumps(turns[start : start + TURNS_IN_A_LINE], separators=(",", ":"))
                pieces.append(packer.compress(f"{line}\n".encode()))
        return {
            "turns": base64.b64encode(b"".join(pieces) + packer.flush()).decode(),
            "until": until,
            "messages": bisect_right(recording.messages, until, key=itemgetter("at")),
            "error": "" if self.ended_at is None else TOO_LONG,
        }

    # --- calls, lines and turns ----------------------------------------------------------------------------------

    def _write(self, item: object) -> None:
        self._items.append(item)

    def _call_around(self, frame: FrameType | None) -> _Call | None:
        """A lambda, a comprehension or a function of Python's counts as a part of the line that called it."""
        if scheduler.current.owner not in self._processes:
            return None
        while frame and id(frame) not in self._calls:
            frame = frame.f_back
        return self._calls.get(id(frame))

    def _begin_call(self, frame: FrameType) -> _Call | None:
        module, process = self._modules.get(id(frame.f_globals)), self._processes.get(scheduler.current.owner)
        if module is None or process is None:
            return None
        caller = self._call_around(frame.f_back)
        self._switch_to(caller)
        if caller:
            self._compare_touched(caller)  # as in `self.apply(self.queue.pop())`
        call = self._call = self._calls[id(frame)] = _Call(process, Copy(next(self._numbers)), module, frame)
        self._write(("call", call.variables.number, module.number, caller and caller.variables.number))
        return call

    def _begin_line(self, call: _Call, number: int) -> None:
        self._switch_to(call)
        if number not in self._described:
            self._described.add(number)
            self._write(("code", number, self._hooks.lines[number]))
        call.line, call.calls_library = number, False
        call.process.lines += 1
        self._items.append(number)

    def _finish_line(self, call: _Call) -> None:
        if call.touched:
            self._switch_to(call)
            self._compare_touched(call)
            call.touched = {}
        if call.mirror.loose:
            self._switch_to(call)
            call.mirror.collect()

    def _assign(self, call: _Call, label: str, value: object) -> None:
        self._switch_to(call)
        name, code = label[1:], call.code
        if name == "return" or name in code.co_varnames or name in code.co_cellvars or name in code.co_freevars:
            call.mirror.assign(call.variables, label, value)
        else:
            call.touched[call.module] = None

    def _compare_touched(self, call: _Call) -> None:
        for copy in [*call.touched]:
            if (work := self._work.get(copy, 0)) > WORK_MAX:
                self._postponed[copy] = call.variables.number, call.line
            else:
                self._work[copy] = work + len(copy.values) + WORK_OF_A_CHANGE * call.mirror.compare(copy)

    def _switch_to(self, call: _Call | None) -> None:
        """Let the next items belong to this call, in a turn of the thread that runs."""
        task = scheduler.current
        if call is not self._call and self._call and self._call.touched:  # a coroutine waits in the middle of a line
            self._compare_touched(self._call)
        if task is not self._task or task.cause is not self._cause:
            self._task, self._cause, self._call, self._items = task, task.cause, None, []
            turn = {"at": scheduler.now, "node": task.owner.name, "message": task.cause, "items": self._items}
            if self.names_threads:
                turn["thread"] = thread_name(task)
            self._new_turns.append(turn)
        if call is not self._call:
            self._call = call
            if call:
                self._items.append(("in", call.variables.number))

    def _end_turn(self) -> None:
        """Write down all that the thread has changed, so that no line of another thread is blamed for it."""
        task = scheduler.current
        if task is not self._task:
            return
        process, self._cause = self._processes[task.owner], task.cause  # a thread forgets its cause when it waits
        call = self._call_around(sys._getframe(1))
        self._switch_to(call)
        if call:
            self._compare_touched(call)
        for copy, place in [*self._postponed.items()]:
            self._write(("late", *place))
            process.mirror.compare(copy)
        process.mirror.collect()
        if process.lines > LINES_PER_OBJECT * len(process.mirror.copies):
            process.lines = 0
            self._write(("late", None, None))
            for copy in [*process.mirror.copies.values()]:
                process.mirror.compare(copy)
        self._task, self._call, self._work, self._postponed = None, None, {}, {}
