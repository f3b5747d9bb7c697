"""Commands and their arguments: how they are described and parsed.

A function becomes a command with `@command(…)`, and an entry in GROUPS. Its name is the command's name, its docstring
is the help, and the arguments are written as people type them. The parser, `--help`, completion and the shell all read
these descriptions.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import inspect
import keyword
import os
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple
lazy import difflib

from ddb.client.transport.dns import looking_up
from ddb.client.transport.servers import NODE_PORT, OF_REGISTRY, VARIABLE, with_port
from ddb.errors import DdbError
from ddb.security.credentials import Credentials
from ddb.tools.cli.console import STDIN, File, UsageError, is_utf8
from ddb.util.paths import expanded
from ddb.util.ranges import seconds, whole
from ddb.util.system import IS_UNIX, NEEDS_UNIX
lazy from ddb.protocol import hints

TIMEOUT_S: Final = 5.0
UNREACHABLE_S: Final = 1.0  # without --timeout, a command gives up after this long if it reaches no node
DEFAULT_SERVER: Final = f"127.0.0.1:{NODE_PORT}"
NO_DISCOVER_VARIABLE: Final = "DDB_NO_DISCOVER"
OPTION: Final = r"--?[A-Za-z]"  # how an option begins
_TEXT_OPTIONS: Final = ("--key", "--value", "--if-value")  # the next word is a user's text, whatever it looks like
_TEXTS: Final = ("value", "if_value", "argument", "command")  # the arguments that ddb only stores or passes on


def file_to_read(text: str) -> File:
    """Mark an argument as the name of a file with a value or keys. Use it as an Argument's `kind`."""
    return File(text)


class Argument:
    """A positional argument or an option of a command. Its form is parsed from `usage`, the text that the help shows:

    `KEY`, `[PREFIX]`, `KEY …` (several), `--stale`, `--limit N`, `--allow RIGHT …` (may be repeated), `-t, --type
    text|json` (one of these), `--faults [LIST]` (`()` if no value follows) and `[-- COMMAND …]` (another program's
    command line).

    The command finds the value in `args`: `--if-rev` as `args.if_rev`, and a positional like `add|remove` as
    `args.choice`. `kind` is a function that checks and converts the typed string. `sets` gives values to other
    arguments when this flag is used. `replaces` names the positional argument that this option stands in for. In a
    FILE, DIR or PATH, a leading `~` is the home directory.

    An empty word is often an unset shell variable, so only a user's text may be empty. Set `may_be_empty` for another
    argument only if it can't widen or redirect a write.
    """

    def __init__(
        self,
        usage: str,
        help: str,
        kind: Callable[[str], Any] = str,
        default: Any = None,
        sets: Mapping[str, Any] | None = None,
        replaces: str = "",
        may_be_empty: bool = False,
    ) -> None:
        words = re.findall(r"[^\s,[\]]+", usage)
        self.usage = usage
        self.help = help
        self.flags = tuple(word for word in words if word.startswith("-") and word != "--")
        self.value = next((word for word in words if word not in (*self.flags, "--", "…")), "")
        self.choices = tuple(self.value.split("|")) if self.value.islower() else ()
        name = replaces or (self.flags[-1] if self.flags else "choice" if self.choices else self.value)
        name = name.strip("-").replace("-", "_").lower()
        self.name = f"{name}_" if keyword.iskeyword(name) else name
        self.is_optional = "[" in usage
        self.is_many = "…" in words
        self.default = [] if self.is_many else default if self.value else False
        self.sets = sets or {}
        self.replaces = replaces
        self.reads_file = kind is file_to_read
        self.may_be_empty = may_be_empty or (self.name in _TEXTS and not self.reads_file)
        self._kind = kind

    def convert(self, text: str) -> Any:
        """Check the string that the user typed, and convert it to the argument's value. Raises UsageError if it is
        empty or none of the choices, or if `kind` refuses it."""
        if not text and not self.may_be_empty:
            named = self.flags[-1] if self.flags else self.value
            raise UsageError(f"{named} is empty, so nothing was done. Is a shell variable unset?")
        try:
            if self.choices and text not in self.choices:
                raise argparse.ArgumentTypeError(f"{text!r} is not one of {', '.join(self.choices)}")
            return self._kind(expanded(text) if self.value in ("FILE", "DIR", "PATH") else text)
        except argparse.ArgumentTypeError as error:
            named = self.flags[-1] if self.flags else "" if self.choices else self.value
            raise UsageError(f"{named}: {error}.".removeprefix(": ")) from None


