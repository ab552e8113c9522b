"""Convert between plain values and frozen config dataclasses, and import entry functions by name.

    plain values ──build──> a frozen dataclass
                 <──plain──

*Plain values* are the mappings, lists, strings and numbers that YAML or JSON can hold. ``build`` checks their
types, and ``check_range`` checks the ranges of numbers. An *entry* is the Python function that a job calls,
and ``load_entry`` imports it. Thousands of workers import this module at startup, so it uses no third-party
package. ``yaml_values`` adds YAML and overrides.

>>> @dataclass(frozen=True, kw_only=True)
... class Sampling:
...     num_tokens: int
...     temperature: float = 1.0
>>> build(Sampling, {"num_tokens": 8, "temperature": 1}, "example")
Sampling(num_tokens=8, temperature=1.0)
"""

import dataclasses
import difflib
import functools
import importlib
import inspect
import math
import pkgutil
import re
import socket
import sys
import traceback
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar, cast

from tokenmill.base.environment import use_variable, variable
from tokenmill.base.installer import install_hint
from tokenmill.base.quantities import Quantity, classify_field, parse_duration, parse_size
from tokenmill.errors import ConfigError, FixScope, MissingExtraError
from tokenmill.migrations.entries import current_entry, explain_removal

T = TypeVar("T")
Path = tuple[str, ...]
_MAX_SHOWN_CHARACTERS = 120
_ADDED_DEFAULT = "tokenmill.added"
"""Field metadata key for the default value at which ``plain`` omits the field."""
_OUT_OF_RANGE = "a number is out of range"


@dataclass(frozen=True)
class Place:
    """The location of a config value for error messages: its file, line or override, and dotted key."""

    source: str
    """The name of the file, or of another source of values."""
    path: Path = ()
    """The keys that lead from the top of the source to the value."""
    origins: Mapping[Path, str] = field(default_factory=dict)
    """The origin of each path for which it is known, such as ``line 3`` or the text of an override."""

    def at(self, *keys: str | int) -> "Place":
        """Return the location of the value that is nested under ``keys``."""
        return Place(source=self.source, path=(*self.path, *map(str, keys)), origins=self.origins)

    def __str__(self) -> str:
        # Use the origin of the closest enclosing key that has one.
        path = self.path
        while path and path not in self.origins:
            path = path[:-1]
        source = f"{self.source} {self.origins[path]}" if path in self.origins else self.source
        return f"{source}: {'.'.join(self.path)}" if self.path else source


def nearest(word: str, known: Iterable[str]) -> str:
    """Return a "did you mean" hint with the closest known words, or "" if none is close."""
    names = list(known)
    close = difflib.get_close_matches(word.lower() if word.lower() in names else word, names, n=2)
    completions = [name for name in names if len(word) > 2 and name.startswith(word)]
    # difflib rates a long name as dissimilar to its abbreviation, so add the only name with this prefix.
    if len(completions) == 1 and completions[0] not in close:
        likely = difflib.get_close_matches(word, close, cutoff=0.7)
        close = [*likely[:1], *completions]
    return f"did you mean {' or '.join(repr(name) for name in close)}?" if close else ""


def unknown(what: str, word: str, known: Iterable[str], where: object) -> ConfigError:
    """Make the error for a name that is not one of the known names."""
    names = sorted(known)
    return ConfigError(
        f"unknown {what} {word!r}",
        where=str(where),
        expected=", ".join(names) or "none",
        fix=nearest(word, names),
    )


def _unknown_key(key: str, hints: Mapping[str, Any], where: object) -> ConfigError:
    """Make the error for an unknown key, and suggest a nested config that has such a field."""
    nested_keys = [
        f"{name}.{field}"
        for name, hint in hints.items()
        for field in getattr(hint, "__dataclass_fields__", ())
        if field in (key, f"peak_{key}")
    ]
    if not nested_keys:
        return unknown("key", key, hints, where)
    fix = f"did you mean {' or '.join(map(repr, nested_keys))}?"
    return ConfigError(f"unknown key {key!r}", where=str(where), expected=", ".join(sorted(hints)), fix=fix)


@dataclass(frozen=True)
class ByName:
    """Marks a union member whose class is looked up at run time from the value's ``kind``.

    Use it as ``Annotated[..., ByName(find)]``.
    """

    find: Callable[[str, Iterable[str], Place], type[Any]]
    """Returns the dataclass, given the ``kind``, the kinds that the union lists, and the location of the key.
    """


