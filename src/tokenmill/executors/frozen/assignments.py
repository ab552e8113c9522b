"""Refuse a function that depends on state of the calling process which its tasks would not have.

A task imports the user's modules afresh, so an assignment such as ``settings.LIMIT = 5`` in the calling
script is lost, and every task starts a seeded random generator from the same state. Importing a module again
to compare it could take minutes or have side effects, so only the modules' source is read. Code is followed
by name: a function that mentions ``load`` is taken to reach every function and class called ``load``, in the
modules that it mentions or whose imports it uses.
"""

import ast
import contextlib
import dis
import functools
import inspect
import itertools
import sys
import types
import warnings
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path

from tokenmill.errors import ConfigError
from tokenmill.executors.frozen.pickles import Digester, is_generator

_MUTATORS = frozenset(
    {"add", "append", "clear", "discard", "extend", "insert", "pop", "remove", "setdefault", "sort", "update"}
)
_SEEDING_METHODS = frozenset({"seed", "manual_seed", "setstate", "set_state"})
_SEEDING_FUNCTIONS = frozenset({"seed_everything", "set_seed"})
_GENERATOR_CLASSES = frozenset({"Random", "RandomState", "default_rng"})
_ANY_MODULE = ""
_STAR = "*"
"""The name that ``from module import *`` binds, which every function is taken to use."""
_Write = tuple[str, str]
"""The module and the name of a variable that some code changes. The module may be ``_ANY_MODULE``."""


