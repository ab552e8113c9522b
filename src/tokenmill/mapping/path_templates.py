"""Find the templates of the paths that a mapped function passes to readers such as ``pd.read_parquet``.

A native library raises no audit event, so ``opened_files`` misses its files. Their paths are read from the
function's source instead. A *template* is a glob pattern with *fields*, which stand for the item or its parts
as in ``str.format``. Each value that only the running function knows becomes a wildcard:

    def count(day):
        pd.read_parquet(f"days/{day:03d}.parquet")          days/{0:03d}.parquet
        pd.read_parquet(TABLES / f"{day - 1}.parquet")      tables/*.parquet

In a template, the braces of a field are control characters, since a path may have braces of its own. So is
the wildcard for a computed value, since only a ``*`` of the source shows that all matches are read.
"""

import ast
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence

from tokenmill.executors.frozen.read_paths import READER, WRITE_MODE, SourceTexts, last_name

FunctionNode = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda

FIELD = re.compile("\x02([^\x03]*)\x03")
"""Matches a field. The group has the text after the 0, such as ``[name]`` or ``:03d``."""
COMPUTED = "\x04"
"""The wildcard for a value that only the running function knows."""
_ITEM = "\x02\x03"
_NATIVE_READER = re.compile(rf"{READER.pattern}|scan_|file$|dataset|connect|memory_map", re.IGNORECASE)
_QUERY = re.compile(r"sql|execute|query")
"""Matches the name of a function that takes SQL, in which paths are quoted."""
_OTHER_CALL = re.compile(
    r"write|save|^to(?:_|file$)|^copy|(?:down|up)load|temporary|^is_?file$|^read_(?:text|bytes)$", re.I
)
"""Matches the names that only look like those of native readers, such as ``write_dataset``."""
_OUTPUT_KEYWORD = re.compile(r"cache|^out|^dest")
_SAME_PATH_METHODS = ("absolute", "as_posix", "expanduser", "resolve")
_PLACEHOLDER = re.compile(r"\{[^{}]*\}|%(?:\(\w+\))?[\d.]*[sdif]")


def list_templates(
    functions: Sequence[FunctionNode],
    variables: Mapping[str, Sequence[str]],
    members: Mapping[str, Sequence[str]],
    bound_names: Collection[str],
) -> list[str]:
    """Return the templates of the paths that some functions read and do not open for writing.

    Args:
        functions: the mapped function and its helpers.
        variables: the texts of their globals, closures and bound arguments, by name.
        members: the texts in the attributes and dictionaries that they can reach, by name or key.
        bound_names: the parameters that ``functools.partial`` has bound, and which so do not get the item.
    """
    nodes = [node for function in functions for node in ast.walk(function)]
    templates = _Templates(nodes, members)
    for name, values in variables.items():
        templates.assign(name, ast.List([ast.Constant(text) for text in values]))
    for name, value in (*_list_parameters(functions, nodes, bound_names), *_list_other_assignments(nodes)):
        templates.assign(name, value)

    read: set[str] = set()
    written: set[str] = set()
    for call in nodes:
        if not isinstance(call, ast.Call) or _OTHER_CALL.search(last_name(call.func)):
            continue
        name = last_name(call.func)
        keywords = (keyword for keyword in call.keywords if not _OUTPUT_KEYWORD.search(keyword.arg or ""))
        arguments = [*call.args, *(keyword.value for keyword in keywords)]
        texts = (text for argument in arguments for text in templates.evaluate(argument))
        if _NATIVE_READER.search(name):
            paths = set(texts)
            if any(map(WRITE_MODE.fullmatch, paths)):
                written |= paths
            elif not (isinstance(call.func, ast.Name) and name == "open"):
                read |= paths
        elif _QUERY.search(name):
            read.update(path for text in texts for path in re.findall(r"'([^'\s]+\.\w+)'", text))
    # A template without a word of its own, such as */*, would match unrelated files.
    return sorted(template for template in read - written if re.search(r"\w", FIELD.sub("", template)))


def _list_parameters(
    functions: Sequence[FunctionNode], nodes: Sequence[ast.AST], bound_names: Collection[str]
) -> Iterator[tuple[str, ast.expr]]:
    """Yield each parameter with the values that it may get: the item, an argument of a call, or anything."""
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    num_mentions = Counter(last_name(node) for node in nodes if isinstance(node, ast.Name | ast.Attribute))
    for function in (node for node in nodes if isinstance(node, FunctionNode)):
        name = getattr(function, "name", "<lambda>")
        positional = [*function.args.posonlyargs, *function.args.args]
        parameters = [parameter.arg for parameter in positional if parameter.arg not in ("self", "cls")]
        own_calls = [call for call in calls if last_name(call.func) == name]
        for call in own_calls:
            yield from zip(parameters, call.args, strict=False)
            yield from ((keyword.arg or "", keyword.value) for keyword in call.keywords)
        if function in functions and not num_mentions[name]:  # only the map calls it
            unbound = [parameter for parameter in parameters if parameter not in bound_names]
            yield from ((parameter, ast.Constant(_ITEM)) for parameter in unbound[:1])
        elif not own_calls or num_mentions[name] > len(own_calls):  # it is passed on, as to `sorted`
            yield from ((parameter, ast.Constant(COMPUTED)) for parameter in parameters)