Check = Callable[[Any, Any, Place], Any]
"""A validator: given a type, a value and its location, it returns the checked value or raises ConfigError."""


# Building


def build(cls: type[T], mapping: Mapping[str, Any], where: "str | Place", check: "Check | None" = None) -> T:
    """Build a frozen dataclass from plain values, with strict type checks.

    Members of a union of dataclasses are distinguished by their field ``kind``, a ``Literal``.

    Args:
        cls: a standard dataclass. Its fields may be plain types, dataclasses, and unions, tuples and mappings
            of these.
        mapping: the plain values.
        where: the source of the values, for error messages.
        check: the validator for values that contain no dataclass. The default is ``check_value``.

    Raises:
        ConfigError: a key is unknown or missing, a value has the wrong type, or a kind is unknown.
    """
    place = where if isinstance(where, Place) else Place(where)
    return cast("T", _build_value(cls, mapping, place, check or check_value))


def _build_value(hint: Any, value: Any, place: Place, check: Check) -> Any:
    """Build a value of the type ``hint``, recursing into containers that hold dataclasses."""
    if dataclasses.is_dataclass(hint):
        return _build_dataclass(cast("type[Any]", hint), value, place, check)
    if not _holds_dataclass(hint):
        return check(hint, value, place)
    origin = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    # ``Annotated[..., ByName(...)]`` is treated as a union with one member. Other annotations are ignored.
    if origin is typing.Annotated and not _by_name([hint]):
        return _build_value(arguments[0], value, place, check)
    if origin in (typing.Union, types.UnionType, typing.Annotated):
        return _build_union([hint] if origin is typing.Annotated else arguments, value, place, check)
    if issubclass(origin, Mapping):
        if not isinstance(value, Mapping):
            raise wrong_value(value, "a mapping", place)
        return {key: _build_value(arguments[1], item, place.at(key), check) for key, item in value.items()}
    if not isinstance(value, list | tuple):
        raise wrong_value(value, "a list", place)
    items = [_build_value(*item, check) for item in _typed_items(arguments, value, place)]
    return items if origin is list else tuple(items)


def _typed_items(
    arguments: Sequence[Any], value: Sequence[Any], place: Place
) -> list[tuple[Any, Any, Place]]:
    """Return the type, value and location of each item of a list or tuple with these type arguments."""
    is_homogeneous = len(arguments) == 1 or arguments[-1] is ...  # list[X] or tuple[X, ...]
    hints = [arguments[0]] * len(value) if is_homogeneous else arguments
    if len(hints) != len(value):
        raise wrong_value(value, f"{len(hints)} items", place)
    return [(hints[index], item, place.at(index)) for index, item in enumerate(value)]


@functools.lru_cache(maxsize=1024)
def _holds_dataclass(hint: Any) -> bool:
    parts = typing.get_args(hint)  # a ``ByName`` among them is a dataclass too
    return any(dataclasses.is_dataclass(part) or _holds_dataclass(part) for part in parts)


def _by_name(members: Sequence[Any]) -> ByName | None:
    """Return the first ``ByName`` annotation among the members of a union, or None."""
    marks = [mark for member in members for mark in getattr(member, "__metadata__", ())]
    return next((mark for mark in marks if isinstance(mark, ByName)), None)


@functools.lru_cache(maxsize=1024)
def _hints(cls: type[Any]) -> Mapping[str, Any]:
    """Return the types of a dataclass's fields.

    The result is cached, because a job builds its config again for every shard.
    """
    return types.MappingProxyType(typing.get_type_hints(cls, include_extras=True))