class ModuleState:
    """The variables of the user's modules, and the use that a pickled function makes of them.

    Args:
        digester: has digested the function.
        places: the file or folder of each top-level module that the function needs.
    """

    def __init__(self, digester: Digester, places: Sequence[str]) -> None:
        self._digester = digester
        top_level_names = {Path(place).stem for place in places}
        self._modules = sorted(
            name for name in list(sys.modules) if name.partition(".")[0] in top_level_names
        )
        self._parse = functools.cache(_parse_module)
        self._find_definitions = functools.cache(self._index_definitions)
        first_names = {
            name for code in digester.code_objects for name in (*code.co_names, *_list_strings(code))
        }
        for module, qualified_name in digester.imported:
            if module in self._modules:
                first_names.update(module.split("."), qualified_name.split("."))
        for module in digester.modules.intersection(self._modules):
            first_names.update(module.split("."))
        self._used_names, self._writes = self._follow(first_names)
        self._bodies = {module: self._parse(module) for module in self._list_modules(self._used_names)}
        self._reseeded = set(self._list_reseeded())

    def refuse_lost_assignments(self, where: str) -> None:
        """Raise ConfigError if the function reads a module variable that was changed after the import."""
        if not self._bodies:
            return
        assigned_by_function = {
            instruction.argval
            for code in self._digester.code_objects
            for instruction in dis.get_instructions(code)
            if instruction.opname == "STORE_ATTR"
        }
        lost = [
            f"{module}.{name}"
            for module, name in self._list_changed_variables()
            if name not in assigned_by_function
        ]
        if lost:
            raise ConfigError(
                "tasks import your modules again, so they would not get this process's value of "
                + ", ".join(lost),
                where=where,
                fix="assign the value inside the function, or pass it as an argument with functools.partial",
            )

    def refuse_shared_generators(self, where: str) -> None:
        """Raise ConfigError if every task would draw the same numbers from a random generator."""
        own_generators = self._digester.generators - self._reseeded
        generators = sorted({*own_generators, *self._list_seeded_generators()})
        if generators:
            raise ConfigError(
                f"each task would get a copy of the random generator {', '.join(generators)}, "
                "so items would draw the same numbers",
                where=where,
                fix="create it inside the function with a seed for each item, as in random.Random(item)",
            )

    def _follow(self, first_names: Iterable[str]) -> tuple[set[str], set[_Write]]:
        """Return the names that the definitions behind some names use, and the variables that they change."""
        names = {*first_names, _STAR}
        writes: set[_Write] = set()
        visited: set[tuple[str, ast.AST]] = set()
        while waiting := set(self._list_definitions(names)) - visited:
            visited |= waiting
            for module, definition in waiting:
                nodes = list(ast.walk(definition))
                names.update(_list_names(nodes), _list_imported_names(nodes))
                writes.update(_list_mutations(nodes))
                writes.update(
                    (module, name) for node in nodes if isinstance(node, ast.Global) for name in node.names
                )
        return names, writes

    def _list_modules(self, names: Collection[str]) -> list[str]:
        """Return the user's modules whose own name, without its package, is among some names."""
        return [module for module in self._modules if _last_part(module) in names]

    def _list_definitions(self, names: set[str]) -> Iterator[tuple[str, ast.AST]]:
        """Yield the definitions of some names, in the modules that are among those names."""
        for module in self._list_modules(names):
            definitions = self._find_definitions(module)
            yield from ((module, node) for name in names & definitions.keys() for node in definitions[name])

    def _index_definitions(self, module: str) -> dict[str, list[ast.AST]]:
        """Return a module's functions, classes and imports, by the name that each of them binds."""
        definitions: dict[str, list[ast.AST]] = defaultdict(list)
        for node in _walk(self._parse(module)):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                definitions[node.name].append(node)
            elif isinstance(node, ast.Import | ast.ImportFrom):
                for alias in node.names:
                    single_import = ast.ImportFrom(getattr(node, "module", None), [alias], 0)
                    definitions[alias.asname or alias.name.partition(".")[0]].append(single_import)
        return definitions

    def _list_changed_variables(self) -> Iterator[tuple[str, str]]:
        """Yield the used variables that have another value now than after the import of their module."""
        # This reads all modules of the user's packages, so it waits until a variable differs.
        find_import_writes = functools.cache(self._find_import_writes)
        caller_writes = set(list_caller_assignments(self._bodies))
        for module, body in self._bodies.items():
            variables = vars(sys.modules[module])
            literals = {name: value for statement in body for name, value in _read_literal(statement)}
            assigned = {name for owner, name in caller_writes if owner == module}
            for name in sorted({*literals, *assigned} & variables.keys() & self._used_names):
                keys = {(module, name), (_ANY_MODULE, name)}
                is_equal = name in literals and not _differs(variables[name], literals[name])
                if is_equal and name not in assigned:
                    continue
                is_constant = name in literals and find_import_writes().isdisjoint(keys)
                if is_constant and is_equal:
                    continue
                # A variable that the function itself changes is a cache or a counter, which each task keeps.
                if name in assigned or (is_constant and self._writes.isdisjoint(keys)):
                    yield module, name

    def _find_import_writes(self) -> set[_Write]:
        """Return the variables that importing the modules changes, other than by assigning a literal."""
        names = set(map(_last_part, self._modules))
        writes: set[_Write] = set()
        for module in self._modules:
            body = self._parse(module)
            nodes = [
                node for statement in body if not _read_literal(statement) for node in _walk_import(statement)
            ]
            names.update(_list_names(nodes))
            writes.update(_list_mutations(nodes))
            for node in nodes:
                if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                    writes.add((module, node.id))
                elif isinstance(node, ast.alias):  # as in `from local_settings import *`
                    overridden = vars(sys.modules[module]) if node.name == "*" else [node.asname or node.name]
                    writes.update((module, name) for name in overridden)
        return writes | self._follow(names)[1]

    def _list_reseeded(self) -> Iterator[str]:
        """Yield the names of the generators that the function seeds itself, as in ``rng.seed(item)``."""
        for code in self._digester.code_objects:
            if not _SEEDING_METHODS.isdisjoint(code.co_names):
                pairs = itertools.pairwise(instruction.argval for instruction in dis.get_instructions(code))
                yield from (str(owner) for owner, method in pairs if str(method) in _SEEDING_METHODS)
        definitions = (node for _, node in self._list_definitions(self._used_names))
        for node in _walk(definitions):
            if isinstance(node, ast.Attribute) and node.attr in _SEEDING_METHODS:
                yield from _list_names([node.value])
        if not _SEEDING_FUNCTIONS.isdisjoint(self._used_names):
            yield "random"

    def _list_seeded_generators(self) -> Iterator[str]:
        """Yield the generators that a module seeds when it is imported, and that the function uses."""
        names = self._used_names - self._reseeded
        uses_default_generator = "random" in names and _GENERATOR_CLASSES.isdisjoint(names)
        statements = ((module, statement) for module, body in self._bodies.items() for statement in body)
        for module, statement in statements:
            match statement:
                case ast.Assign([ast.Name(name)], ast.Call() as call) if call.args or call.keywords:
                    if name in names and is_generator(vars(sys.modules[module]).get(name)):
                        yield f"{module}.{name}"
                case ast.Expr(ast.Call(ast.Attribute(owner, "seed"), [_])) if uses_default_generator:
                    if "random" in _list_names([owner]):
                        yield f"{ast.unparse(owner)} (seeded in {module})"


