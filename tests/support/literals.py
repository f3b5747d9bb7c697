"""Reads the texts of messages from the source code."""

import ast
import re


def template(node, names):
    """The text of a literal. Constants are filled in, since a changed limit changes the text; variables become `{}`."""
    if isinstance(node, ast.Constant):
        return node.value.decode("latin-1") if isinstance(node.value, bytes) else str(node.value)
    if isinstance(node, ast.JoinedStr):
        return "".join(template(part, names) for part in node.values)
    inner = list(ast.walk(node.value))
    if all(one.id.isupper() and one.id in names for one in inner if isinstance(one, ast.Name)):
        return eval(ast.unparse(ast.JoinedStr([node])), dict(names))
    words = "|".join(one.value for one in inner if isinstance(one, ast.Constant) and isinstance(one.value, str))
    conversion = f"!{node.conversion:c}" if node.conversion > 0 else ""
    return "{" + words + conversion + (f":{template(node.format_spec, names)}" if node.format_spec else "") + "}"


def texts(node, names, error=""):
    """All prose and pieces of JSON under `node`, each with the code of the error that it is passed to."""
    match node:
        case ast.Expr(ast.Constant()) | ast.Assert() | ast.Call(ast.Name("invariant")):
            return
        case ast.Constant(str() | bytes()) | ast.JoinedStr():
            if re.search(r'[ "…]', text := template(node, names)):
                yield error + text
            return
        case ast.Call(ast.Name(called)) if hasattr(names.get(called), "code"):
            error = f"{names[called].code}: "
    for child in ast.iter_child_nodes(node):
        yield from texts(child, names, error)
