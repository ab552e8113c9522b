"""Format the options of a job for the UI, including values that its record does not hold.

These are the values that the job chose for ``auto``, those that a sizing job chose for it, and defaults that
the record omits. The views that show or compare options call this module.
"""

import functools
import json
import re
from collections.abc import Mapping
from typing import Any

from tokenmill.cli.dashboard.verdicts import read_notes
from tokenmill.cli.editing.keys import list_keys
from tokenmill.cli.editing.schemas import load_schema
from tokenmill.config.differences import flatten, join_keys
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.training.planning.sizing import sized_options
from tokenmill.training.trainer_config import SIZE_INPUT

_CHOICE = re.compile(r"\b(batch_size|num_epochs|learning_rate) ([^,]+)")
"""Matches an option and its value in the note where a fine-tuning job reports its ``auto`` choices."""
_load_schema = functools.cache(load_schema)


def format_options(values: Mapping[str, Any]) -> dict[str, str]:
    """Return nested options as text, by their dotted keys."""
    options = flatten(values, enters_list=lambda items: any(isinstance(item, Mapping) for item in items))
    return {
        join_keys(keys): value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
        for keys, value in options
    }


def read_chosen_values(folder: JobFolder) -> dict[str, str]:
    """Return the values that a complete fine-tuning job used for the options that may be ``auto``."""
    return dict(_CHOICE.findall(" ".join(read_notes(folder.manifest(), "Options of "))))


def read_sized_config(folder: JobFolder, job: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a job's options, including those that an earlier sizing job has chosen for it."""
    config: Mapping[str, Any] = job["config"]
    if SIZE_INPUT not in job["inputs"] or "schedule" not in config:
        return config
    try:
        urls = list(folder.planned_files(SIZE_INPUT))
        return sized_options(urls[0], config, job["resources"]["tasks"]) if urls else config
    except TokenmillError as error:
        return {**config, SIZE_INPUT: f"the sizes chosen for {folder.url} are not shown: {error.what}"}


def list_defaults(entry: str, config: Mapping[str, Any]) -> dict[str, str]:
    """Return the default values of the options that a job's record omits.

    A record omits an option that is marked ``added`` while it has its default. The defaults come from the
    shipped schema, since importing an entry would import torch or the user's code.
    """
    prefix = "jobs.job.config."
    recipe = {"jobs": {"job": {"entry": entry, "config": config}}}
    keys = list_keys(_load_schema("recipe"), recipe, is_stored=True)
    return {
        key.name.removeprefix(prefix): key.default
        for key in keys
        if key.name.startswith(prefix) and key.default and not key.value and not key.part_of
    }
