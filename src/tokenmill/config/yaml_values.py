"""Parse YAML configs and apply ``--set`` overrides, recording the origin of each value.

    file.yaml ──load_yaml──> Values ──override("a.b=1")──> Values ──build──> a frozen dataclass
                                                                     <──plain──

Configs are standard dataclasses. The origins let an error name the line or the override that set a value.
This module also parses the text of ``--set``, and other code reads the fields of the resulting ``Override``.
All type checking is in ``values.build``, which is re-exported here.

>>> from dataclasses import dataclass
>>> from tokenmill.config.values import build
>>> @dataclass(frozen=True, kw_only=True)
... class Sampling:
...     num_tokens: int
...     temperature: float = 1.0
>>> build(Sampling, {"num_tokens": 8}, "example")
Sampling(num_tokens=8, temperature=1.0)
>>> build(Sampling, {"num_token": 8}, "example")
Traceback (most recent call last):
tokenmill.errors.ConfigError: unknown key 'num_token'
  where: example: num_token
  expected: num_tokens, temperature
  fix: did you mean 'num_tokens'?
"""

import copy
import dataclasses
import json
import numbers
import os
import re
import reprlib
import shlex
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence, Set, ValuesView
from dataclasses import dataclass
from typing import Any, Self

import yaml

from tokenmill import storage
from tokenmill.config.values import Path, Place
from tokenmill.config.yaml_limits import MAX_DEPTH, check_yaml_limits
from tokenmill.errors import ConfigError, FormatError, InputError

_LISTS = (Sequence, Set, ValuesView, Iterator)
"""The types that are converted to a list.

Other iterables are not converted, since iterating over a DataFrame would give its column names.
"""


@dataclass(frozen=True)
class Values:
    """Plain values of a YAML file, with their origins."""

    mapping: dict[str, Any]
    place: Place


# The loader follows the core schema of YAML 1.2: `no` is a string (the code for Norwegian) rather than false,
# and `1e-3` is a number. Duplicate keys are rejected.


class _Loader(getattr(yaml, "CSafeLoader", yaml.SafeLoader)):  # type: ignore[misc] # ten times as fast in C
    """Safe YAML loader with the resolvers below."""


_Loader.yaml_implicit_resolvers = {}
for _tag, _pattern, _first in (
    ("null", r"~|null|Null|NULL|", ["~", "n", "N", ""]),
    ("bool", r"true|True|TRUE|false|False|FALSE", list("tTfF")),
    ("int", r"[-+]?[0-9][0-9_]*|0x[0-9a-fA-F]+", list("-+0123456789")),
    (
        "float",
        r"[-+]?(\.[0-9]+|[0-9][0-9_]*(\.[0-9_]*)?)([eE][-+]?[0-9]+)?|[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)",
        list("-+0123456789."),
    ),
):
    _Loader.add_implicit_resolver(f"tag:yaml.org,2002:{_tag}", re.compile(f"^(?:{_pattern})$"), _first)


_MERGE = "tag:yaml.org,2002:merge"  # from YAML 1.1, https://yaml.org/type/merge.html
_Loader.add_implicit_resolver(_MERGE, re.compile("^<<$"), ["<"])


def _construct_int(loader: _Loader, node: yaml.ScalarNode) -> int:
    text = str(loader.construct_scalar(node)).replace("_", "")
    return int(text, 16) if text.startswith("0x") else int(text)


def _add_scalar(name: str, construct: Callable[[Any, Any], Any]) -> None:
    """Register a scalar constructor that reports invalid text as a YAML error.

    PyYAML's constructors assume that the text matches the type, but an explicit tag such as ``!!int`` can be
    put on any text.
    """

    def construct_checked(loader: _Loader, node: yaml.Node) -> Any:
        try:
            return construct(loader, node)
        except (ValueError, LookupError, AttributeError, OverflowError) as error:
            problem = f"{reprlib.repr(node.value)} is not a valid {name}"
            raise yaml.MarkedYAMLError(problem=problem, problem_mark=node.start_mark) from error

    _Loader.add_constructor(f"tag:yaml.org,2002:{name}", construct_checked)


