"""Compute a digest of everything that the compiled code of a Numba kernel depends on.

    kernel ──> bytecode, options, defaults, closure, globals ──> constants, by their values
                                                             └─> kernels, intrinsics, classes: the same again

``jit.cache`` names a kernel's file by this digest. Numba compiles the live objects of the process and
freezes their values, so this module reads those objects, and no source files. The digest thus covers a
constant that comes from another module, a file or an environment variable. It is also right if a source file
is edited while a process runs.
"""

import dis
import enum
import functools
import hashlib
import inspect
import sys
import types
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from tokenmill.base.jit.pending import PendingKernel

DIGEST_CHARS = 16
_LIBRARIES = frozenset({"numba", "llvmlite", "numpy", "builtins"})
"""The libraries whose functions are identified by name alone, since their versions are in a file's name."""
_IMPORTERS = ("tokenmill.base.internals", "tokenmill.base.jit")
"""The modules of tokenmill that count as libraries, since they only import libraries or make kernels."""
_SCALARS = (type(None), type(...), bool, int, float, complex, str, bytes, range, slice)
_options: dict[Callable[..., Any], Mapping[str, Any]] = {}


class UnknownDependencyError(Exception):
    """A kernel uses something that another process could not recognize, so it must not be stored."""


class Description(NamedTuple):
    """The digest of one function or class, and the list of the functions and classes that it uses."""

    digest: str
    used: tuple[Any, ...]
    problem: str = ""
    """The reason why the digest does not cover the whole object, or "" if it does."""


_frozen: dict[Any, Description] = {}
"""Each function and class as it was when this process first used a kernel that depends on it."""


def note_options(function: Callable[..., Any], options: Mapping[str, Any]) -> None:
    """Record the options with which a function is compiled."""
    _options[function] = options


def hash_text(text: str) -> str:
    """Return a digest that is short enough for the name of a file."""
    return hashlib.sha256(text.encode()).hexdigest()[:DIGEST_CHARS]


def digest_kernel(function: Callable[..., Any], known: dict[Any, Description]) -> str:
    """Return the digest of a kernel's function and of everything that it uses, transitively.

    ``known`` caches the descriptions between calls.

    Raises:
        UnknownDependencyError: the kernel uses an object whose value cannot be read.
    """
    # Walk breadth first, and refer to definitions by their numbers, so that cycles do no harm.
    definitions = [function]  # grows while the loop runs
    numbers = {function: 0}
    parts = []
    for definition in definitions:
        if definition not in known:
            known[definition] = _Reader().describe(definition)
        description = known[definition]
        for used in description.used:
            if used not in numbers:
                numbers[used] = len(definitions)
                definitions.append(used)
        parts.append((description.digest, [numbers[used] for used in description.used]))
    if problems := [known[definition].problem for definition in definitions if known[definition].problem]:
        raise UnknownDependencyError(problems[0])
    return hash_text(repr(parts))


def freeze_kernel(function: Callable[..., Any]) -> str:
    """Return the digest of a kernel that this process is about to load, compile or store.

    Raises:
        UnknownDependencyError: a value cannot be read, or has changed since an earlier call. New code would
            then mix the new value with the old one, which is frozen in the kernels that are already loaded.
    """
    known: dict[Any, Description] = {}
    try:
        digest = digest_kernel(function, known)
    finally:  # a kernel that cannot be stored still freezes its callees
        changed = [
            definition
            for definition, found in known.items()
            if _frozen.setdefault(definition, found) != found
        ]
        # A changed definition stays marked, even if it later gets its old value back.
        _frozen.update(dict.fromkeys(changed, Description("", ())))
    if changed:
        raise UnknownDependencyError(f"a global of {changed[0].__qualname__} has changed since its first use")
    return digest


def describe_type(kind: Any) -> object:
    """Describe a Numba type for a digest.

    Its text alone lacks a named tuple's fields and an enum's values.
    """
    if not _is_library(type(kind).__module__):
        raise UnknownDependencyError(f"the type {kind} comes from an extension of Numba")
    if hasattr(type(kind), "dispatcher") or hasattr(kind, "class_type"):  # their texts have only an address
        raise UnknownDependencyError("an argument is a kernel or the instance of a jitclass")
    python_class = getattr(kind, "instance_class", None)
    # Containers have the types of their items. A type such as a scalar may be its own ``dtype``.
    inner_types = list(getattr(kind, "types", ()))
    if getattr(kind, "dtype", kind) != kind:
        inner_types.append(kind.dtype)
    class_description = python_class and _Reader().read(python_class)
    return str(kind), repr(kind), class_description, [describe_type(inner) for inner in inner_types]


