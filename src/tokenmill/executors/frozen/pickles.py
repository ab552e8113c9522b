"""Pickle a user's objects, and compute a digest of them that is the same in every process.

``tokenmill.map`` and the datatrove executors use the digest to decide whether earlier results can be reused.
The bytes of a pickle cannot serve that purpose. They contain line numbers, the file names of notebook cells,
random class ids and the order of sets, and they refer to a module only by its name. So the digest visits the
same objects as cloudpickle does, leaves out those incidental details, and adds the files of the user's
modules.
"""

import contextlib
import dis
import functools
import hashlib
import io
import os
import pickle
import pkgutil
import sys
import types
import typing
import weakref
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import cloudpickle

from tokenmill.base.code_digests import MAIN
from tokenmill.base.internals import read_internal
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.migrations.digests import name_in_digests
from tokenmill.run_folder.jobs.job import Job

DIGEST_BYTES = 16
_PROTOCOL = 5
_ATOMS = frozenset({str, bytes, int, float, bool, type(None)})
"""The types whose pickle is the same in every process, so that it can be hashed directly."""
_IGNORED_CLASS_ATTRIBUTES = frozenset(
    {"__dict__", "__weakref__", "__slotnames__", "__firstlineno__", "_abc_impl", "_value2member_map_"}
    | {"__annotate_func__", "__annotations_cache__", "__signature__", "__pydantic_parent_namespace__"}
    | {"__pydantic_core_schema__", "__pydantic_validator__", "__pydantic_serializer__"}
)
"""Class attributes that the digest ignores, since they are caches or contain memory addresses.

Ignoring them loses nothing, because they follow from the class's other attributes.
"""
_DEFINITION_TYPES = (type, types.FunctionType)
_CACHED_FUNCTION = type(functools.cache(len))
"""The type of a function that is wrapped in ``functools.cache`` or ``lru_cache``."""
_PROCESS_OBJECTS = (
    ("os", "environ"),
    ("random", "_inst"),
    ("numpy.random.mtrand", "_rand"),
    ("sys", "stdout"),
    ("sys", "stderr"),
)
"""Process-wide objects that are pickled by name, so that each task uses its own instance.

With copies, ``from random import random`` would give all tasks the same numbers, and
``from os import environ`` would store the user's secrets.
"""
_GENERATORS = frozenset(
    {("random", "Random"), ("numpy", "Generator"), ("numpy", "RandomState"), ("torch", "Generator")}
)
"""The classes of random number generators, each as its top-level package and its name."""


@dataclass(frozen=True, kw_only=True)
class Pickled:
    """A pickled object that is sent to the tasks, with its digest."""

    data: bytes
    digest: str
    code_names: tuple[str, ...]
    """One dotted name in each user module that the object needs.

    Putting these names into a job's config makes the snapshot include the modules.
    """


def pickle_value(value: object, where: str) -> Pickled:
    """Pickle an object of a module, a script or a notebook.

    Raises:
        ConfigError: it cannot be pickled.
    """
    digester = Digester()
    with pickling_errors(where):
        digest = digester.digest(value)
        data = dump_pickle(value)
    code = digester.find_code()
    return Pickled(data=data, digest=hash_bytes(digest + code.digest).hex(), code_names=code.names)


