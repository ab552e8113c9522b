"""Find the import statements of Python source, without running it."""

import ast
import warnings


def parse_nodes(source: bytes) -> list[ast.AST]:
    """Return all nodes of a source, or none if it is not valid Python."""
    try:
        with warnings.catch_warnings(action="ignore"):
            return list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError):  # the task that imports it reports the line
        return []


def list_imports(node: ast.AST, package: str) -> list[str]:
    """Return the dotted names of an import statement, or of a call that imports a literal name."""
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    if isinstance(node, ast.ImportFrom):
        # In a relative import, one dot is the package itself, and each further dot goes up one level.
        package_parts = package.split(".")
        base = package_parts[: len(package_parts) + 1 - node.level] if node.level else []
        return [".".join([*base, *filter(None, [node.module]), alias.name]) for alias in node.names]
    if isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Constant):
        function = getattr(node.func, "attr", "") or getattr(node.func, "id", "")
        return [str(node.args[0].value)] if function in ("import_module", "__import__") else []
    return []