REGISTRY: Final = Argument("-ra, --registry ADDR", "look up nodes in the registry at HOST[:PORT]")
NO_DISCOVER: Final = Argument("--no-discover", f"connect only to the given addresses (${NO_DISCOVER_VARIABLE}=1)")
CREDENTIALS: Final = Argument("--credentials FILE", "credentials for a secured cluster (default: $DDB_CREDENTIALS)")

Run = Callable[[Any, argparse.Namespace], int]


class Action(NamedTuple):
    """The help for a subcommand, such as `ddb queue work`. `arguments` are the options that apply to it, and `doc` is
    written like a docstring. The parser ignores actions: each command checks its own combinations."""

    name: str
    operands: str
    doc: str
    arguments: tuple[Argument, ...] = ()
    exit_codes: str = ""
    note: str = ""

    @property
    def description(self) -> str:
        """`doc` without its indentation. The first line is the summary."""
        return inspect.cleandoc(self.doc).strip()

    @property
    def help(self) -> str:
        """The description, followed by `note`."""
        return f"{self.description}\n\n{self.note}".strip()


def options_of(actions: Iterable[Action]) -> list[Argument]:
    """The options of all `actions`, for the parser. Options with the same flag may differ only in their help."""
    return list({one.usage: one for action in actions for one in action.arguments}.values())


@dataclass(frozen=True, slots=True)
class Command:
    """A command. `run` gets an open client and the arguments, and returns an exit code.

    `online` tells whether it talks to a cluster, and `json` whether it can print JSON. If so, `formats` are what
    `--output` may ask for. `timeout_s` is its `--timeout` unless the user gives one. `exit_codes` describes its own
    exit codes. With `discover`, its client finds the other nodes, unless the user says `--no-discover`. `too_many` is
    its own advice for a user who gives too many arguments. A `bare` command sends only raw requests, so it gets a
    `BareClient`, which is much faster to import than a `Client`.
    """

    run: Run
    arguments: tuple[Argument, ...]
    examples: Sequence[str]
    online: bool = True
    json: bool = True
    formats: Sequence[str] = ("json",)
    timeout_s: float = TIMEOUT_S
    exit_codes: str = ""
    discover: bool = False
    too_many: str = ""
    bare: bool = False
    note: str = ""  # a last paragraph of the help, which several commands share
    actions: Sequence[Action] = ()

    @property
    def name(self) -> str:
        """The name that users type: the function's name without underscores at its ends, so `del_` is `del`."""
        return self.run.__name__.strip("_")

    @property
    def description(self) -> str:
        """The function's docstring without its indentation. The first line is the summary."""
        return inspect.cleandoc(self.run.__doc__ or "").strip()

    @property
    def help(self) -> str:
        """The description, followed by `note`."""
        return f"{self.description}\n\n{self.note}".strip()

    @property
    def summary(self) -> str:
        """The first line of the help, which `ddb --help` shows next to the command's name."""
        return self.help.partition("\n")[0].rstrip(".")

    @property
    def options(self) -> list[Argument]:
        """The command's own options, plus the common ones."""
        return [one for one in self.arguments if one.flags] + self.common_options

    @property
    def common_options(self) -> list[Argument]:
        """The options for connecting (--server, …) and printing (--json, …)."""
        timeout = f"how long to wait for a response (default: {self.timeout_s:g}s)"
        given = [
            Argument("--server HOST:PORT", f"comma-separated nodes (default: $DDB_SERVER or {DEFAULT_SERVER})"),
            REGISTRY,
            NO_DISCOVER,
            CREDENTIALS,
            Argument("--timeout TIME", timeout, seconds(0.001, 1e6)),
        ]
        printing = [
            Argument(f"-o, --output {'|'.join(self.formats)}", "the output format"),
            Argument("--json", "print the result as JSON", sets={"output": None}),
        ]
        return given * self.online + printing * self.json

    @property
    def positionals(self) -> list[Argument]:
        """The command's positional arguments, such as KEY and VALUE."""
        return [one for one in self.arguments if not one.flags]

    def option(self, flag: str) -> Argument | None:
        """Find the option called `flag`, or return None. An optional positional argument can be given as an option,
        too: `ddb scan --prefix a` means `ddb scan a`."""
        named = (one for one in self.positionals if one.is_optional and not one.is_many and flag == f"--{one.name}")
        return next((one for one in self.options if flag in one.flags), next(named, None))