def dump_pickle(value: object) -> bytes:
    """Return the pickle of an object, which the standard library can load."""
    file = io.BytesIO()
    _Pickler(file, _PROTOCOL).dump(value)
    return file.getvalue()


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A cloudpickle pickler that also handles ``functools`` caches and ``_PROCESS_OBJECTS``.

    Scripts often use such a cache to load a model only once.
    """

    def reducer_override(self, value: Any) -> Any:
        if name := _name_process_object(value):
            return pkgutil.resolve_name, (name,)
        if type(value) is _CACHED_FUNCTION and not _is_importable(value):
            return _cache, (value.__wrapped__, value.cache_parameters())
        if type(value) is functools.cached_property:
            return functools.cached_property, (value.func,), {"attrname": value.attrname}
        return super().reducer_override(value)


def _name_process_object(value: object) -> str:
    """Return the importable name of one of the ``_PROCESS_OBJECTS``, or "" for any other object."""
    for module, name in _PROCESS_OBJECTS:
        if getattr(sys.modules.get(module), name, None) is value:
            return f"{module}:{name}"
    return ""


def is_generator(value: object) -> bool:
    """Return whether an object is a random generator, or its method, that each task would copy."""
    if isinstance(value, types.MethodType | types.BuiltinMethodType):
        value = value.__self__
    names = {(kind.__module__.partition(".")[0], kind.__name__) for kind in type(value).__mro__}
    return not _GENERATORS.isdisjoint(names) and not _name_process_object(value)


def _cache(function: Any, parameters: dict[str, Any]) -> object:
    """Wrap a function in a new, empty cache. Pickles of cached functions refer to this by its name."""
    return functools.lru_cache(**parameters)(function)


@contextlib.contextmanager
def pickling_errors(where: str) -> Iterator[None]:
    """Turn any error in the block into a ``ConfigError`` that says an object cannot be pickled.

    Pickling runs an object's own methods, so it can raise any exception.
    """
    try:
        yield
    except TokenmillError:
        raise
    except Exception as error:
        # The digest adds a note for each variable on the way to the object, the innermost first.
        innermost_variables = getattr(error, "__notes__", [])[:3]
        raise ConfigError(
            "an object cannot be pickled for the tasks",
            where=", ".join([where, *reversed(innermost_variables)]),
            got=f"{type(error).__name__}: {error}",
            fix="create open files, locks and connections inside the function, or in a module it imports",
        ) from error


def hash_bytes(data: bytes | memoryview) -> bytes:
    """Return a digest that is short enough to keep one for each of millions of items."""
    return hashlib.sha256(data).digest()[:DIGEST_BYTES]


@dataclass(frozen=True, kw_only=True)
class UsedCode:
    """The user's modules that some objects need."""

    names: tuple[str, ...]
    """One dotted name in each of the modules, as in ``Pickled.code_names``."""
    digest: bytes
    """Digest of the modules' source files and of the data files that they name."""
    source_digest: bytes
    """Digest of the modules' source files only."""
    sources: dict[str, str]
    """The checksum of each file in ``source_digest``."""
    data_files: tuple[str, ...]
    """The paths of the small data files that the modules refer to."""
    places: tuple[str, ...]
    """The file or folder of each top-level module."""
    files: tuple[str, ...]
    """The paths of the files that the digest covers."""