_add_scalar("int", _construct_int)
_add_scalar("float", _Loader.construct_yaml_float)
_add_scalar("bool", _Loader.construct_yaml_bool)
_add_scalar("timestamp", _Loader.construct_yaml_timestamp)


def _check_keys(
    node: yaml.Node, path: Path, source: str, origins: dict[Path, str], repeated: list[Path] | None
) -> None:
    """Record line numbers in ``origins``, and reject duplicate keys unless ``repeated`` collects them."""
    origins[path] = f"line {node.start_mark.line + 1}"
    if isinstance(node, yaml.SequenceNode):
        for index, item in enumerate(node.value):
            _check_keys(item, (*path, str(index)), source, origins, repeated)
    if not isinstance(node, yaml.MappingNode):
        return
    lines: dict[Hashable, int] = {}
    direct_pairs = [(key, value) for key, value in node.value if key.tag != _MERGE]
    merged_nodes = [value for key, value in node.value if key.tag == _MERGE]
    # Visit the mappings that `<<` merges in first, so that the lines of this mapping's own keys win.
    for merged in merged_nodes:
        mappings = merged.value if isinstance(merged, yaml.SequenceNode) else [merged]
        for mapping in mappings:
            _check_keys(mapping, path, source, origins, repeated)
    for key, value in direct_pairs:
        line = key.start_mark.line + 1
        name = str(key.value)
        if name in lines and repeated is not None:
            repeated.append((*path, name))
        elif name in lines:
            raise ConfigError(
                f"the key {name!r} appears twice",
                where=f"{source}: {'.'.join((*path, name))}",
                got=f"line {lines[name]} and line {line}",
                fix="remove or rename one of them",
            )
        lines[name] = line
        _check_keys(value, (*path, name), source, origins, repeated)
        origins[(*path, name)] = f"line {line}"


def parse_yaml(text: str, source: str, *, repeated: list[Path] | None = None) -> Values:
    """Parse the text of a YAML mapping, and record the line of each value.

    ``source`` names the text in error messages. If the list ``repeated`` is given, the path of a duplicate
    key is appended to it and the key's last value wins, as in PyYAML.

    Raises:
        ConfigError: the text is not YAML or not a mapping, has a duplicate key, or exceeds ``yaml_limits``.
    """
    origins: dict[Path, str] = {}
    try:
        check_yaml_limits(text)
        loader = _Loader(text)
        node = loader.get_single_node()
        if node is not None:
            _check_keys(node, (), source, origins, repeated)
        mapping = loader.construct_document(node) if node is not None else None
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        where = f"{source} line {mark.line + 1}" if mark else source
        raise ConfigError("not valid YAML", where=where, got=error.problem or str(error)) from error
    except (yaml.YAMLError, UnicodeError) as error:
        raise ConfigError("not valid YAML", where=source, got=str(error)) from error
    if not isinstance(mapping, dict):
        raise ConfigError(
            "the top level of the YAML must be a mapping",
            where=source,
            expected="lines `key: value`",
            got=type(mapping).__name__,
        )
    origins.pop((), None)
    return Values(mapping, Place(source, (), origins))


def load_yaml(url: str, *, repeated: list[Path] | None = None, line_marker: str = "") -> Values:
    """Read a YAML file and parse it with ``parse_yaml``.

    A comment line that begins with ``line_marker`` is read as YAML, without the marker.

    Raises:
        ConfigError: the file is missing, is a folder or is not UTF-8, or ``parse_yaml`` rejects it.
    """
    try:
        text = storage.read_text(url)
        if line_marker:
            text = re.sub(rf"^( *){re.escape(line_marker)}", r"\1", text, flags=re.MULTILINE)
        return parse_yaml(text, url, repeated=repeated)
    except (InputError, FormatError) as error:
        raise ConfigError(error.what, where=url, got=error.got, fix=error.fix or "check the path") from error
    except OSError as error:
        raise ConfigError("the file cannot be read", where=url, got=str(error)) from error


# Overrides


