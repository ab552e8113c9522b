"""From YAML values to frozen dataclasses, and back.

    file.yaml ──load_yaml──> Values ──override("a.b=1")──> Values ──build──> a frozen dataclass
                                                                     <──plain──

Configs are standard dataclasses. This module parses YAML and overrides and records the origin of each value;
all type checking is in ``values.build``, which is re-exported here.

>>> from dataclasses import dataclass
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
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import yaml

from tokenmill import storage
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.values import Path, Place, build, load_entry, nearest, plain, unknown
from tokenmill.yaml_limits import MAX_DEPTH, check_yaml_limits

__all__ = [
    "Path",
    "Place",
    "Values",
    "build",
    "dropped_keys",
    "format_value",
    "is_merge",
    "load_entry",
    "load_yaml",
    "nearest",
    "override",
    "parse_override",
    "parse_yaml",
    "plain",
    "unknown",
]


@dataclass(frozen=True)
class Values:
    """Plain values of a YAML file, with their origins."""

    mapping: dict[str, Any]
    place: Place


# YAML: the core schema of YAML 1.2 (`no` is Norwegian, not false; `1e-3` is a number) without duplicate keys.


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
    """Register a constructor; PyYAML's assume that the text fits, but a tag such as ``!!int`` forces any."""

    def construct_checked(loader: _Loader, node: yaml.Node) -> Any:
        try:
            return construct(loader, node)
        except (ValueError, LookupError, AttributeError, OverflowError) as error:
            problem = f"{reprlib.repr(node.value)} is no {name}"
            raise yaml.MarkedYAMLError(problem=problem, problem_mark=node.start_mark) from error

    _Loader.add_constructor(f"tag:yaml.org,2002:{name}", construct_checked)


_add_scalar("int", _construct_int)
_add_scalar("float", _Loader.construct_yaml_float)
_add_scalar("bool", _Loader.construct_yaml_bool)
_add_scalar("timestamp", _Loader.construct_yaml_timestamp)


def _check_keys(node: yaml.Node, path: Path, source: str, origins: dict[Path, str]) -> None:
    """Record line numbers in ``origins`` and reject duplicate keys."""
    origins[path] = f"line {node.start_mark.line + 1}"
    if isinstance(node, yaml.SequenceNode):
        for index, item in enumerate(node.value):
            _check_keys(item, (*path, str(index)), source, origins)
    if not isinstance(node, yaml.MappingNode):
        return
    lines: dict[Hashable, int] = {}
    own = [(key, value) for key, value in node.value if key.tag != _MERGE]
    for _, merged in [pair for pair in node.value if pair[0].tag == _MERGE]:
        for mapping in merged.value if isinstance(merged, yaml.SequenceNode) else [merged]:
            _check_keys(mapping, path, source, origins)  # its own keys overwrite these lines
    for key, value in own:
        line = key.start_mark.line + 1
        name = str(key.value)
        if name in lines:
            raise ConfigError(
                f"the key {name!r} appears twice",
                where=f"{source}: {'.'.join((*path, name))}",
                got=f"line {lines[name]} and line {line}",
                fix="remove or rename one of them",
            )
        lines[name] = line
        _check_keys(value, (*path, name), source, origins)
        origins[(*path, name)] = f"line {line}"


def parse_yaml(text: str, source: str) -> Values:
    """Values of a YAML mapping; ``source`` names the text in errors.

    Raises:
        ConfigError: not YAML, not a mapping, a duplicate key, or beyond ``yaml_limits``.
    """
    origins: dict[Path, str] = {}
    try:
        check_yaml_limits(text)
        loader = _Loader(text)
        node = loader.get_single_node()
        if node is not None:
            _check_keys(node, (), source, origins)
        mapping = loader.construct_document(node) if node is not None else None
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        where = f"{source} line {mark.line + 1}" if mark else source
        raise ConfigError("not valid YAML", where=where, got=error.problem or str(error)) from error
    except (yaml.YAMLError, UnicodeError) as error:
        raise ConfigError("not valid YAML", where=source, got=str(error)) from error
    if not isinstance(mapping, dict):
        raise ConfigError(
            "a mapping is needed", where=source, expected="lines `key: value`", got=type(mapping).__name__
        )
    origins.pop((), None)
    return Values(mapping, Place(source, (), origins))