class _Reader:
    """Converts one function or class into nested lists of strings, from which its digest is computed."""

    def __init__(self) -> None:
        self._used: list[Any] = []  # the functions and classes that need descriptions of their own
        self._names: tuple[str, ...] = ()  # the names in the code of the function that is being described
        self._open: list[int] = []  # the ids of the objects that are being read, the outermost first
        self._problem = ""

    def describe(self, value: Any) -> Description:
        parts = self._list_members(value) if isinstance(value, type) else self._list_inputs(value)
        text = repr((value.__module__, value.__qualname__, self.read(parts)))
        return Description(hash_text(text), tuple(self._used), self._problem)

    def _list_members(self, kind: type) -> object:
        members = {
            name: member
            for name, member in vars(kind).items()
            if isinstance(member, types.FunctionType) or not name.startswith(("__", "_abc_"))
        }
        members.pop("__repr__", None)  # the __repr__ of a dataclass has mutable state
        return kind.__bases__, members

    def _list_inputs(self, function: Any) -> object:
        """Return what determines a function's compiled code: bytecode, options, globals and so on."""
        digest, global_names, self._names = _read_code(function.__code__)
        return (
            digest,
            _options.get(function),
            {name: function.__globals__[name] for name in global_names if name in function.__globals__},
            function.__closure__,
            function.__defaults__,
            function.__kwdefaults__,
            _list_extensions(function, self._names),
        )

    def read(self, value: Any) -> object:
        """Convert a value to nested strings. If that fails, record the problem and return None."""
        if type(value) in _SCALARS:
            return repr(value)
        if id(value) in self._open:  # the value contains itself
            return self._open.index(id(value))
        self._open.append(id(value))
        try:
            return self._read_object(value)
        except UnknownDependencyError as error:
            self._problem = str(error)
            return None
        finally:
            self._open.pop()

    def _read_object(self, value: Any) -> object:
        if isinstance(value, type | types.FunctionType):
            return self._read_definition(value)
        if isinstance(value, tuple | list):
            return self.read(type(value)), [self.read(part) for part in value]
        if isinstance(value, set | frozenset):
            return "set", [self.read(part) for part in sorted(value, key=repr)]
        if isinstance(value, dict | types.MappingProxyType):
            return "dict", [(self.read(key), self.read(part)) for key, part in value.items()]
        if isinstance(value, types.ModuleType):
            return value.__name__ if _is_library(value.__name__) else self._read_module(value)
        return self.read(_take_apart(value))

    def _read_module(self, module: types.ModuleType) -> object:
        """Describe a user's module by the attributes of it that the current function's code may name."""
        names = [name for name in self._names if not name.startswith("__") and hasattr(module, name)]
        if not names:
            raise UnknownDependencyError(
                f"it uses the module {module.__name__} as a whole, not its attributes"
            )
        return module.__name__, self.read({name: getattr(module, name) for name in names})

    def _read_definition(self, value: Any) -> object:
        """Describe a class or a function inline, or add it to the definitions that get their own digest."""
        name = f"{value.__module__}.{value.__qualname__}"
        if isinstance(value, enum.EnumMeta):
            members: dict[str, enum.Enum] = dict(value.__members__)
            return name, self.read({key: member.value for key, member in members.items()})
        if isinstance(value, type) and hasattr(value, "_field_defaults"):  # a named tuple
            return name, self.read([getattr(value, "_fields", ()), value._field_defaults])
        if _is_library(value.__module__):
            return name
        self._used.append(value)
        return "used"


def _take_apart(value: Any) -> object:
    """Return simpler values that fully determine an object, or raise UnknownDependencyError."""
    kind = type(value)
    package = kind.__module__.partition(".")[0]
    parts: object
    if kind is PendingKernel or (package == "numba" and hasattr(value, "py_func")):
        is_ours = value.py_func in _options
        parts = value.py_func if is_ours else (value.py_func, value.targetoptions, value.locals)
    elif package == "numpy" and hasattr(value, "tobytes") and not value.dtype.hasobject:
        content = hashlib.sha256(value.tobytes()).hexdigest()
        parts = (kind, repr(value.dtype), value.shape, value.strides, content)
    elif kind.__module__.startswith(("numpy.dtypes", "numba.core.types", "llvmlite.ir", "typing")):
        parts = (str(value), getattr(value, "instance_class", None))
    elif kind is types.CellType:
        parts = [] if value == types.CellType() else [value.cell_contents]
    elif isinstance(value, enum.Enum):
        parts = (kind, value.value)
    elif kind is functools.partial:
        parts = (value.func, value.args, value.keywords)
    elif kind in (property, functools.cached_property):
        parts = (kind, value.fget if kind is property else value.func)
    elif hasattr(value, "__wrapped__") and not hasattr(value, "ufunc"):  # an intrinsic, or a cached function
        parts = (kind, value.__wrapped__)
    elif kind is types.BuiltinFunctionType or (package == "numpy" and callable(value)):
        parts = (getattr(value, "__module__", None), repr(value))
    elif hasattr(kind, "__dataclass_fields__"):
        parts = (kind, [getattr(value, name) for name in kind.__dataclass_fields__])
    elif package == "numba" and hasattr(value, "_dispatcher") and hasattr(value, "_frozen"):  # ``vectorize``
        parts = (value._dispatcher, value.types if value._frozen else None)
    else:
        raise UnknownDependencyError(f"it uses an object of the class {kind.__module__}.{kind.__qualname__}")
    return parts


