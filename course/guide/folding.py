"""Folds the long lines of a program or a diff, so that it stays readable in a narrow terminal."""

import re
import textwrap

MARGIN = re.compile(r"(?:[-+] )? *")  # a diff's mark, and the indentation
TOKEN = re.compile(r"""f?"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|.""")  # a whole string, or one character
CONTINUATION = " " * 8  # deeper than a block, so that it can't be taken for one


def fold(code: str, width: int) -> str:
    """The same code in lines of at most `width`, unless a single word is too long."""
    rows, is_in_docstring = [], False
    for line in code.split("\n"):
        text = MARGIN.sub("", line, count=1)
        margin = line.removesuffix(text)
        if len(line) <= width:
            rows.append(line)
        elif is_in_docstring or text.startswith('"""'):
            rows += _prose(text, margin, width)
        else:
            rows += _statement(text, margin, width)
        is_in_docstring ^= line.count('"""') == 1
    return "\n".join(rows)


def _prose(text: str, margin: str, width: int) -> list[str]:
    return [margin + row for row in textwrap.wrap(text, max(width - len(margin), 20), break_on_hyphens=False)]


def _statement(text: str, margin: str, width: int) -> list[str]:
    """The comment moves above its line. The rest breaks at the spaces that have the fewest brackets around them."""
    rows, spaces, depth = [], {}, 0
    room = max(width - len(margin + CONTINUATION) - len('f""), '), 20)
    text = TOKEN.sub(lambda token: _split_string(token[0], room), text)
    for token in TOKEN.finditer(text):
        if token[0] == "#":
            rows = _prose(text[token.end() :].strip(), f"{margin}# ", width)
            text = text[: token.start()].rstrip()
            break
        depth += (token[0] in "([{") - (token[0] in ")]}")
        if token[0] == " ":
            spaces[token.start()] = depth
        elif token[0] in "([{":
            spaces[token.end()] = depth

    def quality(at: int) -> tuple[bool, int, int]:
        is_joint = text[at - 1] == "," or text.startswith((" and ", " or ", " if ", " else ", " for "), at)
        return is_joint, -spaces[at] if is_joint else spaces[at] > 0, at

    start, indent = 0, margin
    while len(indent) + len(text) - start > width:
        fitting = [at for at in spaces if start < at <= start + width - len(indent) - len(" \\")]
        if not fitting:
            break
        end = max(fitting, key=quality)
        rows.append(indent + text[start:end] + " \\" * (spaces[end] == 0))
        start, indent = end + (text[end] == " "), margin + CONTINUATION
    return [*rows, indent + text[start:]] if text else rows


def _split_string(token: str, room: int) -> str:
    """A long string as several adjacent ones, which Python joins again."""
    prefix, quote, content = token.removesuffix('"').partition('"')
    if not quote or prefix not in ("", "f") or len(content) <= room:
        return token
    parts = textwrap.wrap(content, room, drop_whitespace=False, break_long_words=False, break_on_hyphens=False)
    return " ".join(f'{prefix}"{part}"' for part in parts)
