"""A tokenizer that exists, in a recipe that would train one.

An optional input with the name of the job that trains a tokenizer takes the place of that training:

    not given                   job tokenizer: documents ──► run_train ──► tokenizer.tokenizer
    inputs.tokenizer=FOLDER     job tokenizer: its files ──► run_import ──► tokenizer.tokenizer

So the other jobs, and ``RUN:tokenizer.tokenizer``, are the same in both cases.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import moved, storage
from tokenmill.errors import ConfigError
from tokenmill.tokens.special import ADDED_NAME, COMPANIONS, PIECES_NAME, TOKENIZER_NAME

__all__ = ["IMPORTER", "PREFIX", "TRAINER", "replacing_inputs", "with_given_tokenizers"]

TRAINER, IMPORTER = "tokenmill.data.tokenize.run_train", "tokenmill.data.tokenize.run_import"
PREFIX = "given-"
"""Put before the name of such an input, since a job and an input cannot share one."""
_Jobs = Mapping[str, Mapping[str, Any]]
_Paths = str | Sequence[str] | None


def replacing_inputs(jobs: _Jobs, inputs: Mapping[str, object]) -> list[str]:
    """Inputs of a recipe file that have the name of a job that trains a tokenizer."""
    entries = {name: moved.first_name(str(jobs[name].get("entry"))) for name in inputs if name in jobs}
    return [name for name, entry in entries.items() if entry == TRAINER]


def with_given_tokenizers(
    jobs: _Jobs, inputs: Mapping[str, _Paths], overrides: Sequence[str] = (), *, need_inputs: bool = True
) -> tuple[dict[str, Mapping[str, Any]], dict[str, Any]]:
    """Jobs and inputs of a recipe, with an import in place of each training whose tokenizer is given.

    Without ``need_inputs`` no server is asked for its files.

    Raises:
        ConfigError: an override sets an option of a training that does not take place.
    """
    new_jobs, new_inputs = dict(jobs), dict(inputs)
    for name in replacing_inputs(jobs, inputs):
        if not (given := new_inputs.pop(name)):
            continue
        if unused := [text for text in overrides if text.strip().startswith(f"jobs.{name}.config")]:
            raise ConfigError(
                "an option for training a tokenizer, though one is given",
                where=f"--set {unused[0]}",
                got=f"inputs.{name}={given}",
                fix="leave out one of the two",
            )
        if isinstance(given, str) and (need_inputs or storage.is_local(given)):
            given = _without_weights(given)
        new_inputs[PREFIX + name] = given
        new_jobs[name] = {
            "entry": IMPORTER,
            "inputs": {"tokenizer": PREFIX + name},
            "sharding": {"mode": "whole"},
            "resources": jobs[name].get("resources", {}),
        }
    return new_jobs, new_inputs


def _without_weights(path: str) -> _Paths:
    """The tokenizer's own files, if the path is the folder or repository of a model; else the path."""
    urls = [] if "*" in path else [file.url for file in storage.list_files(storage.absolute(path))]
    depth = min((url.count("/") for url in urls), default=0)
    names = [url.rpartition("/")[2] for url in urls if url.count("/") == depth]
    own = [name for name in names if name in (TOKENIZER_NAME, PIECES_NAME, ADDED_NAME, *COMPANIONS)]
    if len(own) == len(urls) or not {TOKENIZER_NAME, PIECES_NAME} & {*own}:
        return path
    folder = next(url for url in urls if url.count("/") == depth).rpartition("/")[0]
    return tuple(storage.join(folder, name) for name in own)