def _build_dataclass(cls: type[Any], value: Any, place: Place, check: Check) -> Any:
    if not isinstance(value, Mapping):
        raise wrong_value(value, f"a mapping of {cls.__name__}", place)
    hints = _hints(cast("Any", cls))
    init_fields = {item.name: item for item in dataclasses.fields(cls) if item.init}
    for key in value:
        if key not in init_fields:
            raise _unknown_key(str(key), {name: hints[name] for name in init_fields}, place.at(str(key)))
    for name, config_field in init_fields.items():
        no_default = (
            config_field.default is dataclasses.MISSING
            and config_field.default_factory is dataclasses.MISSING
        )
        if no_default and name not in value:
            raise ConfigError(
                f"the key {name!r} is missing", where=str(place), expected=_describe(hints[name])
            )
    arguments = {key: _build_field(hints[key], item, place.at(key), check) for key, item in value.items()}
    try:
        return cls(**arguments)
    except ConfigError as error:
        # The dataclass's own validation knows only its field names. Add the config's location to the error.
        keys = error.where.split(".")
        if error.tag == "out_of_range" and keys[0] in init_fields:
            where = str(place.at(*keys))  # also names the line or the override that set the number
        else:
            where = ": ".join(part for part in (str(place), error.where) if part)
        fix = error.fix
        if place.path[:1] == ("jobs",):
            fix = FixScope(job=str(place.path[1])).render(fix)
        raise ConfigError(
            error.what, where=where, expected=error.expected, got=error.got, fix=fix, tag=error.tag
        ) from error
    except ValueError as error:
        raise ConfigError("the values are inconsistent", where=str(place), got=str(error)) from error


def _build_field(hint: Any, value: Any, place: Place, check: Check) -> Any:
    """Build the value of a field, accepting a string such as ``2h`` or ``64G`` for a duration or size."""
    try:
        return _build_value(hint, value, place, check)
    except ConfigError:
        quantity = find_quantity(place.path[-1], hint)
        if quantity is None or not isinstance(value, str):
            raise
    parse = parse_duration if quantity == "duration" else parse_size
    number = parse(value, str(place))
    # Pass a whole number as an int, as YAML would, so that the job has the same identity as with a number.
    return _build_value(hint, int(number) if number == int(number) else number, place, check)


def find_quantity(name: str, hint: Any) -> Quantity | None:
    """Return "duration" or "size" if a numeric field holds such a quantity, or else None."""
    has_members = typing.get_origin(hint) in (typing.Union, types.UnionType, typing.Annotated)
    members = typing.get_args(hint) if has_members else (hint,)
    return classify_field(name) if int in members or float in members else None


def _build_union(members: Sequence[Any], value: Any, place: Place, check: Check) -> Any:
    """Build a value of a union type. A mapping becomes one of the union's dataclasses, if it has any."""
    if value is None and type(None) in members:
        return None
    classes = [member for member in members if dataclasses.is_dataclass(member) and isinstance(member, type)]
    by_name = _by_name(members)
    if (classes or by_name) and isinstance(value, Mapping):
        return _build_dataclass(_member(classes, by_name, value, place), value, place, check)
    # The value was not built as a dataclass, so it must fit one of the union's other members.
    others = [member for member in members if member not in (*classes, type(None)) and not _by_name([member])]
    if by_name and isinstance(value, str) and "." in value:
        raise wrong_value(value, "a mapping", place, f"write {{kind: {value}}}")
    if not others:
        names = " or ".join(item.__name__ for item in classes) or "kind and options"
        raise wrong_value(value, f"a mapping of {names}", place)
    return _build_value(typing.Union[tuple(others)], value, place, check)  # noqa: UP007 - a union made at run time


def _member(
    classes: Sequence[type[Any]], by_name: ByName | None, value: Mapping[str, Any], place: Place
) -> type[Any]:
    """Find the class of a union that the value's ``kind`` names."""
    if len(classes) == 1 and not by_name:
        return classes[0]
    by_kind = {kind: cls for cls in classes for kind in typing.get_args(_hints(cast("Any", cls)).get("kind"))}
    if "kind" not in value:
        names = ", ".join(sorted(by_kind)) or "the dotted name of a class"
        raise ConfigError("the key 'kind' is missing", where=str(place), expected=names)
    kind = str(value["kind"])
    if kind not in by_kind and by_name:
        return by_name.find(kind, by_kind, place.at("kind"))
    if kind not in by_kind:
        raise unknown("kind", kind, by_kind, place.at("kind"))
    return by_kind[kind]


_EXPECTED = {
    int: "a valid integer",
    float: "a valid number",
    str: "a valid string",
    bool: "a valid boolean",
    type(None): "null",
}


def _describe(hint: Any) -> str:
    """Describe a type in words, for the ``expected`` line of an error."""
    origin = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    if origin is typing.Literal:
        *others, last = map(repr, arguments)
        return f"{', '.join(others)} or {last}" if others else last
    if origin in (typing.Union, types.UnionType):
        return " or ".join(map(_describe, arguments))
    if isinstance(origin, type):
        return "a mapping" if issubclass(origin, Mapping) else "a list"
    return _EXPECTED.get(hint) or str(getattr(hint, "__name__", hint))