class Override(str):
    """A parsed ``KEY=VALUE`` or ``KEY+=MAPPING``. Make one with ``parse`` or ``from_value``.

    An override is also a string, namely the argument of ``--set``. Messages and stored commands can thus
    quote what the user typed, and public functions that have always returned overrides as strings can return
    these objects.

    >>> seed = Override.parse("train.seed=1_000")
    >>> seed.path, seed.value, seed.with_path(("jobs", "train", "config", "seed"))
    (('train', 'seed'), 1000, 'jobs.train.config.seed=1_000')
    >>> Override.from_value("jobs.train.config+", {"betas": (0.9, 0.95)})
    'jobs.train.config+={"betas": [0.9, 0.95]}'
    """

    path: Path
    value: Any
    """The parsed value.

    The runs of a sweep share this object, so it is copied when it is put into a recipe.
    """
    value_text: str
    """The value as the user typed it, or as it would be typed."""
    is_merge: bool

    def __new__(cls, path: Path, value: Any, value_text: str, is_merge: bool) -> Self:
        """Create an override from its parts. ``value_text`` must parse to ``value``."""
        sign = "+=" if is_merge else "="
        self = super().__new__(cls, f"{'.'.join(path)}{sign}{value_text}")
        if path[:1] == ("inputs",) and isinstance(value, int | float):
            value = value_text.strip()  # a folder may be called 2024, or true
        self.path = path
        self.value = value
        self.value_text = value_text
        self.is_merge = is_merge
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        """Keep the fields in a copy or a pickle."""
        return type(self), (self.path, self.value, self.value_text, self.is_merge), vars(self)

    @classmethod
    def parse(cls, text: str) -> "Override":
        """Parse the text of a ``--set``. An ``Override`` is returned as it is.

        Raises:
            ConfigError: no ``=``, an empty key, or a value that is not YAML.
        """
        if isinstance(text, Override):
            return text
        key, equals, value_text = text.partition("=")
        if not equals:
            raise _malformed(text)
        path = _parse_key(key, text)
        return cls(path, parse_value(value_text, f"--set {text}"), value_text, key.endswith("+"))

    @classmethod
    def from_value(cls, key: str, value: Any, where: str = "") -> "Override":
        """Return the override that sets a dotted key to a Python value.

        A key that ends in ``+`` merges the value. ``where`` names the source of the key and value in error
        messages.

        Raises:
            ConfigError: the key is malformed, or a recipe cannot hold the value.
        """
        where = where or key
        if "=" in key:
            raise ConfigError(
                "the key of an override must not contain '='", where=where, expected="KEY.KEY", got=key
            )
        value = _to_plain(value, where)
        value_text = _format_plain(value)
        return cls(_parse_key(key, f"{key}={value_text}"), value, value_text, key.endswith("+"))

    @property
    def key(self) -> str:
        """The dotted key, without the ``+`` of a merge."""
        return ".".join(self.path)

    @property
    def origin(self) -> str:
        """The text that identifies this override in the ``where`` line of an error."""
        return f"--set {self}"

    @property
    def option(self) -> str:
        """The whole ``--set`` option, quoted for a shell."""
        return f"--set {shlex.quote(self)}"

    def with_path(self, path: Path) -> "Override":
        """Return the override that gives the same value to another key."""
        return Override(path, self.value, self.value_text, self.is_merge)

    def with_merge(self, is_merge: bool) -> "Override":
        """Return a copy of the override that merges (``+=``) or replaces (``=``) the value."""
        return Override(self.path, self.value, self.value_text, is_merge)


# Programs may write the overrides that they get into YAML, which refuses unknown subclasses of str.
yaml.SafeDumper.add_multi_representer(Override, lambda dumper, text: dumper.represent_str(str(text)))
yaml.Dumper.add_multi_representer(Override, lambda dumper, text: dumper.represent_str(str(text)))


def parse_overrides(overrides: Iterable[str] | None) -> list[Override]:
    """Parse each override with ``Override.parse``, which returns an already parsed one unchanged."""
    return [Override.parse(text) for text in overrides or ()]


def is_merge(text: str) -> bool:
    """Return whether an override has the form ``KEY+=MAPPING``."""
    return text.partition("=")[0].endswith("+")