GROUPS: Final = (
    {"keys.data": ("put", "get", "del", "scan", "count", "incr", "txn")},
    {
        "keys.changes": ("watch", "history", "diff"),
        "keys.undo": ("undo",),
        "keys.revert": ("revert",),
        "keys.purge": ("purge",),
    },
    {
        "locks.locks": ("lock", "elect", "lease"),
        "locks.holders": ("locks",),
        "locks.once": ("once",),
        "queues.queues": ("queue",),
    },
    {
        "import_export.export_data": ("export",),
        "import_export.import_data": ("import",),
        "import_export.mirror": ("mirror",),
    },
    {"consul": ("consul",)},
    {"cluster.backups": ("backup", "restore", "recover")},
    {
        "cluster.cluster": (
            "up",
            "status",
            "members",
            "ping",
            "transfer",
            "promote",
            "remove",
            "upgrade",
            "snapshot",
            "log",
        ),
        "cluster.doctor": ("doctor",),
    },
    {"cluster.invite": ("invite",), "cluster.users": ("user", "secure")},
    {"cluster.benchmark": ("bench",), "cluster.testing": ("verify", "sim")},
    {"shell.shell": ("shell",), "shell.completion": ("completion",)},
)
"""All commands, in the groups in which `ddb --help` lists them. Each group maps a module to the commands in it."""

COMMANDS: Final = {name: file for group in GROUPS for file, names in group.items() for name in names}
UNIX_ONLY: Final = ("lock", "elect", "once", "backup", "restore", "recover", "up", "invite", "verify", "sim", "consul")
"""The commands that control other processes, use the files of servers, or are servers."""
_LOADED: Final[dict[str, Command]] = {}


def runs_here(name: str) -> bool:
    """Whether the command `name` can run on this system."""
    return IS_UNIX or name not in UNIX_ONLY


def find(name: str) -> Command:
    """Load the command `name`. Its module is imported only on demand, which keeps the start of each command fast."""
    if not runs_here(name):
        return _unavailable(name)
    if name not in _LOADED:
        importlib.import_module(f"ddb.tools.cli.{COMMANDS[name]}")
    return _LOADED[name]


def _unavailable(name: str) -> Command:
    """A placeholder for a command that needs Unix, whose module can't be imported here. Running it raises an error."""

    def run(client: None, args: argparse.Namespace) -> int:
        raise DdbError(f"`ddb {name}` {NEEDS_UNIX}.")

    run.__name__, run.__doc__ = name, f"({NEEDS_UNIX})"
    return Command(run, (), (), online=False, json=False)


def command(*arguments: Argument, **more: Any) -> Callable[[Run], Run]:
    """Make a function a command. The other fields of `Command` are given by name."""

    def add(run: Run) -> Run:
        one = Command(run, arguments, **more)
        _LOADED[one.name] = one
        return run

    return add


def default_server() -> str:
    """The servers to use without --server: those in $DDB_SERVER, or else those in the file $DDB_CREDENTIALS, or else
    DEFAULT_SERVER."""
    return os.environ.get("DDB_SERVER") or servers_in(os.environ.get(VARIABLE)) or DEFAULT_SERVER


@contextlib.contextmanager
def switched_on(variable: str) -> Iterator[None]:
    """Set the environment `variable` to 1 during the `with` block, for this process and the programs that it starts."""
    before = os.environ.get(variable)
    os.environ[variable] = "1"
    try:
        yield
    finally:
        del os.environ[variable]
        os.environ.update({} if before is None else {variable: before})


def servers_in(credentials: str | None) -> str:
    """The comma-separated servers that the file `credentials` lists, or an empty string if no file is given. Raises
    BadRequest if the file can't be read or holds no credentials."""
    return ",".join(Credentials.load(credentials).servers) if credentials else ""


def with_ports(servers: str, look_up_s: float = 0.0) -> str:
    """Add the default port to each host without one in the comma-separated `servers`. Any typo looks like such a host,
    so with `look_up_s`, this raises UsageError unless its name resolves in that time."""
    completed = []
    for server in servers.split(","):
        completed.append(with_port(server))
        if look_up_s and completed[-1] != server:
            try:
                with looking_up(completed[-1].removeprefix(OF_REGISTRY)) as found:
                    found.result(look_up_s)
            except OSError, UnicodeError:
                host = server.strip().removeprefix(OF_REGISTRY)
                raise UsageError(f"The host name {host!r} does not resolve. Check it, or use an IP address.") from None
    return ",".join(completed)