class Digester:
    """Computes digests of Python objects that are the same in every process.

    An object that is referenced several times is read only once, so the objects must not change in the
    meantime.

    >>> Digester().digest(lambda x: x + 1) == Digester().digest(lambda x: x + 1)
    True

    Attributes:
        definitions: the script's functions and the classes that no task can import, by their digests.
        code_objects: the compiled code that the objects hold.
        generators: the names of the functions' variables and bound arguments that are random generators.
        imported: the module and the qualified name of each function and class that tasks import.
        modules: the names of the modules that the objects refer to.
        parts: the digest of each function's code and variables, by a description such as "the code of f".
    """

    def __init__(self) -> None:
        self.definitions: dict[bytes, Any] = {}
        self.code_objects: list[types.CodeType] = []
        self.generators: set[str] = set()
        self.imported: set[tuple[str, str]] = set()
        self.parts: dict[str, str] = {}
        self.modules: set[str] = set()
        # The digest of each finished object, by its id. The object is kept, or its id would be reused.
        self._known: dict[int, tuple[bytes, object]] = {}
        # Tarjan's algorithm finds reference cycles: an object stays on the stack, with its index, until
        # everything that it reaches has been read. The stack is a dict, keyed by the objects' ids.
        self._stack: dict[int, tuple[int, object]] = {}
        self._lowlink = 0  # the lowest index on the stack that the current object has reached
        self._num_cycles = 0

    def digest(self, value: Any) -> bytes:
        """Return the digest of an object, without the files of modules."""
        kind = type(value)
        if kind in _ATOMS:
            return hash_bytes(pickle.dumps(value, _PROTOCOL))
        key = id(value)
        if key in self._known:
            return self._known[key][0]

        # A reference back to an object on the stack is hashed as the distance to that object.
        index = len(self._stack)
        if key in self._stack:
            target_index = self._stack[key][0]
            self._num_cycles += 1
            self._lowlink = min(self._lowlink, target_index)
            return hash_bytes(b"cycle %d" % (index - target_index))

        self._stack[key] = (index, value)
        outer_lowlink = self._lowlink
        self._lowlink = index
        part_digests = b"".join(map(self.digest, self._list_parts(value)))
        digest = hash_bytes(kind.__name__.encode() + b":" + part_digests)
        if self._lowlink == index:  # nothing that the object reaches leads to an object before it
            self._pop_component(index, digest)
        self._lowlink = min(self._lowlink, outer_lowlink)
        return digest

    def _pop_component(self, root_index: int, root_digest: bytes) -> None:
        """Pop the objects from ``root_index`` on, one cycle or a single object, and store their digests.

        Each object of a cycle reaches all the others, so its digest is derived from that of the first object.
        """
        while len(self._stack) > root_index:
            key, (index, value) = self._stack.popitem()
            offset = index - root_index
            digest = hash_bytes(b"%b %d" % (root_digest, offset)) if offset else root_digest
            self._known[key] = (digest, value)
            if isinstance(value, _DEFINITION_TYPES) and _is_definition(value):
                self.definitions[digest] = value

    def find_code(self) -> UsedCode:
        """Return the user's modules that the objects digested so far need."""
        modules = UserModules()
        # ``UserModules`` follows the dotted names in a job's config, so wrap the modules in a dummy job.
        names = [f"{name}.__name__" for name in sorted(self.modules - {MAIN})]
        checksums = modules.digests(Job(name="pickle", entry="", config={"names": names}))
        sources = {path: checksum for path, checksum in checksums.items() if path.endswith(".py")}

        # The keys of ``checksums`` are relative to the folder that holds their top-level module.
        folder_by_top = {os.path.basename(place): os.path.dirname(place) for place in modules.places.values()}
        absolute_paths = []
        for path in checksums:
            top = path.partition("/")[0]
            if top in folder_by_top:
                absolute_paths.append(os.path.join(folder_by_top[top], path))

        return UsedCode(
            names=tuple(name for name in names if name.partition(".")[0] in modules.places),
            digest=self.digest(sorted(checksums.items())),
            source_digest=self.digest(sorted(sources.items())),
            sources=sources,
            data_files=tuple(modules.list_data_files()),
            places=tuple(modules.places.values()),
            files=tuple(absolute_paths),
        )

    def _list_parts(self, value: Any) -> Iterable[Any]:
        """Return the values whose digests make up the digest of an object."""
        kind = type(value)
        if kind in (tuple, list):
            return typing.cast("Iterable[Any]", iter(value))
        if kind is dict:
            return (*value, *value.values())
        if kind in (bytearray, pickle.PickleBuffer):
            return [hash_bytes(pickle.PickleBuffer(value).raw())]
        if isinstance(value, set | frozenset | weakref.WeakSet):
            state = None if kind is weakref.WeakSet else value.__getstate__()
            return [kind, state, *self._digest_members(value)]
        if isinstance(value, type | types.FunctionType | types.CodeType | types.ModuleType):
            return self._list_code_parts(value)
        return self._list_object_parts(value)

    def _digest_members(self, members: Iterable[Any]) -> list[bytes]:
        """Return the digests of a set's members, independent of their order where possible.

        The digests in a cycle depend on where it is entered, so those found through one member are forgotten
        before the next member is read.
        """
        # The members share their classes, so read those first, in a fixed order.
        for kind in sorted({type(member) for member in members}, key=repr):
            self.digest(kind)
        stack_size = len(self._stack)
        digests = []
        for member in members:
            num_known_before = len(self._known)
            num_cycles_before = self._num_cycles
            digests.append(self.digest(member))
            has_found_cycle = self._num_cycles > num_cycles_before
            while has_found_cycle and len(self._known) > num_known_before:
                self._known.popitem()
        # Members that lead back to their set, as in a graph, have no order that every process would find.
        return sorted(digests) if len(self._stack) == stack_size else digests

    def _list_object_parts(self, value: Any) -> Iterable[Any]:
        """Return the values that identify an ordinary object, with special cases for unstable pickles."""
        kind = type(value)
        if name := _name_process_object(value):
            return [name]
        if kind is functools.partial:
            arguments = [*enumerate(value.args, 1), *value.keywords.items()]
            self.generators.update(
                f"in the argument {key}" for key, bound in arguments if is_generator(bound)
            )
        if kind is typing.TypeVar:  # cloudpickle gives it a random id
            return [value.__name__]
        if kind is _CACHED_FUNCTION and not _is_importable(value):
            return [value.__wrapped__, value.cache_parameters()]
        if kind is functools.cached_property:
            return [value.func]
        if kind.__module__ == "torch.storage":  # its pickle holds its address
            torch = sys.modules["torch"]
            data = torch.empty(0, dtype=torch.uint8).set_(getattr(value, "_untyped_storage", value).cpu())
            return [getattr(value, "dtype", None), hash_bytes(data.numpy().data)]
        return self._reduce(value)

    def _reduce(self, value: Any) -> Iterable[Any]:
        """Return the values that the pickle of an object would consist of."""
        kind = type(value)
        if kind.__module__ == "numba.core.registry" and hasattr(value, "py_func"):
            # The pickle of a Numba function has a random id.
            has_fixed_types = not read_internal(value, "numba.Dispatcher._can_compile", "a job's identity")
            signatures = list(map(str, value.nopython_signatures)) if has_fixed_types else []
            return [value.py_func, value.targetoptions, signatures]
        reducer = cloudpickle.Pickler.dispatch_table.get(kind)
        reduced = reducer(value) if reducer else value.__reduce_ex__(_PROTOCOL)
        if isinstance(reduced, str):  # the object is pickled as the name of a global variable
            module = getattr(value, "__module__", None) or kind.__module__
            self.modules.add(module)
            self.imported.add((module, reduced))
            return list(name_in_digests(module, reduced))
        # The tuple has a callable, its arguments and a state, and then iterators of list and dict items.
        return [*reduced[:3], *(list(items or ()) for items in reduced[3:5])]

    def _list_code_parts(self, value: Any) -> Iterable[Any]:
        """Return the values that identify a code object, a module, a function or a class."""
        if isinstance(value, types.CodeType):
            self.code_objects.append(value)
            signature = (value.co_argcount, value.co_posonlyargcount, value.co_kwonlyargcount, value.co_flags)
            names = (value.co_names, value.co_varnames, value.co_freevars)
            return [value.co_code, value.co_consts, value.co_exceptiontable, signature, names]
        if isinstance(value, types.ModuleType):
            self.modules.add(value.__name__)
            if value.__name__ in sys.modules:
                return [value.__name__]
            # A module that was created at run time is identified by its variables.
            return [pair for pair in vars(value).items() if not pair[0].startswith("__")]

        # A function or a class is identified by its name if tasks can import it, and else by its content.
        name = (value.__module__, value.__qualname__)
        self.modules.add(str(value.__module__))
        if _is_importable(value):
            self.imported.add(name)
            return name_in_digests(*name)
        if not isinstance(value, type):
            return [name, *self._list_function_parts(value)]
        members = _select_class_members(value)
        return [name, type(value), value.__bases__, members]

    def _list_function_parts(self, function: types.FunctionType) -> Iterator[Any]:
        """Yield a function's code, defaults and attributes, and the digest of each variable that it uses."""
        code = function.__code__
        yield from (code, function.__defaults__, function.__kwdefaults__, vars(function))
        self._note_part(f"the code of {function.__name__}", self.digest(code))
        global_names, imports, attributes = _scan(code)
        self.modules.update(imports)

        # The function's variables are the globals that it uses, and the contents of its closure.
        used_globals = {
            name: function.__globals__[name] for name in global_names if name in function.__globals__
        }
        variables = list(used_globals.items())
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):  # the cell is not assigned yet
                variables.append((name, cell.cell_contents))
        for name, value in variables:
            self._add_submodules(value, attributes)
            if is_generator(value):
                self.generators.add(name)
            try:
                digest = self.digest(value)
            except Exception as error:
                error.add_note(f"variable {name} of {function.__qualname__}")
                raise
            has_own_parts = isinstance(value, types.FunctionType) and not _is_importable(value)
            if not has_own_parts:
                self._note_part(f"the variable {name} of {function.__name__}", digest)
            yield name, digest

    def _note_part(self, name: str, digest: bytes) -> None:
        """Add a digest to ``parts``. Digests under the same name are summed, so their order is irrelevant."""
        self.parts[name] = f"{int(self.parts.get(name, '0'), 16) + int.from_bytes(digest):x}"

    def _add_submodules(self, value: object, attributes: frozenset[str]) -> None:
        """Record the loaded submodules of a package that a function may access as attributes.

        After ``import package.module``, the function's global variable is only the package.
        """
        if isinstance(value, types.ModuleType):
            for name in sys.modules.keys() & {f"{value.__name__}.{attribute}" for attribute in attributes}:
                self.modules.add(name)
                if getattr(sys.modules[name], "__name__", "") == name:
                    self._add_submodules(sys.modules[name], attributes)