def _parse_key(key: str, text: str) -> Path:
    path = tuple(key.removesuffix("+").strip().split("."))
    if not all(path) or len(path) > MAX_DEPTH:
        raise _malformed(text)
    return path


def _malformed(text: str) -> ConfigError:
    return ConfigError(
        "the override is malformed",
        where=f"--set {text}",
        expected="KEY.KEY=VALUE",
        got=text,
        fix="see `--help`",
    )


def parse_value(text: str, where: str) -> Any:
    """Parse the value of an override as YAML, except that ``#`` does not start a comment.

    Other text that is not valid YAML is returned as a string.

    Raises:
        ConfigError: the text starts with ``[`` or ``{``, but is not valid YAML.
    """
    # YAML would cut an unquoted string at " #". Lists, mappings and quoted strings are left to the parser.
    if " #" in text and not re.match(r"\s*[\[{'\"]", text):
        return text.strip()
    try:
        return parse_yaml(f"value: {text}", where).mapping["value"]
    except ConfigError:
        if re.match(r"\s*[\[{]", text):
            raise
        return text.strip()  # a path such as `a: b.warc` is not valid YAML here, so keep it as a string


def format_value(value: Any, where: str) -> str:
    """Format a Python value as one line of YAML that ``parse_value`` reads back unchanged."""
    return _format_plain(_to_plain(value, where))


def name_type(value: object) -> str:
    """Describe the class of a value for a message, without printing a possibly large object.

    >>> name_type(b"text"), name_type(json.JSONDecoder())
    ('an object of the class bytes', 'an object of the class json.JSONDecoder')
    """
    package = type(value).__module__.partition(".")[0]
    prefix = "" if package == "builtins" else f"{package}."
    return f"an object of the class {prefix}{type(value).__name__}"


def _to_plain(value: Any, where: str) -> Any:
    """Return a copy of a Python value that uses only the types that parsing YAML produces."""
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, str | os.PathLike):
        return str.__str__(os.fsdecode(value))  # str() would give the name of an enum's member
    if isinstance(value, numbers.Real):
        return int(value) if isinstance(value, numbers.Integral) else float(value)
    if isinstance(value, Mapping):
        pairs = [(_to_plain(key, where), _to_plain(item, where)) for key, item in value.items()]
        if all(isinstance(key, Hashable) for key, _ in pairs):
            return dict(pairs)
    elif hasattr(value, "tolist"):  # NumPy's booleans, arrays and tensors
        return _to_plain(value.tolist(), where)
    elif isinstance(value, _LISTS) and not isinstance(value, bytes | bytearray):
        items = [_to_plain(item, where) for item in value]
        # Sort sets. Their order differs between processes, and would change the identity of a job.
        return sorted(items, key=_format_plain) if isinstance(value, set | frozenset) else items
    expected = "numbers, strings, lists or mappings"
    raise ConfigError("a recipe cannot hold this value", where=where, expected=expected, got=name_type(value))


def _format_plain(value: Any) -> str:
    if isinstance(value, dict):
        pairs = (f"{_format_plain(key)}: {_format_plain(item)}" for key, item in value.items())
        return f"{{{', '.join(pairs)}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(_format_plain, value))}]"
    if isinstance(value, float):
        return repr(value).replace("inf", ".inf").replace("nan", ".nan")
    text = json.dumps(value, ensure_ascii=False)
    # JSON allows these characters unescaped, but YAML rejects them or reads them as a line break.
    return re.sub(r"[\x7f-\x9f\u2028\u2029\ufffe\uffff]", lambda found: f"\\u{ord(found[0]):04x}", text)


