"""Compiles the program's files with a hook before each statement.

A real thread can be preempted anywhere, not just where it waits, so the simulation must be able to step in between any
two statements. The files on disk are unchanged. The hook calls are inserted only into their syntax trees:

    def count(self):                 def count(self):
        while self.is_on:                __statement__(0); __loop__(0)
            self.n = self.n + 1          while self.is_on:
                                             __round__(0)
                                             __statement__(1)
                                             self.n = self.n + 1

The argument is an index into `Program.statements`. Unlike `sys.settrace`, this yields the same steps on every Python
version.
"""

import ast
import builtins
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FrameType
from typing import NamedTuple

from course.simulation.probes import Probes

CHANGING_METHODS = {"add", "append", "clear", "discard", "extend", "insert", "pop", "popleft", "remove", "update"}
CHANGING_METHODS |= {"setdefault", "write", "flush", "truncate", "seek", "execute", "sendall"}
FILE_METHODS = {"write", "truncate", "replace", "rename", "fsync"}
CALLS_SHOWN = 3


@dataclass(frozen=True, eq=False, slots=True)
class Statement:
    """A simple statement, or the header of an `if`, a loop or a `with`."""

    place: str  # such as "line 212", or "line 7 of log.py" outside the main file
    line: int
    function: str
    text: str
    uses: frozenset[str]  # the names of the attributes and global variables that it uses
    changes: frozenset[str]  # the names in `uses` that it appears to modify
    may_lock: bool
    touches_file: bool
    path: str = ""
    last_line: int = 0
    is_split: bool = False  # see `split_assignments`


class Line(NamedTuple):
    """A line that a thread has reached."""

    path: str
    function: str
    number: int

    @classmethod
    def of(cls, frame: FrameType) -> Line:
        """Return the line that a frame is executing."""
        return cls(frame.f_code.co_filename, frame.f_code.co_name, frame.f_lineno or frame.f_code.co_firstlineno)

    def place(self) -> str:
        """Describe the line's location, such as "line 212"."""
        return program.place(self.path, self.number)

    def source(self) -> str:
        """Return the line's source code, without any trailing comment."""
        return program.lines[self.path][self.number - 1].partition("  #")[0].strip()


class Program:
    """The program's main file, and the local files that it imports."""

    def __init__(self) -> None:
        self.path = ""
        self.statements: list[Statement] = []
        self.state: set[str] = set()  # the names that are modified outside `__init__`
        self.uses_of: dict[str, set[str]] = {}  # the names that each function uses
        self.libraries: set[str] = set()  # the standard library modules that the program imports
        self.strings: set[str] = set()
        self.codes: dict[str, CodeType] = {}  # the compiled code of each file
        self.lines: dict[str, list[str]] = {}  # the source lines of each file
        self.splits_assignments = False
        self._add_more_hooks: Callable[[str, ast.Module], object] = lambda path, tree: None

    def load(self, path: str) -> None:
        """Compile the program, once for all runs."""
        self.path = path
        self.before_each_statement(bool)  # `bool` serves as a fast no-op
        with suppress(SyntaxError, ValueError, OSError):  # each process will hit the same error and report it
            self.code_of(path)

    def compile_again(self, add_more_hooks: Callable[[str, ast.Module], object]) -> None:
        """Recompile for this run only, letting `add_more_hooks` modify each syntax tree.

        Statement numbers don't change.
        """
        self._add_more_hooks, self.statements, self.codes = add_more_hooks, [], {}
        self.load(self.path)

    def before_each_statement(self, hook: Callable[[int], object]) -> None:
        """Call `hook` with a statement's number before each statement in a function, in the thread that will run it."""
        self.hook = vars(builtins)["__statement__"] = hook

    def split_assignments(self, hook: Callable[[int], object]) -> None:
        """For this run, also call a hook between the read and the write of a statement such as `self.n += 1`."""

        def midway(number: int, value: object) -> object:
            hook(number)
            return value

        vars(builtins)["__midway__"], self.splits_assignments, statement_hook = midway, True, self.hook
        self.compile_again(self._add_more_hooks)
        self.before_each_statement(statement_hook)

    def code_of(self, path: str) -> CodeType:
        """Return the compiled code of one of the program's files, with the hooks inserted."""
        if path not in self.codes:
            with warnings.catch_warnings(action="ignore"):
                source = Path(path).read_bytes()
                tree = ast.parse(source, path)
                nodes = list(ast.walk(tree))
                probes = Probes(nodes, lambda line: self.place(path, line))
                _Hooks(self, path, source, tree).add_below(tree, "")
                self._add_more_hooks(path, tree)
                probes.add()
                self.codes[path] = compile(ast.fix_missing_locations(tree), path, "exec")
            self.strings |= {node.value for node in nodes if isinstance(node, ast.Constant) and type(node.value) is str}
            for node in nodes:
                if isinstance(node, ast.Import | ast.ImportFrom):
                    self._follow(node, Path(path))
        return self.codes[path]

    def _follow(self, node: ast.Import | ast.ImportFrom, importer: Path) -> None:
        names, directory = [alias.name for alias in node.names], Path(self.path).parent
        if isinstance(node, ast.ImportFrom):
            names = [node.module or "", *(f"{node.module or ''}.{name}" for name in names)]
            directory = importer.parent if node.level else directory
        for name in names:
            if name.partition(".")[0] in sys.stdlib_module_names:
                self.libraries.add(name)
            base = directory.joinpath(*name.split("."))
            for file in (f"{base}.py", f"{base}/__init__.py"):
                with suppress(SyntaxError, ValueError, OSError):
                    self.code_of(file)

    def place(self, path: str, line: int) -> str:
        """Describe a line's location. The file name is included unless it is the main file."""
        return f"line {line}" if path == self.path else f"line {line} of {Path(path).name}"

    def calls(self, innermost: FrameType, count: int = CALLS_SHOWN) -> str:
        """Describe the innermost `count` calls on a thread's stack that belong to the program."""
        calls: list[str] = []
        frame: FrameType | None = innermost
        while frame and len(calls) < count:
            code = frame.f_code
            if code.co_filename in self.codes and not code.co_name.endswith(("comp>", "lambda>", "expr>")):
                calls.append(f"{self.place(code.co_filename, frame.f_lineno)} in {code.co_name}")
            frame = frame.f_back
        return ", called from ".join(calls)