def wrong_value(value: Any, expected: str, place: Place, fix: str = "") -> ConfigError:
    """Make the error for a value of the wrong type."""
    key = place.path[-1] if place.path else "value"
    shown = repr(value)
    # A long value is not cut, since half of a secret would not be recognized and redacted.
    if len(shown) > _MAX_SHOWN_CHARACTERS:
        shown = f"a value of {len(value if isinstance(value, str) else shown):,} characters"
    got = f"{shown} ({type(value).__name__})"
    return ConfigError(f"wrong value for {key!r}", where=str(place), expected=expected, got=got, fix=fix)


def check_value(kind: Any, value: Any, place: Place) -> Any:
    """Check a scalar, list or mapping against the type ``kind``, and return the converted value.

    The type must contain no dataclass.

    Raises:
        ConfigError: the value has a different type.
    """
    origin = typing.get_origin(kind)
    arguments = typing.get_args(kind)
    fix = ""
    if origin in (typing.Union, types.UnionType):
        return _check_union(arguments, value, place)
    if origin is typing.Annotated:
        return check_value(arguments[0], value, place)
    if origin is typing.Literal:
        is_valid = any(value == word and type(value) is type(word) for word in arguments)
        fix = "" if is_valid else nearest(str(value), map(str, arguments))
    elif isinstance(origin, type) and issubclass(origin, Mapping) and isinstance(value, Mapping):
        return {
            _check_key(arguments[0], key, place): check_value(arguments[1], item, place.at(str(key)))
            for key, item in value.items()
        }
    elif origin in (tuple, list, Sequence) and isinstance(value, list | tuple):
        items = [check_value(*item) for item in _typed_items(arguments, value, place)]
        return tuple(items) if origin is tuple else items
    elif kind is float and type(value) is float and math.isnan(value) and place.path[:1] == ("jobs",):
        raise ConfigError(_OUT_OF_RANGE, where=str(place), expected="a number", got="nan", tag="out_of_range")
    elif kind is float and type(value) is int:
        return float(value)
    else:
        is_valid = kind is Any or (isinstance(kind, type) and type(value) is kind)
    if not is_valid:
        raise wrong_value(value, _describe(kind), place, fix)
    return value


def _check_key(hint: Any, key: Any, place: Place) -> Any:
    """Check a key of a mapping. JSON stores keys that are integers as text, so these are converted back."""
    if hint is str:
        return str(key)
    is_stored_int = hint is int and isinstance(key, str) and key.isdecimal()
    return check_value(hint, int(key) if is_stored_int else key, place)


def _check_union(members: Sequence[Any], value: Any, place: Place) -> Any:
    if type(value) in members:
        return value
    for member in members:
        try:
            return check_value(member, value, place)
        except ConfigError as error:
            # An error at a deeper location means that this member fits, but one of its items is wrong.
            if error.where != str(place):
                raise
    raise wrong_value(value, " or ".join(map(_describe, members)), place)


# Ranges


def check_range(
    config: object,
    *names: str,
    at_least: float | None = None,
    above: float | None = None,
    at_most: float | None = None,
    below: float | None = None,
    finite: bool = False,
) -> None:
    """Check that the named fields of a config are within bounds. Configs call this in ``__post_init__``.

    NaN is always out of range. None and ``"auto"`` are skipped, since they mean that the number is chosen
    later. If a field holds a list or a mapping, every item is checked.

    >>> check_range({"beta1": 0.9, "beta2": 1.0}, at_least=0, below=1)
    Traceback (most recent call last):
    tokenmill.errors.ConfigError: a number is out of range
      where: beta2
      expected: 0 or more, less than 1
      got: 1.0

    Args:
        config: an object with fields, or a mapping from names to values.
        names: the fields to check. For a mapping, the default is all keys.
        at_least: the smallest allowed value.
        above: an exclusive lower bound.
        at_most: the largest allowed value.
        below: an exclusive upper bound.
        finite: reject infinity, which otherwise passes on a side that has no bound.

    Raises:
        ConfigError: a number is out of range. ``build`` adds the path of the config in its recipe.
    """
    if isinstance(config, Mapping):
        values = {name: config[name] for name in names or config}
    else:
        assert names, "name the fields to check"
        values = {name: getattr(config, name) for name in names}
    for name, number in _named_numbers(values):
        is_infinite = finite and number in (math.inf, -math.inf)
        # NaN fails every comparison, so the first comparison rejects it even if there is no bound.
        is_within = (
            number >= -math.inf
            and (at_least is None or number >= at_least)
            and (above is None or number > above)
            and (at_most is None or number <= at_most)
            and (below is None or number < below)
        )
        if is_infinite or not is_within:
            bounds = _describe_range(at_least, above, at_most, below)
            expected = f"{bounds}, and finite" if is_infinite else bounds
            raise ConfigError(
                _OUT_OF_RANGE, where=name, expected=expected, got=str(number), tag="out_of_range"
            )


