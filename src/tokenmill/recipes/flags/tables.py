"""Convert the values of ``--text-column`` and ``--json-schema``, for ``flags.translation``."""

from collections.abc import Sequence
from dataclasses import replace

from tokenmill import storage
from tokenmill.config import values, yaml_values
from tokenmill.executors.references.shell_paths import expand_local_path
from tokenmill.recipes.flags.typed import TypedFlag


def assign_text_columns(flag: TypedFlag, text_keys: Sequence[values.Path]) -> list[yaml_values.Override]:
    """Return the overrides that make readers take their text from several columns.

    ``text_keys`` are the paths of the readers' ``text_key`` options. The other columns go to
    ``more_text_keys``.
    """
    first, *others = dict.fromkeys(flag.read_words())
    overrides = []
    for path in text_keys:
        overrides.append(yaml_values.Override.from_value(".".join(path), first))
        overrides.append(yaml_values.Override.from_value(".".join((*path[:-1], "more_text_keys")), others))
    return overrides


def read_json_schema(flag: TypedFlag) -> TypedFlag:
    """Return the flag with the schema's text as its value, reading the file if the flag names one.

    The job's config then holds the schema itself, so editing the file changes the job.
    """
    word = flag.read_word()
    if word.lstrip().startswith("{"):
        return flag
    url = storage.absolute(expand_local_path(word, flag.option))
    return replace(flag, words=(storage.read_text(url),))
