"""Expand the section ``new_tokens`` into a job that adds tokens to a model and its tokenizer.

    model, tokenizer ──► job add-tokens ──► every job that read them

Any recipe that starts from a model may have the section. A file of tokens is read while the recipe loads, so
that the job's identity follows the file's content and a plan can check the tokens.
"""

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill import storage
from tokenmill.config.values import Place, build
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.recipes.draft import JobValues, RecipeDraft, paths_of
from tokenmill.run_folder.jobs.ports import MODEL_INPUTS
from tokenmill.tokens.new_tokens import NewTokens

_JOB = "add-tokens"
_ENTRY = "tokenmill.training.checkpointing.new_tokens.run"
_MEMORY_BYTES = 6_000_000_000


@dataclass(frozen=True, kw_only=True)
class NewTokensConfig(NewTokens):
    """The section ``new_tokens``."""

    tokens_path: str = ""
    """A text file with more ``tokens``, one per line. Spaces belong to the token. Empty lines are skipped."""
    resources: Mapping[str, Any] = field(default_factory=dict)
    """Resources of the job that adds the tokens."""


def add_new_tokens(draft: RecipeDraft) -> RecipeDraft:
    """Add the job that extends the model and the tokenizer, and let the other jobs read its outputs.

    Raises:
        ConfigError: the section names no token, or the recipe does not start from one model with a tokenizer.
        InputError: the file of tokens is missing or empty.
        FormatError: the file of tokens is not plain UTF-8 text.
    """
    place = draft.place.at("new_tokens")
    section = build(NewTokensConfig, draft.new_tokens or {}, place)
    file_tokens = []
    if path := section.tokens_path:
        # Without inputs, as in a simulation, a placeholder token is enough to add the job.
        file_tokens = _read_tokens(path, place.at("tokens_path")) if draft.need_inputs else ["not-given"]
    tokens = {
        "tokens": [*section.tokens, *file_tokens],
        "special_tokens": list(section.special_tokens),
        "stop_tokens": list(section.stop_tokens),
    }
    # `is_special` has an item for each new token, so it is empty if there are no tokens.
    if not build(NewTokens, tokens, place).is_special:
        fix = "--set 'new_tokens.tokens=[TOKEN, TOKEN]', or --set new_tokens.tokens_path=FILE"
        raise ConfigError("the section `new_tokens` lists no tokens", where=str(place), fix=fix)
    if _JOB in draft.jobs:
        raise ConfigError(
            "the section `new_tokens` adds a job whose name is already taken",
            where=f"jobs.{_JOB}",
            fix="rename that job",
        )
    sources = {key: _find_initial_source(draft, key, place) for key in ("checkpoint", "tokenizer")}
    job = {
        "entry": _ENTRY,
        "inputs": sources,
        "config": tokens,
        "sharding": {"mode": "whole"},
        "resources": {"memory_bytes": _MEMORY_BYTES, **section.resources},
    }
    imports = {name: values for name, values in draft.jobs.items() if draft.role_of(name) == "import"}
    other_jobs = {
        name: _with_extended_model(draft, name, sources) for name in draft.jobs if name not in imports
    }
    return replace(draft, jobs={**imports, _JOB: job, **other_jobs})


def _read_tokens(path: str, place: Place) -> list[str]:
    """Return the lines of a file in UTF-8, or in UTF-16 with a byte order mark, as PowerShell writes it."""
    url = storage.absolute(path)
    if [file.url for file in storage.list_files(url)] != [url]:
        raise InputError("no such file", where=str(place), got=path, fix="pass the path of one text file")
    data = storage.read_bytes(url)
    fix = "save it as plain text in UTF-8, with one token per line"
    try:
        text = storage.decode_text(data)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise FormatError("the file of tokens is not UTF-8", where=f"{path}:{line}", fix=fix) from error
    if path.lower().endswith((".csv", ".tsv")):
        delimiter = " -d," if path.lower().endswith(".csv") else ""
        raise FormatError(
            "the file of tokens is a table, not plain text",
            where=path,
            expected="one token per line, without a header or other columns",
            fix=f"for its first column without the header: tail -n +2 {shlex.quote(path)} | "
            f"cut{delimiter} -f1 > tokens.txt, then --set new_tokens.tokens_path=tokens.txt",
        )
    if "\0" in text or path.lower().endswith((".json", ".jsonl", ".yaml", ".yml")):
        raise FormatError("the file of tokens is not plain text", where=path, fix=fix)
    # Files that were joined have a byte order mark at the start of each part.
    lines = [line.removeprefix("\ufeff") for line in re.split("\r\n|\r|\n", text)]
    if not any(lines):
        raise InputError("the file of tokens is empty", where=path, expected="one token per line")
    return [line for line in lines if line]


def _find_initial_source(draft: RecipeDraft, key: str, place: Place) -> str:
    """Return the one recipe input, or output of an import, that jobs read as their input ``key``."""
    imports = [name for name in draft.jobs if draft.role_of(name) == "import"]
    given = [name for name in draft.inputs if draft.inputs[name] or name not in draft.optional_inputs]
    found = sorted(
        source for source in draft.sources_of(key) if source.partition(".")[0] in (*given, *imports)
    )
    if len(found) != 1:
        raise ConfigError(
            "new tokens need a recipe that starts from one model and its tokenizer",
            where=str(place),
            expected=f"one {key} among its inputs",
            got=", ".join(found) or "none",
            fix="use a recipe such as continue-pretraining or sft, whose result other recipes can read",
        )
    paths = paths_of(draft.inputs.get(found[0]))
    if key == "checkpoint" and len(paths) > 1:
        raise ConfigError(
            "new tokens can be added to only one model, but several are given",
            where=f"inputs.{found[0]}",
            fix="pass one model",
        )
    return found[0]


def _with_extended_model(draft: RecipeDraft, name: str, sources: Mapping[str, str]) -> JobValues:
    """Return a job's values, changed to read the extended model and tokenizer.

    A job with LoRA also trains the embedding and the output layer, which hold the new rows.
    """
    port_by_input = dict.fromkeys(MODEL_INPUTS, "checkpoint") | {"tokenizer": "tokenizer"}
    inputs = draft.inputs_of(name)
    new_sources = {
        key: f"{_JOB}.{port}" for key, port in port_by_input.items() if inputs.get(key) == sources[port]
    }
    job = draft.rewired(name, new_sources).jobs[name]
    options = job.get("config")
    lora = options.get("lora") if isinstance(options, Mapping) else None
    if "checkpoint" not in new_sources or not isinstance(lora, Mapping):
        return job
    return {**job, "config": {**job["config"], "lora": {"modules_to_save": ["embed", "head"], **lora}}}