def _named_numbers(values: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the dotted name and value of each number in ``values``, including nested numbers."""
    for name, value in values.items():
        if type(value) in (int, float):  # the usual case, and much faster to test than an abstract class
            yield name, value
        elif isinstance(value, Mapping | list | tuple):
            items = value if isinstance(value, Mapping) else dict(enumerate(value))
            yield from _named_numbers({f"{name}.{key}": item for key, item in items.items()})
        elif value is not None and value != "auto":
            yield name, value


def _describe_range(
    at_least: float | None, above: float | None, at_most: float | None, below: float | None
) -> str:
    """Describe the bounds in words, for the ``expected`` line of an error."""
    if at_least is not None and at_most is not None:
        return f"{at_least} to {at_most}"
    phrases = {"{} or more": at_least, "more than {}": above, "at most {}": at_most, "less than {}": below}
    bounds = [phrase.format(bound) for phrase, bound in phrases.items() if bound is not None]
    return ", ".join(bounds) or "a number"


# Defaults, and conversion back to plain values


def added(default: T, *, compare: bool = True) -> T:
    """Declare the default of a field that stored configs may lack.

    ``plain`` omits the field while it has this value. A job thus keeps the identity, and the results folder,
    that it had without the field. With ``compare=False``, configs that differ only in this field are equal.
    """
    return field(default=default, compare=compare, metadata={_ADDED_DEFAULT: default})


def added_mapping() -> Any:
    """Declare a field that stored configs may lack, with an empty mapping as default."""
    return field(default_factory=dict, metadata={_ADDED_DEFAULT: {}})


def plain(value: Any) -> Any:
    """Convert a dataclass to plain mappings, lists, strings and numbers. This is the inverse of ``build``."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {name: plain(inner) for name, inner in _recorded_fields(value)}
    if isinstance(value, Mapping):
        return {key: plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    return value


def _recorded_fields(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each field of a dataclass that ``plain`` keeps."""
    for config_field in dataclasses.fields(value):
        field_value = getattr(value, config_field.name)
        metadata = config_field.metadata
        is_omitted = not config_field.init or (
            _ADDED_DEFAULT in metadata and field_value == metadata[_ADDED_DEFAULT]
        )
        if not is_omitted:
            yield config_field.name, field_value


# Entries

_PROVIDERS = {"lxml": "trafilatura", "pydantic": "fastapi", "sklearn": "scikit_learn", "starlette": "fastapi"}
"""The requirement that installs each module, for modules where the two names differ."""


def missing_package(package: str, entry: str) -> MissingExtraError:
    """Make the error for a package that is not installed, naming the tokenmill extra that provides it."""
    import importlib.metadata  # slow to import, and only this error needs it

    try:
        requirements = importlib.metadata.requires("tokenmill") or []
    except importlib.metadata.PackageNotFoundError:  # tokenmill is on the path without being installed
        requirements = []
    module = package.partition(".")[0].lower()
    for requirement in requirements:
        # A requirement of an extra looks like: name>=1.0; extra == "data"
        match = re.match(r"([\w.-]+).*extra == ['\"]([\w-]+)['\"]", requirement)
        if match and match[1].replace("-", "_").lower() == _PROVIDERS.get(module, module):
            return MissingExtraError.of(package, match[2], entry)
    return MissingExtraError(
        f"the package {package} is not installed", where=entry, fix=install_hint(package)
    )


def line_of(error: Exception, module: str) -> str:
    """Return the file and line of the innermost traceback frame in the top-level package of ``module``.

    Returns an empty string if the traceback has no frame in that package.
    """
    package = module.partition(".")[0]
    lines = [
        f"{frame.f_code.co_filename} line {number}"
        for frame, number in traceback.walk_tb(error.__traceback__)
        if str(frame.f_globals.get("__name__")).partition(".")[0] == package
    ]
    return lines[-1] if lines else ""


def import_site(error: Exception, module: str) -> str:
    """Return the user's file and line at which an import failed, followed by the host name.

    The host matters because the package may be installed on other hosts.
    """
    return ", ".join(filter(None, [line_of(error, module), f"host {socket.gethostname()}"]))


def near_module(name: str) -> str:
    """Return a "did you mean" hint for a missing module, from the other modules of its package."""
    parent, _, last = name.rpartition(".")
    if not parent:
        return nearest(last, ["tokenmill"])
    folders = getattr(sys.modules.get(parent), "__path__", None)
    return nearest(last, (module.name for module in pkgutil.iter_modules(folders))) if folders else ""


def _path_hint(module: str) -> str:
    """Return a hint that says how to put a module on ``PYTHONPATH``."""
    file = f"{module.replace('.', '/')}.py"
    # An empty entry means the working folder.
    existing_entries = ":$PYTHONPATH" if variable("PYTHONPATH") else ""
    return f"export PYTHONPATH=FOLDER{existing_entries}, where FOLDER holds {file}"


_BLAS_SPIN_VARIABLE = "OPENBLAS_THREAD_TIMEOUT"
_MAX_PACKAGE_DEPTH = 50  # Python imports the parents of a module by recursion


def _import_entry(module: str) -> types.ModuleType:
    """Import the module of an entry, and shorten the busy-waiting of OpenBLAS while doing so.

    Most processes first load NumPy here. NumPy's OpenBLAS starts a thread for each core, and by default each
    thread spins for 2**28 cycles before it sleeps.
    """
    if "numpy" in sys.modules or variable(_BLAS_SPIN_VARIABLE) or not module.startswith("tokenmill."):
        return importlib.import_module(module)
    with use_variable(_BLAS_SPIN_VARIABLE, "20"):  # 2**20 cycles, about half a millisecond
        return importlib.import_module(module)


def load_entry(
    entry: str, where: str = "", missing: Callable[[str, str], MissingExtraError] = missing_package
) -> tuple[Callable[..., None], type[Any]]:
    """Import a job's entry function, and return it with its config class.

    The config class is the dataclass that annotates the function's first parameter.

    Args:
        entry: the dotted name of the function.
        where: the source of the name, for error messages.
        missing: makes the error for a package that is not installed, from the package's name and the entry.

    Raises:
        ConfigError: no such module or function, or its config is not annotated with a dataclass.
        MissingExtraError: an optional package that the entry imports is not installed.
    """
    if replacement := explain_removal(entry):
        raise ConfigError("this entry was removed", where=where, got=entry, fix=replacement)
    module_name, _, name = current_entry(entry).rpartition(".")
    if not all(module_name.split(".")) or entry.count(".") > _MAX_PACKAGE_DEPTH:
        raise ConfigError(
            "the job's entry is not a valid function name",
            where=where,
            expected="a dotted name package.module.function",
            got=entry,
        )
    try:
        module = _import_entry(module_name)
    except ModuleNotFoundError as error:
        package = error.name or ""
        # Either the entry's own module is missing, or a package that this module imports.
        if module_name == package or module_name.startswith(f"{package}."):
            raise ConfigError(
                f"no module {package!r}",
                where=where,
                got=f"entry: {entry}",
                fix=near_module(package) or _path_hint(module_name),
            ) from error
        user_location = "" if entry.startswith("tokenmill.") else f", {import_site(error, module_name)}"
        raise missing(package, entry + user_location) from error
    function = getattr(module, name, None)
    if not callable(function):
        functions = [key for key, item in vars(module).items() if inspect.isfunction(item)]
        raise ConfigError(
            f"no function {name!r} in {module_name}",
            where=where,
            got=f"entry: {entry}",
            fix=nearest(name, functions),
        )
    parameters = list(inspect.signature(function).parameters)
    cls = typing.get_type_hints(function).get(parameters[0]) if parameters else None
    if len(parameters) != 2 or not (isinstance(cls, type) and dataclasses.is_dataclass(cls)):
        raise ConfigError(
            f"{entry} does not have the signature of a job's entry function",
            where=where,
            expected="run(config: SomeDataclass, task: Task) -> None",
        )
    return cast("Callable[..., None]", function), cls
