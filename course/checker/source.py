"""The text of the program, in which the check looks for the cause of a failure."""

import ast
import threading
from collections.abc import Collection
from importlib.util import decode_source
from pathlib import Path

Function = ast.FunctionDef | ast.AsyncFunctionDef

_parsing = threading.Lock()


def parse(text: str) -> ast.Module:
    """`ast.parse` for code that runs in threads: in Python 3.11.2, overlapping calls raise SystemError (gh-106905)."""
    with _parsing:
        return ast.parse(text)


class Source:
    """A program that can't be parsed counts as empty, because its crash says all there is to say."""

    def __init__(self, path: str) -> None:
        try:
            self._text = decode_source(Path(path).read_bytes())
            self.tree = parse(self._text)
        except (OSError, SyntaxError, ValueError):
            self._text, self.tree = "", parse("")
        classes = [part for part in self.tree.body if isinstance(part, ast.ClassDef) and part.name == "Node"]
        self.in_node = classes[-1].body if classes else []
        self.methods = {part.name: part for part in self.in_node if isinstance(part, Function)}
        self._definitions: dict[str, ast.stmt] = {}
        for part in (*self.tree.body, *self.in_node):
            match part:
                case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.Assign([ast.Name(name)]):
                    self._definitions[name] = part

    def text_of(self, method: str) -> str:
        """A method of `Node`, with its comments."""
        return ast.get_source_segment(self._text, self.methods[method]) or ""

    def has_string(self, string: str) -> bool:
        """Whether the code has exactly this string."""
        return any(isinstance(part, ast.Constant) and part.value == string for part in ast.walk(self.tree))

    def reads(self, attribute: str) -> bool:
        """Whether the code reads an attribute of this name."""
        parts = [part for part in ast.walk(self.tree) if isinstance(part, ast.Attribute) and part.attr == attribute]
        return any(isinstance(part.ctx, ast.Load) for part in parts)

    def words_in(self, method: str, unfollowed: Collection[str]) -> set[str]:
        """The names and strings in a method, and in the helpers and constants that it uses, except the `unfollowed`."""
        words: set[str] = set()
        waiting: list[ast.stmt] = [self.methods[method]]
        while waiting:
            for part in ast.walk(waiting.pop()):
                match part:
                    case ast.Name(word) | ast.Attribute(_, word) | ast.Constant(str(word)) | ast.keyword(str(word)):
                        if word not in words and word not in unfollowed and word in self._definitions:
                            waiting.append(self._definitions[word])
                        words.add(word)
        return words