def load_yaml(url: str) -> Values:
    """Values of a YAML file.

    Raises:
        ConfigError: the file is missing, a folder or not UTF-8, or see ``parse_yaml``.
    """
    try:
        return parse_yaml(storage.read_text(url), url)
    except (InputError, FormatError) as error:
        raise ConfigError(error.what, where=url, got=error.got, fix=error.fix or "check the path") from error
    except OSError as error:
        raise ConfigError("the file cannot be read", where=url, got=str(error)) from error


# Overrides


def parse_override(text: str) -> tuple[Path, Any]:
    """Split ``a.b.0.c=VALUE`` or ``a.b+=MAPPING``; the value is YAML, except that ``#`` starts no comment.

    >>> parse_override("jobs.train.config.learning_rate=1e-3")
    (('jobs', 'train', 'config', 'learning_rate'), 0.001)
    >>> parse_override("inputs.crawl=crawls/no #2")
    (('inputs', 'crawl'), 'crawls/no #2')

    Raises:
        ConfigError: no ``=``, an empty key, or a value that is not YAML.
    """
    key, equals, value = text.partition("=")
    path = tuple(key.removesuffix("+").strip().split("."))
    if not equals or not all(path) or len(path) > MAX_DEPTH:
        raise ConfigError(
            "not an override", where=f"--set {text}", expected="KEY.KEY=VALUE", got=text, fix="see `--help`"
        )
    if " #" in value and not re.match(r"\s*[\[{'\"]", value):
        return path, value.strip()
    try:
        parsed = parse_yaml(f"value: {value}", f"--set {text}").mapping["value"]
        is_name = path[0] == "inputs" and isinstance(parsed, int | float)
        return path, value.strip() if is_name else parsed  # a folder may be called 2024, or true
    except ConfigError:
        if re.match(r"\s*[\[{]", value):
            raise
        return path, value.strip()  # a path such as `a: b.warc` is text, though not YAML


def format_value(value: Any, where: str) -> str:
    """Return YAML on one line that the value of an override parses back to the same value."""
    if value is None or isinstance(value, bool | str | os.PathLike):
        text = json.dumps(value, ensure_ascii=False, default=os.fspath)
        # JSON allows these characters as they are, but YAML refuses them or reads a line break.
        return re.sub(r"[\x7f-\x9f\u2028\u2029\ufffe\uffff]", lambda found: f"\\u{ord(found[0]):04x}", text)
    if isinstance(value, numbers.Integral):
        return str(int(value))
    if isinstance(value, numbers.Real):
        return repr(float(value)).replace("inf", ".inf").replace("nan", ".nan")
    if isinstance(value, Mapping):
        pairs = (f"{format_value(key, where)}: {format_value(item, where)}" for key, item in value.items())
        return f"{{{', '.join(pairs)}}}"
    if hasattr(value, "tolist"):  # NumPy's booleans, arrays and tensors
        return format_value(value.tolist(), where)
    if isinstance(value, Iterable) and not isinstance(value, bytes):
        items = [format_value(item, where) for item in value]
        # The order of a set differs between processes, and with it would the identity of a job.
        return f"[{', '.join(sorted(items) if isinstance(value, set | frozenset) else items)}]"
    expected = "numbers, texts, lists or mappings"
    raise ConfigError("a recipe cannot hold this value", where=where, expected=expected, got=repr(value))


def is_merge(text: str) -> bool:
    """Whether an override has the form ``KEY+=MAPPING``."""
    return text.partition("=")[0].endswith("+")


