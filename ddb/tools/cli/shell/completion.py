"""Completion of commands, options and keys, in bash, in zsh and in `ddb shell`.

bash and zsh hand the line to `ddb completion`, so all three use the same function. Keys are completed level by
level, like paths: below `user/` come `user/7/` and `user/8/`. If the database doesn't answer within COMPLETION_S, no
keys are offered.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import re
import shlex
import time
from collections.abc import Iterator, Sequence
from typing import Final
from urllib.parse import unquote

from ddb.client.bare import follow_registry
from ddb.client.generated.client import Client, connect
from ddb.client.recipe_keys import ROOT
from ddb.errors import DdbError
from ddb.protocol.commands import prefix_end
from ddb.protocol.queue_keys import escaped
from ddb.tools.cli.arguments import (
    COMMANDS,
    CREDENTIALS,
    DEFAULT_SERVER,
    NO_DISCOVER,
    Argument,
    Command,
    command,
    default_server,
    find,
    servers_in,
    split,
    with_ports,
)
from ddb.tools.cli.console import OK, say, say_verbatim
from ddb.util.ranges import seconds

COMPLETION_S: Final = 0.5
RECIPES: Final = {  # the arguments of commands that name a recipe, with its kinds
    ("queue", "QUEUE"): ("queue",),
    ("once", "NAME"): ("once",),
    ("locks", "LOCK"): ("lock", "rwlock", "election", "semaphore", "once"),
}
CANDIDATES_MAX: Final = 60

# macOS has bash 3.2, without mapfile and compopt. There, only the space after a completed file name is missing.
SCRIPTS: Final = {
    "bash": """\
