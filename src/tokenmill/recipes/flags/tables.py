"""The values of the flags for tables."""

from collections.abc import Sequence
from dataclasses import replace

from tokenmill import storage
from tokenmill.config import yaml_values
from tokenmill.inputs.shell_paths import expand_local_path
from tokenmill.recipes.flags.typed import TypedFlag

__all__: list[str] = []


def assign_text_columns(flag: TypedFlag, text_keys: Sequence[yaml_values.Path]) -> list[yaml_values.Override]:
    """Return the overrides that give several columns to some readers."""
    first, *others = dict.fromkeys(flag.read_words())
    overrides = []
    for path in text_keys:
        overrides.append(yaml_values.Override.from_value(".".join(path), first))
        overrides.append(yaml_values.Override.from_value(".".join((*path[:-1], "more_text_keys")), others))
    return overrides


def read_json_schema(flag: TypedFlag) -> TypedFlag:
    """Return a flag with the schema in place of its file, so that an edited schema makes a new job."""
    word = flag.read_word()
    if word.lstrip().startswith("{"):
        return flag
    return replace(flag, words=(storage.read_text(storage.absolute(expand_local_path(word, flag.option))),))