def override(values: Values, overrides: Sequence[str]) -> Values:
    """Copy of the values with overrides applied in order; list items are addressed by index or ``kind``.

    ``KEY=VALUE`` replaces a value. ``KEY+=MAPPING`` merges a mapping into the one there, at every depth.

    >>> override(parse_yaml("a: {b: 1, c: {d: 2}}", "example"), ["a+={c: {e: 3}}"]).mapping
    {'a': {'b': 1, 'c': {'d': 2, 'e': 3}}}

    Raises:
        ConfigError: an override does not parse, goes through a scalar, or merges what is no mapping.
    """
    mapping = copy.deepcopy(values.mapping)
    origins = dict(values.place.origins)
    for text in overrides:
        path, value = parse_override(text)
        parent: Any = mapping
        keys: Path = ()
        for depth, key in enumerate(path):
            where = f"--set {text}: {'.'.join(path[: depth + 1])}"
            keys += (str(_index(parent, key, where)) if isinstance(parent, list) else key,)
            if depth < len(path) - 1:
                parent = _enter(parent, keys[-1], where)
        if is_merge(text):
            paths = _merge(_merge_target(parent, keys[-1], value, text), value, keys)
        else:
            parent[int(keys[-1]) if isinstance(parent, list) else keys[-1]] = value
            paths = [keys]
        origins |= dict.fromkeys(paths, f"--set {text}")
    return Values(mapping, dataclasses.replace(values.place, origins=origins))


def _merge_target(parent: Any, key: str, value: Any, text: str) -> dict[Any, Any]:
    """The mapping under a key that ``+=`` merges a value into."""
    old = parent[int(key)] if isinstance(parent, list) else parent.get(key)
    old = {} if old is None else old
    if not (isinstance(old, dict) and isinstance(value, dict)):
        raise ConfigError(
            "+= merges only a mapping into a mapping",
            where=f"--set {text}",
            expected="KEY+={NAME: VALUE}",
            got=f"{old!r} += {value!r}",
            fix=f"replace the value: --set {shlex.quote(text.replace('+=', '=', 1))}",
        )
    # a copy, since a YAML alias may share it with another job
    target = parent[int(key) if isinstance(parent, list) else key] = copy.deepcopy(old)
    return target


def _merge(old: dict[Any, Any], new: dict[Any, Any], path: Path) -> list[Path]:
    """Merge in place; returns the paths of the values that were set."""
    paths = []
    for key, value in new.items():
        if isinstance(value, dict) and isinstance(old.get(key), dict):
            paths += _merge(old[key], value, (*path, str(key)))
        else:
            old[key] = value
            paths.append((*path, str(key)))
    return paths


def dropped_keys(values: Values, text: str) -> list[str]:
    """Keys of a mapping of the values that an override loses by replacing it with another mapping."""
    path, new = parse_override(text)
    old: Any = values.mapping
    for key in path:
        old = old.get(key) if isinstance(old, dict) else None
    if is_merge(text) or not (isinstance(old, dict) and isinstance(new, dict)):
        return []
    return [str(key) for key in old if key not in new]


def _index(items: list[Any], key: str, where: str) -> int:
    """Index of a list item, given as a number or as a unique ``kind``."""
    kinds = [item.get("kind") if isinstance(item, dict) else None for item in items]
    if kinds.count(key) == 1:
        return kinds.index(key)
    if key.isdecimal() and int(key) < len(items):
        return int(key)
    named = ", ".join(f"{index} ({kind})" if kind else str(index) for index, kind in enumerate(kinds))
    raise ConfigError("no such item", where=where, expected=named or "an item of an empty list", got=key)


def _enter(parent: Any, key: str, where: str) -> Any:
    """Mapping or list under a key; a missing one is created."""
    if isinstance(parent, list):
        return parent[int(key)]
    inner = parent.get(key)
    if inner is None:
        inner = parent[key] = {}
    if not isinstance(inner, dict | list):
        raise ConfigError("an override goes through a plain value", where=where, got=repr(inner))
    return inner