# ddb's completion for bash. In ~/.bashrc: eval "$(ddb completion bash)"
_ddb() {
    local line
    COMPREPLY=()
    while IFS= read -r line; do
        COMPREPLY+=("$line")
    done < <("$1" completion bash -- "${COMP_LINE:0:COMP_POINT}" 2>/dev/null)
    ((${#COMPREPLY[@]})) || compopt +o nospace 2>/dev/null
}
complete -o default -o nospace -F _ddb ddb""",
    "zsh": """\
# ddb's completion for zsh. In ~/.zshrc, after compinit: eval "$(ddb completion zsh)"
_ddb() {
    local -a found
    found=("${(@f)$("${words[1]}" completion zsh -- "${(j: :)words[1,CURRENT]}" 2>/dev/null)}")
    if [[ -n $found ]]; then compadd -Q -S '' -- "${found[@]}"; else _files; fi
}
compdef _ddb ddb""",
}


@command(
    Argument("bash|zsh|keys", "your shell, or `keys` to list key completions"),
    Argument("[LINE]", "the partial command line or key to complete", may_be_empty=True),
    Argument("--server HOST:PORT", f"the nodes to query (default: $DDB_SERVER or {DEFAULT_SERVER})"),
    NO_DISCOVER,  # has no effect here, but is accepted because a shell alias for ddb may include it
    CREDENTIALS,
    Argument(
        "--timeout TIME",
        f"timeout for key lookups (default: {COMPLETION_S:g}s)",
        seconds(0.001, 1e6),
        COMPLETION_S,
    ),
    examples=("ddb completion bash", "ddb completion keys user/"),
    online=False,
    json=False,
)
def completion(_: None, args: argparse.Namespace) -> int:
    """Print a shell completion script for commands, options and keys.

    Add the line for your shell to its startup file:

      eval "$(ddb completion bash)"  # ~/.bashrc
      eval "$(ddb completion zsh)"   # ~/.zshrc, after compinit
    """
    if args.choice == "keys":
        _say_keys(args)
    elif args.line is None:
        say_verbatim(SCRIPTS[args.choice])
    else:
        for line in _for_shell(args):
            say(line)
    return OK


def _say_keys(args: argparse.Namespace) -> None:
    """Print the completions of a key, each up to its next slash. An error would disturb the line that the user types,
    so none is shown."""
    with _connected(args.server, args.credentials) as client, contextlib.suppress(DdbError):
        for level in levels(client, args.line or "", args.timeout):
            if "\n" not in level:
                say(level)


def _connected(server: str | None, credentials: str | None) -> Client:
    servers = with_ports(server or servers_in(credentials) or default_server())
    client = connect(servers, credentials=credentials, discover=False)
    follow_registry(client)
    return client


def _for_shell(args: argparse.Namespace) -> Iterator[str]:
    """The completions of the last word of the line, quoted for a shell."""
    (_, *given), begun, start = last_word(args.line)
    typed = args.line[start:]
    is_quoted = typed[:1] in ("'", '"')
    is_bash = args.choice == "bash"
    # bash starts a new word after each : or =, and replaces only that last part. So print only the part from there on.
    parted = max(typed.rfind(":"), typed.rfind("=")) + 1 if is_bash else 0
    values = dict(itertools.pairwise(given))
    registry = values.get("-ra") or values.get("--registry")
    server = f"registry={registry}" if registry else values.get("--server", args.server)
    with _connected(server, values.get("--credentials", args.credentials)) as client:
        for text, is_whole in offers(client, given, begun, args.timeout):
            # Skip candidates that are unsafe to insert. For example, the shell would run a $(…) within double quotes.
            if not re.search(r"""[\n'"$`\\!]""" if is_quoted else r"\n", text):
                quoted = typed[0] + text if is_quoted else re.sub(r"([^\w@%+=:,./-])", r"\\\1", text)
                yield quoted[parted:] + " " * is_whole


def last_word(line: str) -> tuple[list[str], str, int]:
    """Split a command line that is still being typed.

    Returns the finished words, the last word without its quotes, and the position where that word begins. If the line
    ends with a space, the last word is empty.
    """
    start = 0
    for blank in re.finditer(r"\s", line):
        with contextlib.suppress(ValueError):  # raised if this space is inside quotes, where it ends no word
            shlex.split(line[: blank.start()])
            start = blank.end()
    for closing in ("x", "x'", 'x"'):
        with contextlib.suppress(ValueError):
            *before, last = shlex.split(line + closing)
            return before, last[:-1], start
    raise AssertionError("one of them closes the last quote")


def offers(client: Client, given: Sequence[str], begun: str, timeout_s: float = COMPLETION_S) -> list[tuple[str, bool]]:
    """The completions of the partial word `begun`, which follows the words `given`.

    Each comes with a flag that says whether it is a finished word, after which the shell should add a space.
    """
    name, words = split(given)
    if not name or name == "help":
        return [(one, True) for one in sorted(COMMANDS) if one.startswith(begun)]
    if name not in COMMANDS:
        return []
    one = find(name)
    asking = one.option(words[-1]) if words else None
    if asking is None or not asking.value:
        if begun.startswith("-"):
            flags = [option.flags[-1] for option in one.options]
            return [(flag, True) for flag in flags if flag.startswith(begun)]
        asking = _positional(one, words)
    if asking is None:
        return []
    with contextlib.suppress(DdbError):
        if asking.value in ("KEY", "PREFIX"):
            return [(key, False) for key in levels(client, begun, timeout_s)]
        if kinds := RECIPES.get((name, asking.value)):
            roots = [f"{ROOT}{kind}/" for kind in kinds]
            parts = [key[len(root) :] for root in roots for key in levels(client, root + escaped(begun), timeout_s)]
            return [(unquote(part[:-1]), True) for part in parts if part.endswith("/")]
        if asking.value == "NAME":
            names = sorted(member.name for member in client.members(timeout_s=timeout_s))
            return [(member, True) for member in names if member.startswith(begun)]
    return [(choice, True) for choice in asking.choices if choice.startswith(begun)]


def _positional(one: Command, words: Sequence[str]) -> Argument | None:
    """The positional argument that the user will type next, after these `words`. None if the command takes no more."""
    count, skip = 0, False
    for word in words:
        option = one.option(word)
        count += option is None and not skip
        skip = not skip and option is not None and bool(option.value)
    replaced = {option.name for option in map(one.option, words) if option and option.replaces}
    unnamed = [argument for argument in one.positionals if argument.is_many or argument.name not in replaced]
    left = unnamed[count:] or [last for last in one.positionals[-1:] if last.is_many]
    return left[0] if left else None


def levels(client: Client, prefix: str, timeout_s: float = COMPLETION_S) -> Iterator[str]:
    """Yield the completions of `prefix` in order, each up to the next slash: for `user/`, the keys `user/7/name` and
    `user/7/age` both give `user/7/`. Raises a DdbError if a scan fails, or `timeout_s` runs out.

    If there are more than CANDIDATES_MAX, the rest is skipped except for the very last one. The shell inserts the
    prefix that all candidates share, and without the last one it might insert too much.
    """
    deadline = time.monotonic() + timeout_s
    start, end = prefix, prefix_end(prefix)
    for number in range(CANDIDATES_MAX + 1):
        page = client.scan(
            start=start,
            end=end,
            limit=1,
            keys_only=True,
            read="stale",
            reverse=number == CANDIDATES_MAX,
            timeout_s=max(deadline - time.monotonic(), 0.001),
        )
        if not page.items:
            return
        key = page.items[0].key
        slash = key.find("/", len(prefix)) + 1
        level = key[:slash] if slash else key
        yield level
        following = prefix_end(level) if slash else level + "\0"
        if following is None:
            return
        start = following
