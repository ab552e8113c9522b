"""The dotted keys that ``--set`` can change in a recipe: those of its file and of its config classes."""

import dataclasses
import types
import typing
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from tokenmill import config
from tokenmill.executors.job import Job

__all__ = ["OptionKey", "find_job_keys", "find_keys"]

_JOB_SECTIONS = ("resources", "sharding", "tolerance")
_MAX_DEPTH = 10
"""A custom config class may refer to itself."""


@dataclass(frozen=True, kw_only=True)
class OptionKey:
    """A place in a recipe that takes a value."""

    path: config.Path
    is_written: bool
    """Whether the recipe has a value there."""
    is_open: bool = False
    """Whether it is a mapping that takes any key."""


def find_job_keys(name: str, job: Mapping[str, Any]) -> Iterator[OptionKey]:
    """Yield the keys of a job as it is written in a file. This imports its entry.

    Raises:
        ConfigError: the entry does not exist.
        MissingExtraError: it needs a package that is not installed.
    """
    entry = str(job.get("entry"))
    cls = None if _is_reference(entry) else config.load_entry(entry, f"jobs.{name}.entry")[1]
    yield from find_keys(cls, job.get("config"), ("jobs", name, "config"))
    hints = typing.get_type_hints(Job)
    for section in _JOB_SECTIONS:
        yield from find_keys(hints[section], job.get(section), ("jobs", name, section))


def find_keys(hint: Any, written: Any, path: config.Path) -> Iterator[OptionKey]:
    """Yield a key and all below it, by its type and by the value that is written there, or None.

    A reference is left out, since it follows the value that it copies.
    """
    if _is_reference(written) or len(path) > _MAX_DEPTH:
        return
    choices = _split_union(hint)
    is_open = any(typing.get_origin(each) in (Mapping, dict) for each in choices)
    yield OptionKey(path=path, is_written=written is not None, is_open=is_open)
    if isinstance(written, list):
        inner = next((typing.get_args(each)[0] for each in choices if typing.get_origin(each) is tuple), None)
        kinds = [item.get("kind") if isinstance(item, Mapping) else None for item in written]
        for index, (item, kind) in enumerate(zip(written, kinds, strict=True)):
            if isinstance(item, Mapping):
                is_named = isinstance(kind, str) and "." not in kind and kinds.count(kind) == 1
                yield from find_keys(inner, item, (*path, str(kind if is_named else index)))
        return
    values = written if isinstance(written, Mapping) else {}
    hints = _find_field_types(choices, values.get("kind"))
    for key in dict.fromkeys([*values, *hints]):
        yield from find_keys(hints.get(key), values.get(key), (*path, str(key)))


def _is_reference(value: object) -> bool:
    return isinstance(value, str) and value.startswith("${jobs.")


def _split_union(hint: Any) -> tuple[Any, ...]:
    return typing.get_args(hint) if typing.get_origin(hint) in (typing.Union, types.UnionType) else (hint,)


def _find_field_types(choices: tuple[Any, ...], kind: object) -> dict[str, Any]:
    """Return the fields of the only dataclass among some types, or of the one with this ``kind``."""
    classes = [each for each in choices if dataclasses.is_dataclass(each)]
    if len(classes) > 1 and kind is not None:
        classes = [each for each in classes if getattr(each, "kind", None) == kind]
    if not classes:
        return {}
    hints = typing.get_type_hints(classes[0])
    return {item.name: hints[item.name] for item in dataclasses.fields(classes[0]) if item.init}