def override(values: Values, overrides: Sequence[str]) -> Values:
    """Return a copy of the values with the overrides applied in order.

    ``KEY=VALUE`` replaces a value. ``KEY+=MAPPING`` merges a mapping into the existing one, recursively. List
    items are addressed by index or by ``kind``.

    >>> override(parse_yaml("a: {b: 1, c: {d: 2}}", "example"), ["a+={c: {e: 3}}"]).mapping
    {'a': {'b': 1, 'c': {'d': 2, 'e': 3}}}

    Raises:
        ConfigError: an override does not parse, sets a key below a scalar, or uses ``+=`` with a value that
            is not a mapping.
    """
    mapping = copy.deepcopy(values.mapping)
    origins = dict(values.place.origins)
    for change in parse_overrides(overrides):
        path = change.path
        value = copy.deepcopy(change.value)
        # Walk down to the parent of the last key. In ``keys``, the kind of a list item is replaced by its
        # index.
        parent: Any = mapping
        keys: Path = ()
        for depth, key in enumerate(path):
            where = f"{change.origin}: {'.'.join(path[: depth + 1])}"
            resolved_key = str(_index(parent, key, where)) if isinstance(parent, list) else key
            keys += (resolved_key,)
            is_last_key = depth == len(path) - 1
            if not is_last_key:
                parent = _enter(parent, resolved_key, where)
        if change.is_merge:
            changed_paths = _merge(_merge_target(parent, keys[-1], change), value, keys)
        else:
            parent[int(keys[-1]) if isinstance(parent, list) else keys[-1]] = value
            changed_paths = [keys]
        origins |= dict.fromkeys(changed_paths, change.origin)
    return Values(mapping, dataclasses.replace(values.place, origins=origins))


def _merge_target(parent: Any, key: str, change: Override) -> dict[Any, Any]:
    """Return the mapping under ``key`` that a ``+=`` override merges its value into."""
    old = parent[int(key)] if isinstance(parent, list) else parent.get(key)
    old = {} if old is None else old
    if not (isinstance(old, dict) and isinstance(change.value, dict)):
        raise ConfigError(
            "+= can only merge a mapping into another mapping",
            where=change.origin,
            expected="KEY+={NAME: VALUE}",
            got=f"{old!r} += {change.value!r}",
            fix=f"replace the value: {change.with_merge(False).option}",
        )
    # Merge into a copy, since a YAML alias may share the mapping with another job.
    target = copy.deepcopy(old)
    parent[int(key) if isinstance(parent, list) else key] = target
    return target


def _merge(old: dict[Any, Any], new: dict[Any, Any], path: Path) -> list[Path]:
    """Merge ``new`` into ``old`` in place, and return the paths of the values that were set."""
    paths = []
    for key, value in new.items():
        if isinstance(value, dict) and isinstance(old.get(key), dict):
            paths += _merge(old[key], value, (*path, str(key)))
        else:
            old[key] = value
            paths.append((*path, str(key)))
    return paths


def dropped_keys(values: Values, text: str) -> list[str]:
    """Return the keys that are lost when the override ``text`` replaces one mapping with another."""
    change = Override.parse(text)
    new = change.value
    old: Any = values.mapping
    for key in change.path:
        old = old.get(key) if isinstance(old, dict) else None
    if change.is_merge or not (isinstance(old, dict) and isinstance(new, dict)):
        return []
    return [str(key) for key in old if key not in new]


def _index(items: list[Any], key: str, where: str) -> int:
    """Return the index of the list item that ``key`` names, as a number or as a unique ``kind``."""
    kinds = [item.get("kind") if isinstance(item, dict) else None for item in items]
    if kinds.count(key) == 1:
        return kinds.index(key)
    if key.isdecimal() and int(key) < len(items):
        return int(key)
    item_labels = ", ".join(f"{index} ({kind})" if kind else str(index) for index, kind in enumerate(kinds))
    raise ConfigError(
        "the key does not match exactly one item of the list",
        where=where,
        expected=item_labels or "a list that is not empty",
        got=key,
    )


def _enter(parent: Any, key: str, where: str) -> Any:
    """Return the mapping or list under ``key``, creating an empty mapping if the key is missing."""
    if isinstance(parent, list):
        return parent[int(key)]
    inner = parent.get(key)
    if inner is None:
        inner = parent[key] = {}
    if not isinstance(inner, dict | list):
        raise ConfigError(
            "the override sets a key inside a value that is not a mapping or list",
            where=where,
            got=repr(inner),
        )
    return inner
