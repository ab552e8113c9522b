"""Find the paths that a module reads, as far as its source spells them out.

``modules`` watches these files for changes. A job reads them in place, so no snapshot holds them.

>>> list_read_paths(b'''
... LISTS = Path("lists")
... words = (LISTS / "stop.txt").read_text()
... table = pd.read_csv("names.csv")
... log = open("seen.txt", "a")
... ''')
('lists/stop.txt', 'names.csv')
"""

import ast
import functools
import itertools
import os
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from tokenmill.base.imports import parse_nodes

READER = re.compile(r"open|read|load|from_?file|genfromtxt", re.IGNORECASE)
"""Matches the name of a function that reads a file, such as ``read_csv`` or ``load_model``."""
_PATH_BUILDERS = ("Path", "PurePath", "join", "joinpath", "str", "abspath", "expanduser")
WRITE_MODE = re.compile(r"[wax][bt+]{0,2}|r[bt]?\+[bt]?")
_MAX_DEPTH = 30
_MAX_PATHS = 100
"""The limits for one expression."""


@functools.lru_cache(maxsize=256)  # a plan follows the same modules for every job
def list_read_paths(source: bytes) -> tuple[str, ...]:
    """Return the texts that a source passes to functions that read files, except those that it writes."""
    nodes = _omit_main_block(parse_nodes(source))
    module_texts = SourceTexts(nodes)
    read: set[str] = set()
    written: set[str] = set()
    for call in nodes:
        if not isinstance(call, ast.Call) or not READER.search(last_name(call.func)):
            continue
        arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
        if isinstance(call.func, ast.Attribute):  # as in `path.read_text()`
            arguments.append(call.func.value)
        texts = {text for argument in arguments for text in module_texts.evaluate(argument)}
        if "open" in last_name(call.func) and any(map(WRITE_MODE.fullmatch, texts)):
            written |= texts
        else:
            read |= texts
    return tuple(sorted(read - written))


def _omit_main_block(nodes: list[ast.AST]) -> list[ast.AST]:
    """Leave out the code that no job runs, and that often reads the run's output."""
    blocks = (node for node in nodes if isinstance(node, ast.If))
    main_blocks = (block for block in blocks if ast.unparse(block.test) == "__name__ == '__main__'")
    omitted = {node for block in main_blocks for statement in block.body for node in ast.walk(statement)}
    return [node for node in nodes if node not in omitted]


def _list_assignments(node: ast.AST) -> Iterator[tuple[str, ast.expr]]:
    """Yield the variables, attributes and parameters to which a node gives a value, each with that value."""
    if isinstance(node, ast.Assign):
        for target in node.targets:
            yield last_name(target), node.value
    elif isinstance(node, ast.AnnAssign) and node.value:
        yield last_name(node.target), node.value
    elif isinstance(node, ast.For | ast.comprehension):
        yield last_name(node.target), node.iter
    elif isinstance(node, ast.arguments):
        positional = zip(reversed([*node.posonlyargs, *node.args]), reversed(node.defaults), strict=False)
        for parameter, default in [*positional, *zip(node.kwonlyargs, node.kw_defaults, strict=True)]:
            if default:
                yield parameter.arg, default


def last_name(node: ast.expr) -> str:
    """Return the name of a variable or an attribute, or "" for another expression."""
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""


class SourceTexts:
    """Evaluates the expressions of a module that are built from literals alone.

    Scopes are ignored: a variable may have any value that the module assigns to its name.
    """

    def __init__(self, nodes: Sequence[ast.AST]) -> None:
        self._values: dict[str, list[ast.expr]] = defaultdict(list)
        for name, value in itertools.chain.from_iterable(map(_list_assignments, nodes)):
            self.assign(name, value)
        self._texts: dict[str, list[str]] = {}

    def assign(self, name: str, value: ast.expr) -> None:
        """Add a value that a variable may have. Call this before ``evaluate``."""
        self._values[name].append(value)

    def evaluate(self, node: ast.expr, depth: int = 0) -> list[str]:
        """Return the texts that an expression may stand for."""
        if isinstance(node, ast.Constant):
            return [node.value] if isinstance(node.value, str) else []
        if depth > _MAX_DEPTH:
            return []

        def evaluate_each(parts: Sequence[ast.expr]) -> list[list[str]]:
            return [self.evaluate(part, depth + 1) for part in parts]

        def combine(parts: Sequence[ast.expr]) -> Iterator[tuple[str, ...]]:
            return itertools.product(*evaluate_each(parts))

        texts: Iterable[str] = ()
        if name := last_name(node):
            if name not in self._texts:
                self._texts[name] = []  # a value may refer to its own variable
                self._texts[name] = list(itertools.chain(*evaluate_each(self._values[name])))
            texts = self._texts[name]
        elif isinstance(node, ast.List | ast.Tuple):
            texts = itertools.chain(*evaluate_each(node.elts))
        elif isinstance(node, ast.FormattedValue):
            texts = self.evaluate(node.value, depth + 1)
        elif isinstance(node, ast.JoinedStr):
            texts = map("".join, combine(node.values))
        elif isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
            texts = map("".join, combine([node.left, node.right]))
        elif isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div):
            texts = itertools.starmap(os.path.join, combine([node.left, node.right]))
        elif isinstance(node, ast.Call) and last_name(node.func) in _PATH_BUILDERS and node.args:
            texts = itertools.starmap(os.path.join, combine(node.args))
        return list(itertools.islice(texts, _MAX_PATHS))