# ------------------------------------------------------------------- kinds


def utf8(text: str) -> str:
    """Check that a key or prefix from the command line is valid UTF-8. Use it as an Argument's `kind`."""
    if not is_utf8(text):
        raise argparse.ArgumentTypeError(f"{os.fsencode(text)!r} is not UTF-8")
    return text


def integer(text: str) -> int:
    """Parse a whole number of any size or sign. Use it as an Argument's `kind`."""
    try:
        return int(text)
    except ValueError:
        wrong = f"{text!r} is not an integer" if len(text) < 1000 else "the number is too long"
        raise argparse.ArgumentTypeError(wrong) from None


# Other tools read a file for `@NAME`, and standard input for `-`. A user's text may look the same, so the next three
# kinds refuse to guess.


def plain_key(text: str) -> str:
    """Check a positional key. Use it as an Argument's `kind`."""
    advice = 'Use --key KEY for the key itself, or --key "$(cat FILE)" to read it from a file.'
    return _plain(utf8(text), "key", advice)


def plain_key_or_stdin(text: str) -> str | File:
    """Check one of several positional keys, where `-` is standard input. Use it as an Argument's `kind`."""
    advice = "Use --key KEY for the key itself, or --file PATH to read keys from a file."
    return STDIN if text == "-" else _plain(text, "key", advice)


def plain_value(text: str) -> str:
    """Check a positional value. Use it as an Argument's `kind`."""
    advice = "Use --value VALUE for the text itself, or --file PATH to read a file (--file - for standard input)."
    return _plain(text, "value", advice)


def _plain(text: str, what: str, advice: str) -> str:
    if text == "-":
        raise UsageError(f"The {what} - could mean standard input. {advice}")
    if text.startswith("@"):
        raise UsageError(f"The {what} starts with @, so it could mean a file. {advice}")
    return text


duration: Final = seconds(0.001, 1e9)
revision: Final = whole(0, (1 << 63) - 1)
positive: Final = whole(1, (1 << 63) - 1)

PREFIX: Final = Argument("[PREFIX]", "only keys with this prefix (default: all keys)", utf8, may_be_empty=True)
START: Final = Argument("--start KEY", "start at this key", utf8, may_be_empty=True)
END: Final = Argument("--end KEY", "stop before this key", utf8, may_be_empty=True)
QUIET: Final = Argument("-q, --quiet", "print only errors")
VALUE_OPTIONS: Final = (
    Argument("--value VALUE", "the value, even if it starts with @ or -", replaces="VALUE"),
    Argument("--file PATH", "read the value from a file, or - for standard input", file_to_read, replaces="VALUE"),
)


def key_range(args: argparse.Namespace) -> dict[str, str]:
    """Turn the arguments PREFIX, --start and --end into the fields of a scan request. Raises UsageError if PREFIX is
    combined with one of the other two."""
    if args.prefix is not None and (args.start is not None or args.end is not None):
        raise UsageError("PREFIX can't be combined with --start or --end.")
    return {name: getattr(args, name) for name in ("prefix", "start", "end") if getattr(args, name) is not None}


# ----------------------------------------------------------------- parsing


def split(argv: Sequence[str]) -> tuple[str, list[str]]:
    """Split a command line into the command's name, and the rest. Options may stand before the name."""
    skip = False
    for place, word in enumerate(argv):
        if skip or word.startswith("-"):
            skip = not skip and word in ("--server", *REGISTRY.flags, "--timeout", "--credentials", "-o", "--output")
        else:
            before = _without_server(argv[:place]) if word in ("up", "sim") else argv[:place]
            return word, [*before, *argv[place + 1 :]]
    return "", list(argv)


def _without_server(options: Sequence[str]) -> list[str]:
    """Remove --server, -ra, --timeout and --no-discover. `ddb up` and `ddb sim` start their own cluster and
    lack these options, but should still work for a user whose shell has `alias ddb='ddb --server HOST:PORT'`."""
    kept, left = [], deque(options)
    while left:
        word = left.popleft()
        flag, equals, _ = word.partition("=")
        if word in NO_DISCOVER.flags:
            continue
        if flag not in ("--server", *REGISTRY.flags, "--timeout"):
            kept.append(word)
        elif left and not equals:
            left.popleft()  # drop the option's value, too
    return kept


