"""List the dotted keys that ``--set`` can change in a recipe.

The keys come from the recipe's file and from the config classes of its jobs. Short keys and flags are matched
against this list.
"""

import typing
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill.config import values
from tokenmill.config.values import load_entry
from tokenmill.recipes.flags.key_schema import Schema, TypeSchemaBuilder
from tokenmill.recipes.flags.key_walking import ABSENT, walk_keys
from tokenmill.run_folder.jobs.job import Job

_JOB_SECTIONS = ("resources", "sharding", "tolerance")


@dataclass(frozen=True, kw_only=True)
class OptionKey:
    """A key of a recipe that can be given a value."""

    path: values.Path
    is_written: bool
    """Whether the recipe has a value for this key."""
    is_open: bool = False
    """Whether the key's value is a mapping that takes any key."""
    schema: Schema = field(default_factory=dict, compare=False)
    """The JSON schema of the key's value."""


def find_job_keys(name: str, job: Mapping[str, Any], *, references: bool = False) -> Iterator[OptionKey]:
    """Yield the keys of a job as it is written in a file. This imports the job's entry function.

    Raises:
        ConfigError: the entry does not exist.
        MissingExtraError: the entry needs a package that is not installed.
    """
    entry = str(job.get("entry"))
    cls = None if _is_reference(entry) else load_entry(entry, f"jobs.{name}.entry")[1]
    yield from find_keys(cls, job.get("config"), ("jobs", name, "config"), references=references)
    hints = typing.get_type_hints(Job)
    for section in _JOB_SECTIONS:
        yield from find_keys(hints[section], job.get(section), ("jobs", name, section), references=references)


def find_keys(hint: Any, written: Any, path: values.Path, *, references: bool = False) -> Iterator[OptionKey]:
    """Yield the key ``path`` and all keys below it.

    ``hint`` is the key's type, and ``written`` is its value in the recipe, or None if it has none.

    A key whose value is a ``${jobs.…}`` reference is left out, since it follows the value that it copies.
    With ``references``, only such keys are yielded.
    """
    builder = TypeSchemaBuilder(has_references=False)
    for key in walk_keys(builder.build(hint), builder.definitions, written, path):
        if _is_reference(key.value) == references:
            is_written = key.value not in (ABSENT, None)
            yield OptionKey(path=key.path, is_written=is_written, is_open=key.is_open, schema=key.schema)


def _is_reference(value: object) -> bool:
    return isinstance(value, str) and value.startswith("${jobs.")