def _list_other_assignments(nodes: Sequence[ast.AST]) -> Iterator[tuple[str, ast.expr]]:
    """Yield the variables that statements such as ``name, seed = item`` set, with their values."""
    for node in nodes:
        if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Tuple):
            for index, target in enumerate(node.targets[0].elts):
                yield last_name(target), ast.Subscript(node.value, ast.Constant(index))
        elif isinstance(node, ast.AugAssign | ast.NamedExpr):
            yield last_name(node.target), ast.Constant(COMPUTED)
        elif isinstance(node, ast.For | ast.comprehension) and isinstance(node.target, ast.Tuple):
            yield from ((last_name(target), ast.Constant(COMPUTED)) for target in node.target.elts)


class _Templates(SourceTexts):
    """Evaluates expressions to templates. An expression that is not understood becomes a wildcard."""

    def __init__(self, nodes: Sequence[ast.AST], members: Mapping[str, Sequence[str]]) -> None:
        super().__init__(nodes)
        self._members = members
        loops = (node for node in nodes if isinstance(node, ast.For | ast.comprehension))
        self._iterables = {loop.iter for loop in loops}

    def evaluate(self, node: ast.expr, depth: int = 0) -> list[str]:
        """Return the templates that an expression may stand for."""
        templates = self._evaluate_form(node, depth)
        # A loop over the item, or a sum of numbers such as `day + 1`, has other values than its fields.
        if node in self._iterables or isinstance(node, ast.BinOp):
            templates = [
                template if FIELD.sub("", template).strip(COMPUTED) else COMPUTED for template in templates
            ]
        distinct = dict.fromkeys(re.sub(f"{COMPUTED}+", COMPUTED, template) for template in templates)
        return list(distinct) or [COMPUTED]

    def _evaluate_form(self, node: ast.expr, depth: int) -> list[str]:
        match node:
            case ast.Attribute(value=owner, attr=name):
                return self._select(owner, f".{name}", depth) or list(self._members.get(name, ()))
            case ast.Subscript(value=owner, slice=ast.Constant(value=str() | int() as key)):
                return self._select(owner, f"[{key}]", depth) or list(self._members.get(str(key), ()))
            case ast.FormattedValue(value=value, format_spec=ast.JoinedStr(values=[ast.Constant(spec)])):
                return self._select(value, f":{spec!s}", depth)
            case ast.ListComp(elt=element) | ast.GeneratorExp(elt=element):
                return self.evaluate(element, depth + 1)
            case ast.IfExp(body=first, orelse=second):
                return [*self.evaluate(first, depth + 1), *self.evaluate(second, depth + 1)]
        return self._evaluate_call(node, depth)

    def _evaluate_call(self, node: ast.expr, depth: int) -> list[str]:
        """Evaluate the methods of strings and paths, and leave other expressions to the base class."""
        match node:
            case ast.BinOp(left=form, op=ast.Mod()) | ast.Call(func=ast.Attribute(value=form, attr="format")):
                return [_PLACEHOLDER.sub(COMPUTED, text) for text in self.evaluate(form, depth + 1)]
            case ast.Call(func=ast.Attribute(value=ast.Constant(), attr="join")):  # as in "_".join(words)
                return []
            case ast.Call(func=ast.Attribute(value=folder, attr="joinpath"), args=parts):
                return self.evaluate(ast.Call(ast.Name("Path"), [folder, *parts], []), depth + 1)
            case ast.Call(func=ast.Attribute(value=path, attr=method), args=[]) if (
                method in _SAME_PATH_METHODS
            ):
                return self.evaluate(path, depth + 1)
        return super().evaluate(node, depth)

    def _select(self, owner: ast.expr, suffix: str, depth: int) -> list[str]:
        """Return the fields for an attribute, a key or a format of ``owner``, if it comes from the item."""
        fields = [FIELD.fullmatch(template) for template in self.evaluate(owner, depth + 1)]
        if not any(fields):
            return []
        return [f"\x02{field[1]}{suffix}\x03" if field else COMPUTED for field in fields]
