"""Parses the program's source code, which the checker searches for the cause of a failure."""

import ast
from collections.abc import Collection
from importlib.util import decode_source
from pathlib import Path

Function = ast.FunctionDef | ast.AsyncFunctionDef


class Source:
    """A program's parsed source.

    A file that can't be parsed is treated as empty, because the crash report already explains the error.
    """

    def __init__(self, path: str) -> None:
        try:
            self._text = decode_source(Path(path).read_bytes())
            self.tree = ast.parse(self._text)
        except OSError, SyntaxError, ValueError:
            self._text, self.tree = "", ast.parse("")
        classes = [part for part in self.tree.body if isinstance(part, ast.ClassDef) and part.name == "Node"]
        self.in_node = classes[-1].body if classes else []
        self.methods = {part.name: part for part in self.in_node if isinstance(part, Function)}
        self._definitions: dict[str, ast.stmt] = {}
        for part in (*self.tree.body, *self.in_node):
            match part:
                case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.Assign([ast.Name(name)]):
                    self._definitions[name] = part

    def text_of(self, method: str) -> str:
        """Return the source of a `Node` method, including its comments."""
        return ast.get_source_segment(self._text, self.methods[method]) or ""

    def has_string(self, string: str) -> bool:
        """Return whether the code contains exactly this string literal."""
        return any(isinstance(part, ast.Constant) and part.value == string for part in ast.walk(self.tree))

    def reads(self, attribute: str) -> bool:
        """Return whether the code reads an attribute with this name."""
        parts = [part for part in ast.walk(self.tree) if isinstance(part, ast.Attribute) and part.attr == attribute]
        return any(isinstance(part.ctx, ast.Load) for part in parts)

    def words_in(self, method: str, unfollowed: Collection[str]) -> set[str]:
        """Return the names and strings in a method and, recursively, in the helpers and constants that it uses.

        The helpers and constants named in `unfollowed` are not searched.
        """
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