def _select_class_members(kind: type) -> dict[str, Any]:
    """Return the attributes of a class that are the same in every process."""
    members = {key: item for key, item in sorted(vars(kind).items()) if key not in _IGNORED_CLASS_ATTRIBUTES}
    if str(members.get("__doc__")).startswith(f"{kind.__name__}("):
        del members["__doc__"]  # a dataclass prints its defaults there, with their addresses
    members = {key: item for key, item in members.items() if not isinstance(item, types.MemberDescriptorType)}
    # Reading ``__annotations__`` creates it, so always include it, and always last.
    members["__annotations__"] = members.pop("__annotations__", {})
    return members


@functools.lru_cache(maxsize=1024)
def _scan(code: types.CodeType) -> tuple[tuple[str, ...], frozenset[str], frozenset[str]]:
    """Return the global names, the imports and all names used by a code object and its nested code."""
    global_names: list[str] = []
    imports: set[str] = set()
    names = set(code.co_names)
    module = ""
    for instruction in dis.get_instructions(code):
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            global_names.append(instruction.argval)
        elif instruction.opname == "IMPORT_NAME":
            module = instruction.argval
            imports.add(module)
        elif instruction.opname == "IMPORT_FROM":
            imports.add(f"{module}.{instruction.argval}")
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            inner_globals, inner_imports, inner_names = _scan(constant)
            global_names += inner_globals
            imports |= inner_imports
            names |= inner_names
        elif isinstance(constant, str) and {"import_module", "__import__"}.intersection(code.co_names):
            # The code imports by name, so any of its strings may be a module.
            imports.add(constant)
    return tuple(global_names), frozenset(imports), frozenset(names)


def _is_importable(value: Any) -> bool:
    """Whether cloudpickle stores only the name of a class or function."""
    module = str(value.__module__)
    if module == "builtins" and isinstance(value, type):
        return True
    modules_pickled_by_value = (MAIN, *cloudpickle.list_registry_pickle_by_value())
    if any(f"{module}.".startswith(f"{name}.") for name in modules_pickled_by_value):
        return False
    found: object = sys.modules.get(module)
    for name in value.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is value


def _is_definition(value: Any) -> bool:
    """Return whether a value is a class that tasks cannot import, or a top-level function of the script."""
    if isinstance(value, type):
        return not _is_importable(value)
    return bool(value.__module__ == MAIN and value.__qualname__.isidentifier())