def _parse_module(name: str) -> list[ast.stmt]:
    """Return a loaded module's statements, without those under ``if __name__ == "__main__"``."""
    path = getattr(sys.modules[name], "__dict__", {}).get("__file__") or ""
    try:
        with warnings.catch_warnings(action="ignore"):
            body = ast.parse(Path(path).read_bytes()).body
    except (OSError, SyntaxError, ValueError):
        return []
    return [node for node in body if not (isinstance(node, ast.If) and "__main__" in ast.unparse(node.test))]


def _last_part(module: str) -> str:
    return module.rpartition(".")[2]


def _walk(statements: Iterable[ast.AST]) -> Iterator[ast.AST]:
    return (node for statement in statements for node in ast.walk(statement))


def _walk_import(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes that run when a statement is imported, which leaves out the bodies of functions."""
    yield node
    is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    children = getattr(node, "decorator_list", ()) if is_function else ast.iter_child_nodes(node)
    for child in children:
        yield from _walk_import(child)


def _list_strings(code: types.CodeType) -> list[str]:
    return [constant for constant in code.co_consts if isinstance(constant, str)]


def _list_names(nodes: Iterable[ast.AST]) -> Iterator[str]:
    """Yield the names of the variables and attributes that some nodes mention."""
    for node in nodes:
        match node:
            case ast.Name(name) | ast.Attribute(_, name):
                yield name


def _list_imported_names(nodes: Iterable[ast.AST]) -> Iterator[str]:
    """Yield the parts of the names that some nodes import: a, b and c for ``from a.b import c``."""
    for node in nodes:
        match node:
            case ast.alias(name) | ast.ImportFrom(str(name)):
                yield from name.split(".")


def _list_mutations(nodes: Iterable[ast.AST]) -> Iterator[_Write]:
    """Yield the variables that some nodes change as ``module.A = 1``, ``A[0] = 1`` and ``A.sort()`` do."""
    for node in nodes:
        match node:
            case ast.Attribute(ast.Name("self"), _, ast.Store()):
                pass
            case ast.Attribute(_, name, ast.Store()):
                yield _ANY_MODULE, name
            case ast.Subscript(target, _, ast.Store() | ast.Del()):
                yield from ((_ANY_MODULE, name) for name in _list_names(ast.walk(target)))
            case ast.Attribute(target, method) if method in _MUTATORS:
                yield from ((_ANY_MODULE, name) for name in _list_names(ast.walk(target)))


def _read_literal(statement: ast.stmt) -> list[tuple[str, object]]:
    """Return the name and the value of a statement of the form ``NAME = literal``, or an empty list."""
    match statement:
        case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
            with contextlib.suppress(ValueError, TypeError):  # the value is not a literal
                return [(name, ast.literal_eval(value))]
    return []


def _differs(value: object, literal: object) -> bool:
    try:
        return bool(value != literal)
    except (ValueError, RuntimeError):  # the value holds arrays, which a literal cannot
        return True


def list_caller_assignments(modules: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield the assignments of the form ``module.NAME = value`` that precede the calls on this stack."""
    names_by_id = {id(sys.modules[name]): name for name in modules}
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        variables = {**frame.f_globals, **frame.f_locals}
        if names_by_id.keys().isdisjoint(map(id, variables.values())):
            continue
        owner = None  # the object that the last instructions have loaded, if it is a variable or a submodule
        for instruction in dis.get_instructions(frame.f_code):
            if instruction.offset >= frame.f_lasti:
                break
            name = instruction.argval
            if instruction.opname == "STORE_ATTR" and id(owner) in names_by_id:
                yield names_by_id[id(owner)], name
            elif instruction.opname == "LOAD_ATTR":
                owner = vars(owner).get(name) if id(owner) in names_by_id else None
            elif instruction.opname.startswith("LOAD_") and instruction.opname != "LOAD_CONST":
                # Python 3.13 loads two variables with one instruction.
                owner = variables.get(name[-1] if isinstance(name, tuple) else name)
            elif instruction.opname != "EXTENDED_ARG":
                owner = None