def own_words(words: Iterable[str]) -> Iterator[str]:
    """Yield the `words` that may be options: those before `--`, except for the user's text after --key or --value."""
    left = iter(words)
    while (word := next(left, "--")) != "--":
        yield word
        if word in _TEXT_OPTIONS:
            next(left, None)


def parse(command: Command, words: Iterable[str]) -> argparse.Namespace:
    """Parse the `words` after the command's name. Options may stand anywhere before `--`. Raises UsageError if an
    option is unknown, or if an argument is missing, invalid or one too many.

    For a command that connects, `discover` in the result says whether it may use addresses that the user has not given.
    """
    listed = [*command.options, *command.positionals]
    args = argparse.Namespace(**{argument.name: argument.default for argument in listed})
    given: list[str] = []
    replaced: dict[str, str] = {}  # by the name of a positional argument, the option that was given in its place
    left = deque(words)
    while left:
        word = left.popleft()
        if word == "--":
            # In `ddb lock -- COMMAND`, the first word of COMMAND must not be mistaken for the missing name of the lock.
            if not (given or replaced) and any("[--" in one.usage for one in command.positionals):
                raise UsageError(f"{command.positionals[0].value} is missing. Try: ddb {command.name} --help")
            if "-" in left and command.option("--key") and command.positionals[0].is_many:
                plain_key("-")  # `ddb del -- "$key"` must not read standard input
            given += left
            break
        # Editors and web pages often turn `--` into one long dash, which then gets pasted into the command line.
        pasted = re.match(r"-?[‐-―−]-?([a-z][a-z-]*)", word)
        if pasted and command.option(f"--{pasted[1]}"):
            raise UsageError(f"Write --{pasted[1]} with two plain dashes. {_dashes(command, word)}")
        if not re.match(OPTION, word):
            if not given:
                _refuse_foreign_subcommand(command, word)
            given.append(word)
            continue
        flag, equals, text = option_parts(command, word)
        option = command.option(flag)
        if option is None and " " in word:  # a word with a space is no option, but a value that begins with a dash
            given.append(word)
            continue
        if option is None:
            raise UsageError(_no_option(command, flag, word))
        if equals and option.reads_file:  # as in `ddb put bio "$text"`
            raise UsageError(
                f"{flag}=PATH could be a user's text. Write {flag} PATH as two words to read the file, "
                "or pass the text with --key or --value."
            )
        if not option.value:
            if equals:
                raise UsageError(f"{flag} takes no value. Leave out {equals}{text}.")
            vars(args).update({option.name: True, **option.sets})
        elif equals or (left and not (option.is_optional and left[0].startswith("-"))):
            if not equals and flag not in _TEXT_OPTIONS:
                _refuse_option_as_value(command, option, flag, left[0])
            value = option.convert(text if equals else left.popleft())
            if flag.startswith("--if-") and getattr(args, option.name) not in (None, value):
                raise UsageError(f"{flag} is given twice with conflicting values.")
            if option.replaces and option.is_many:  # keep the order of `get a --key b`
                setattr(args, option.name, [*getattr(args, option.name), *map(command.positionals[0].convert, given)])
                given.clear()
            elif option.replaces and option.name in replaced:
                raise UsageError(f"{option.replaces} is given twice, with {replaced[option.name]} and with {flag}.")
            if option.replaces or not option.flags:
                replaced[option.name] = flag
            setattr(args, option.name, [*getattr(args, option.name), value] if option.is_many else value)
            if option is REGISTRY:
                args.server = OF_REGISTRY + value
        elif option.is_optional and option.flags:
            setattr(args, option.name, ())
        else:
            hint = _hint(command, flag) if given else ""  # as in `del user/ --prefix`
            raise UsageError(f"{flag} needs a value" + (f". {hint}" if hint else f": {option.usage}"))
    _place(command, given, replaced, args)
    if command.json and args.output is not None:
        args.json = args.output == "json"
    if command.online:
        is_off = os.environ.get(NO_DISCOVER_VARIABLE, "").lower() in ("", "0", "false", "no", "off")
        args.discover = is_off and not args.no_discover
    return args


def option_parts(command: Command, word: str) -> tuple[str, str, str]:
    """Split an option into its flag, "=" and its value: `--limit=5` gives ("--limit", "=", "5"), and `-ojson` gives
    ("-o", "=", "json"). If no value is attached, the last two are empty."""
    short = command.option(word[:2])
    if short is not None and word[2:] in short.choices:
        return word[:2], "=", word[2:]
    return word.partition("=")