class _Hooks:
    """Inserts the hooks into the syntax tree of one file."""

    def __init__(self, program: Program, path: str, source: bytes, tree: ast.Module) -> None:
        self._program = program
        self._path = path
        self._lines = program.lines[path] = [line.decode(errors="replace") for line in source.splitlines()]
        assigned = [node for part in tree.body for node in _head_of(part) if isinstance(node, ast.Name)]
        self._globals = {node.id for node in assigned if isinstance(node.ctx, ast.Store)}
        for node in ast.walk(tree):
            if isinstance(node, ast.Global | ast.Nonlocal):
                self._globals.update(node.names)

    def add_below(self, node: ast.AST, function: str) -> None:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            function = node.name
        for field, children in ast.iter_fields(node):
            if field in ("body", "orelse", "finalbody"):
                children[:] = [part for child in children for part in self._with_hooks(child, function)]
            elif field in ("handlers", "cases"):
                for child in children:
                    self.add_below(child, function)

    def _with_hooks(self, node: ast.stmt, function: str) -> Iterator[ast.stmt]:
        if _needs_no_hook(node):
            yield node
            return
        number = self._register(node, function)
        self.add_below(node, function)

        def call(hook: str) -> ast.stmt:
            return ast.copy_location(ast.Expr(ast.Call(ast.Name(hook, ast.Load()), [ast.Constant(number)], [])), node)

        if isinstance(node, ast.Assign | ast.AugAssign) and self._program.statements[number].is_split:
            midway = ast.Call(ast.Name("__midway__", ast.Load()), [ast.Constant(number), node.value], [])
            node.value = ast.copy_location(midway, node.value)  # `+=` reads its target before evaluating the value
        if function:
            yield call("__statement__")
        if isinstance(node, ast.While | ast.For):
            yield call("__loop__")
            node.body.insert(0, call("__round__"))
        yield node

    def _register(self, node: ast.stmt, function: str) -> int:
        uses, changes = set(), set()
        for part in _head_of(node):
            uses.add(self._name_of(part))
            if isinstance(getattr(part, "ctx", None), ast.Store | ast.Del):
                changes.add(self._name_of(part))
            elif isinstance(part, ast.Attribute) and part.attr in CHANGING_METHODS:
                changes.add(self._name_of(part.value))
        body = getattr(node, "body", None) or [case.pattern for case in getattr(node, "cases", ())]
        statement = Statement(
            place=self._program.place(self._path, node.lineno),
            line=node.lineno,
            function=function,
            text=self._lines[node.lineno - 1].partition("  #")[0].strip(),
            uses=frozenset(uses - {""}),
            changes=frozenset(changes - {""}),
            may_lock="acquire" in uses or _is_plain_with(node),
            touches_file=bool(uses & FILE_METHODS),
            path=self._path,
            last_line=max(node.lineno, body[0].lineno - 1 if body else node.end_lineno or 0),
            is_split=self._program.splits_assignments and bool(function and changes - {""}) and self._reads_first(node),
        )
        if function not in ("", "__init__"):
            self._program.state |= statement.changes
        self._program.uses_of.setdefault(function, set()).update(statement.uses)
        self._program.statements.append(statement)
        return len(self._program.statements) - 1

    def _reads_first(self, node: ast.stmt) -> bool:
        """Return whether a statement is an assignment whose value may depend on shared data."""
        if isinstance(node, ast.Assign):
            return any(isinstance(part, ast.Call) or self._name_of(part) for part in ast.walk(node.value))
        return isinstance(node, ast.AugAssign)

    def _name_of(self, node: ast.AST) -> str:
        if isinstance(node, ast.Subscript):
            return self._name_of(node.value)
        if isinstance(node, ast.Attribute):
            return node.attr
        return node.id if isinstance(node, ast.Name) and node.id in self._globals else ""


def _needs_no_hook(node: ast.stmt) -> bool:
    """Return whether to leave a statement without a hook.

    A docstring must remain the first statement, and adding a `print` or a `breakpoint()` shouldn't change the run.
    """
    match node:
        case ast.Expr(ast.Constant() | ast.Call(ast.Name("print"), keywords=[] | [ast.keyword("flush")])):
            return True
        case ast.Expr(ast.Call(ast.Name(name))) | ast.If(body=[ast.Expr(ast.Call(ast.Name(name)))], orelse=[]):
            return name == "breakpoint"
    return False


def _head_of(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes of a statement, excluding any statements nested inside it."""
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.stmt):
            yield child
            yield from _head_of(child)


def _is_plain_with(node: ast.stmt) -> bool:
    return isinstance(node, ast.With) and not any(item.optional_vars for item in node.items)


program = Program()


def is_of_program(frame: FrameType) -> bool:
    """Return whether a frame is running the program's own code, as opposed to library code."""
    return frame.f_code.co_filename in program.codes
