"""Extracts message strings from source code."""

import ast
import re


def template(node, names):
    """Return the text of a string literal, with variables replaced by `{}`.

    Constants are replaced by their values, because changing a limit changes the message.
    """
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
    """Yield every prose string and JSON fragment under `node`.

    If a string is an argument to an error's constructor, it is prefixed with that error's code.
    """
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
