"""Import a given tokenizer in a recipe that would otherwise train one.

A recipe may have an optional input with the same name as its job that trains a tokenizer. If that input is
given, this pass replaces the job with an import:

    not given                   job tokenizer: documents ──► run_train ──► tokenizer.tokenizer
    inputs.tokenizer=FOLDER     job tokenizer: its files ──► run_import ──► tokenizer.tokenizer

So the other jobs, and ``RUN:tokenizer.tokenizer``, are the same in both cases.
"""

from collections.abc import Mapping, Sequence

from tokenmill import storage
from tokenmill.errors import ConfigError
from tokenmill.recipes.draft import Jobs, RecipeDraft
from tokenmill.recipes.overrides import find_job_overrides
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.tokens.special import ADDED_NAME, COMPANIONS, PIECES_NAME, TOKENIZER_NAME

TRAINER = "tokenmill.data.tokenize.run_train"
IMPORTER = "tokenmill.data.tokenize.run_import"
PREFIX = "given-"
"""The prefix that a given tokenizer's input gets, since a job and an input cannot share a name."""


def replacing_inputs(jobs: Jobs, inputs: Mapping[str, object]) -> list[str]:
    """Return the inputs of a recipe file that have the name of a job that trains a tokenizer."""
    shared = [name for name in inputs if name in jobs]
    return [name for name in shared if role_of_entry(str(jobs[name].get("entry"))).name == "tokenizer"]


def use_given_tokenizers(draft: RecipeDraft) -> RecipeDraft:
    """Replace each job that trains a tokenizer with an import, if a tokenizer is given as an input.

    Raises:
        ConfigError: an override sets an option of a job that is replaced.
    """
    for name in replacing_inputs(draft.jobs, draft.inputs):
        given = draft.inputs[name]
        draft = draft.without_input(name)
        if not given:
            continue
        # The import keeps only the resources of the job that it replaces. Reader options are ignored without
        # an error, because --text-column sets them on every job that reads the documents.
        unused = [
            override
            for keys, override in find_job_overrides(draft, name)
            if keys[:1] != ("resources",) and keys[:2] != ("config", "reader")
        ]
        if unused:
            raise ConfigError(
                "an option for training a tokenizer is set, but an existing tokenizer is given",
                where=unused[0].origin,
                got=f"inputs.{name}={given}",
                fix="remove either the option or the tokenizer",
            )
        if isinstance(given, str) and (draft.need_inputs or storage.is_local(given)):
            given = _without_weights(given)
        importer = {
            "entry": IMPORTER,
            "inputs": {"tokenizer": PREFIX + name},
            "sharding": {"mode": "whole"},
            "resources": draft.jobs[name].get("resources", {}),
        }
        draft = draft.with_input(PREFIX + name, given).with_job(name, importer)
    return draft


def _without_weights(path: str) -> str | Sequence[str]:
    """Return only the tokenizer files if ``path`` is a model's folder or repository, else ``path``."""
    urls = [] if "*" in path else [file.url for file in storage.list_files(storage.absolute(path))]
    top_depth = min((url.count("/") for url in urls), default=0)
    top_names = [url.rpartition("/")[2] for url in urls if url.count("/") == top_depth]
    tokenizer_names = [
        name for name in top_names if name in (TOKENIZER_NAME, PIECES_NAME, ADDED_NAME, *COMPANIONS)
    ]
    has_other_files = len(tokenizer_names) != len(urls)
    has_vocabulary = TOKENIZER_NAME in tokenizer_names or PIECES_NAME in tokenizer_names
    if not has_other_files or not has_vocabulary:
        return path
    folder = next(url for url in urls if url.count("/") == top_depth).rpartition("/")[0]
    return tuple(storage.join(folder, name) for name in tokenizer_names)