@functools.cache
def _is_library(module: str | None) -> bool:
    package = str(module).partition(".")[0]
    if package in _LIBRARIES or module in _IMPORTERS:
        return True
    if package not in sys.stdlib_module_names:
        return False
    # A user's module may hide one of Python's, such as ``statistics``.
    file = getattr(sys.modules.get(package), "__file__", None)
    return file is None or bool(file.startswith(dis.__file__.rpartition("/")[0]))


def _list_extensions(function: Any, names: tuple[str, ...]) -> list[Any]:
    """Return the Numba overloads and lowerings registered for a function, or for a name in its code."""
    if "numba.extending" not in sys.modules:
        return []
    templates = sys.modules["numba.core.typing.templates"].builtin_registry
    lowerings = sys.modules["numba.core.imputils"].builtin_registry
    count = len(templates.functions) + len(templates.attributes) + len(lowerings.functions)
    return [
        implementation
        for key, implementation in _read_registries(templates, lowerings, count)
        if key is function
        or (getattr(key, "__name__", key) in names and _both_are_user_code(implementation, function))
    ]


@functools.lru_cache(maxsize=1)
def _read_registries(templates: Any, lowerings: Any, count: int) -> list[tuple[Any, Any]]:
    """Return the implementations that code outside Numba has registered, each with its key.

    ``count`` is only the cache key, and grows with each registration.
    """
    registered = [(key, implementation) for implementation, key, _ in lowerings.functions]
    for template in (*templates.functions, *templates.attributes):
        if hasattr(template, "_overload_func"):
            registered.append((getattr(template, "_attr", template.key), template._overload_func))
        elif template.__name__.startswith("OverloadTemplate_"):  # edits to it would go unnoticed
            raise UnknownDependencyError("the overloads of this release of Numba have no _overload_func")
    python_functions = [
        (key, function) for key, function in registered if isinstance(function, types.FunctionType)
    ]
    # An intrinsic registers its code while it is compiled, and is read where it is called.
    return [
        (key, function)
        for key, function in python_functions
        if key is not function and not _is_library(function.__module__)
    ]


def _both_are_user_code(implementation: Any, function: Any) -> bool:
    """Return whether an overload and a function both belong to the user's code.

    Installed extensions implement builtins such as ``len`` for their own types, which does not affect other
    kernels.
    """
    packages = {str(definition.__module__).partition(".")[0] for definition in (implementation, function)}
    is_installed = "-packages/" in implementation.__code__.co_filename
    return "tokenmill" not in packages and (len(packages) == 1 or not is_installed)


@functools.cache
def _read_code(code: types.CodeType) -> tuple[str, tuple[str, ...], tuple[str, ...]]:
    """Return a code object's digest, the globals that it loads, and all names that it uses.

    The digest leaves out the path and the line numbers.
    """
    for index in _find_arguments(code, "IMPORT_NAME"):
        if not _is_library(code.co_names[index]):
            raise UnknownDependencyError(f"{code.co_qualname} imports a module inside the function")
    # The lowest bit of LOAD_GLOBAL's argument is a flag, and the other bits are the index of the name.
    global_names = [code.co_names[argument >> 1] for argument in _find_arguments(code, "LOAD_GLOBAL")]
    names = list(code.co_names)
    constants: list[object] = []
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            digest, inner_globals, inner_names = _read_code(constant)
            constants.append(digest)
            global_names += inner_globals
            names += inner_names
        else:
            constants.append(_Reader().read(constant))
    # With ``getattr``, any string constant may be the name of an attribute.
    if "getattr" in global_names:
        names += [constant for constant in code.co_consts if isinstance(constant, str)]
    flags = code.co_flags | inspect.CO_OPTIMIZED  # Numba clears this flag when it calls under a profiler
    arguments = (code.co_varnames, code.co_argcount, code.co_kwonlyargcount, flags)
    text = repr((code.co_code, code.co_exceptiontable, code.co_names, arguments, constants))
    return hash_text(text), tuple(dict.fromkeys(global_names)), tuple(dict.fromkeys(names))


def _find_arguments(code: types.CodeType, operation: str) -> Iterator[int]:
    """Yield the argument of each occurrence of a bytecode operation.

    This reads the bytes directly, since ``dis.get_instructions`` takes longer than loading a kernel.
    """
    operations = code.co_code[::2]
    arguments = code.co_code[1::2]
    index = operations.find(dis.opmap[operation])
    while index >= 0:
        # Preceding EXTENDED_ARG operations hold the higher bytes of the argument.
        first = index
        while operations[first - 1] == dis.EXTENDED_ARG:
            first -= 1
        yield int.from_bytes(arguments[first : index + 1])
        index = operations.find(dis.opmap[operation], index + 1)