def _refuse_option_as_value(command: Command, option: Argument, flag: str, word: str) -> None:
    """Raise UsageError if the `word` after `flag` is another option, as in `--into $UNSET --dry-run`."""
    if word == "--" or command.option(option_parts(command, word)[0]):
        meant = f"{flag} ./{word}" if option.reads_file else f"{flag}={word}"
        raise UsageError(
            f"{flag} needs a value, but {word} follows it. Is a shell variable unset? "
            f"If {word} is the value, write {meant}"
        )


def _no_option(command: Command, flag: str, word: str) -> str:
    """The message for a `word` whose `flag` is no option of `command`."""
    if flag in ("--yes", "-y", "--force"):
        if command.option("--yes"):
            return f"`ddb {command.name}` has no option {flag}. To skip its question, use --yes."
        return f"`ddb {command.name}` does not ask for confirmation, so leave out {flag}."
    alike = [known for one in command.options for known in one.flags if _may_mean(flag, known)]
    advice = _hint(command, flag) or suggestion(flag, alike, 0) or _dashes(command, word)
    return f"`ddb {command.name}` has no option {flag}. {advice}"


def _refuse_foreign_subcommand(command: Command, word: str) -> None:
    """Raise UsageError if the first argument `word` is another tool's subcommand, as in `snapshot save`."""
    is_wrong = all(first.choices and word not in first.choices for first in command.positionals[:1])
    if is_wrong and (hint := _hint(command, word)):
        raise UsageError(f"`ddb {command.name}` has no subcommand {word!r}. {hint}")


def _hint(command: Command, word: str, *more: str) -> str:
    """The advice for a `word` that `command` can't take, if it is a habit from another tool."""
    # A single letter may be short for one of the command's own options, as in `del -a`.
    is_own = any(one.flags[-1].startswith(f"-{word}") for one in command.options)
    is_common = command.online and word.startswith("-") and not is_own
    if hints.for_arguments("cli", command.name, [word]):
        return hints.for_arguments("cli", command.name, [word, *more])
    return hints.for_arguments("cli", "*", [word] * is_common)


def _may_mean(typed: str, flag: str) -> bool:
    """Whether `typed` is a typo of `flag`, or one of its words, like --keys for --keys-only. People follow suggestions,
    and a wrong option may change what a write does. So a loose likeness, as of --yes and --bytes, is not enough."""
    typed, name = typed.strip("-").lower(), flag.strip("-")
    return typed in name.split("-") or (typed[0] == name[0] and bool(suggestion(typed, [name], 0.75)))


def _dashes(command: Command, word: str) -> str:
    """The advice for a `word` that looks like an option, but is none."""
    advice = f"See `ddb {command.name} --help`."
    return f"{advice} If {word} is a key or a value, put -- before it." if command.positionals else advice


def _place(command: Command, given: list[str], replaced: Mapping[str, str], args: argparse.Namespace) -> None:
    """Assign the `given` words to the positional arguments that no option has `replaced`, and store them in `args`.
    Raises UsageError if there are too few or too many words, or if one is invalid."""
    for argument in command.positionals:
        if not given and not argument.is_optional and argument.name not in replaced:
            raise UsageError(f"{argument.value} is missing. Try: ddb {command.name} --help")
        if argument.is_many:
            setattr(args, argument.name, [*getattr(args, argument.name), *map(argument.convert, given)])
            given = []
        elif given and argument.name not in replaced:
            setattr(args, argument.name, argument.convert(given.pop(0)))
    if given:
        if given[0] in ("|", ">"):
            hint = "`ddb shell` has no pipes."
        elif replaced:
            hint = " ".join(f"{flag} already gives the {name}." for name, flag in replaced.items())
        elif command.positionals:
            hint = command.too_many or "Quote text that contains spaces."
        else:
            hint = f"`ddb {command.name}` takes only options. See `ddb {command.name} --help`."
        raise UsageError(f"{given[0]!r} is one argument too many. {_hint(command, *given) or hint}")


def suggestion(word: str, known: Iterable[str], likeness_min: float) -> str:
    """Return "Did you mean …?" with the entry of `known` that is closest to `word`, or an empty string if none is
    close. A likeness of 1 means equal, and 0 that the two have no letter in common."""
    names = {one.strip("-"): one for one in known}
    close = difflib.get_close_matches(word.strip("-"), names, 1, likeness_min)
    return f"Did you mean {names[close[0]]}?" if close else ""
