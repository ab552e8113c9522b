"""A recipe pass that lists the local inputs of a ``format: code`` reader by repository, not by file."""

import os
from collections.abc import Mapping

from tokenmill import storage
from tokenmill.recipes.draft import RecipeDraft, paths_of
from tokenmill.run_folder.listing.crawl import is_paths_file
from tokenmill.run_folder.listing.options import split_options


def list_by_repository(draft: RecipeDraft) -> RecipeDraft:
    """Add ``#unit=repository`` to each folder and glob that is read as code."""
    for job, values in draft.jobs.items():
        config = values.get("config")
        reader = config.get("reader") if isinstance(config, Mapping) else None
        if not isinstance(reader, Mapping) or reader.get("format") != "code":
            continue
        inputs = draft.inputs_of(job)
        name = inputs.get(str(reader.get("input"))) or next(iter(inputs.values()), "")
        if value := draft.inputs.get(str(name)):
            texts = tuple(map(_with_unit, paths_of(value)))
            draft = draft.with_input(name, texts[0] if isinstance(value, str) else texts)
    return draft


def _with_unit(text: str) -> str:
    """Append ``#unit=repository`` to a local folder or glob that has no ``#unit`` option.

    Any other path is returned unchanged.
    """
    location, options = split_options(text)
    if not location or options.unit or not storage.is_local(location) or is_paths_file(location):
        return text
    path = storage.absolute(location)
    if not os.path.isdir(storage.local_path(path)) and not any(mark in location for mark in "*?["):
        return text
    # Use the absolute path. A relative one would first be listed file by file, to see if it is a shipped
    # input.
    return f"{path}{text.removeprefix(location)}#unit=repository"
