"""Resolve a run folder that is given where a pretraining job reads token shards.

``recipes.stages`` runs this pass. The run provides its training shards, and also the held-out shards and the
vocabulary size, unless the user has set those. Documents that are given in place of shards get an error with
the commands that tokenize them.
"""

import shlex
from collections.abc import Mapping

from tokenmill.errors import InputError
from tokenmill.executors.references.finder import format_flag, input_url
from tokenmill.executors.references.run_results import find_heldout, find_shards, is_run_folder, open_result
from tokenmill.recipes.draft import RecipeDraft, is_shipped, paths_of
from tokenmill.recipes.overrides import find_job_overrides
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.files.marks import refuse_released
from tokenmill.run_folder.jobs.sources import files_of_port
from tokenmill.run_folder.listing.file_types import find_type
from tokenmill.run_folder.listing.locations import list_input
from tokenmill.run_folder.listing.options import split_options
from tokenmill.run_folder.reading import folders_of
from tokenmill.storage import paths


def use_shards_of_runs(draft: RecipeDraft) -> RecipeDraft:
    """Replace run folders with their token shards, and fill in the held-out shards and the vocabulary.

    Raises:
        InputError: a run ends in several sets of shards, or documents are given instead of shards.
    """
    if not draft.need_inputs:
        return draft
    for job in draft.jobs:
        inputs = draft.inputs_of(job)
        if "documents" in inputs:  # the job tokenizes while it trains
            continue
        token_inputs = _list_token_sources(draft, job)
        for name in token_inputs:
            draft = _resolve_run_folders(draft, job, name, is_heldout=False)
        shards = [text for name in token_inputs for text in paths_of(draft.inputs[name])]
        heldout_input = str(inputs.get("heldout"))
        # None marks a required input that is not given. Fill it from the runs of the training shards.
        if draft.inputs.get(heldout_input, "") is None:
            heldout_by_path = list(map(find_heldout, shards))
            if heldout_by_path and all(heldout_by_path):
                all_heldout = (path for of_shards in heldout_by_path for path in of_shards)
                draft = draft.with_input(heldout_input, tuple(dict.fromkeys(all_heldout)))
        elif _is_left_out(draft, job, heldout_input):
            draft = _without_heldout(draft, job, heldout_input)
        elif heldout_input in draft.inputs:
            draft = _resolve_run_folders(draft, job, heldout_input, is_heldout=True)
        if shards:
            draft = _fit_vocabulary(draft, job, shards[0])
    return draft


def _is_left_out(draft: RecipeDraft, job: str, name: str) -> bool:
    """Return whether the user has given an empty list for a pretraining's required validation shards."""
    is_empty = draft.inputs.get(name) in ([], ())
    return is_empty and name not in draft.optional_inputs and draft.is_built_in_for(job, "pretraining")


def _without_heldout(draft: RecipeDraft, job: str, name: str) -> RecipeDraft:
    """Remove a job's input ``heldout``, and the recipe's input ``name`` once no job reads it."""
    inputs = {key: source for key, source in draft.inputs_of(job).items() if key != "heldout"}
    draft = draft.with_job(job, {**draft.jobs[job], "inputs": inputs})
    is_read = any(name in draft.inputs_of(other).values() for other in draft.jobs)
    return draft if is_read else draft.without_input(name)


def _list_token_sources(draft: RecipeDraft, job: str) -> list[str]:
    """Return the recipe inputs that a job reads as token shards for training."""
    config = draft.jobs[job].get("config")
    mixture = config.get("mixture") if isinstance(config, Mapping) else None
    keys = ["tokens"]
    if isinstance(mixture, Mapping) and draft.role_of(job) == "pretraining":
        keys += [*mixture, *(str(source).partition("/")[0] for source in mixture)]
    sources = (str(source) for key, source in draft.inputs_of(job).items() if key in keys)
    return [source for source in sources if source in draft.inputs]


def _resolve_run_folders(draft: RecipeDraft, job: str, name: str, *, is_heldout: bool) -> RecipeDraft:
    """Replace each run folder in the recipe input ``name`` with its training or held-out shards."""
    where = str(draft.place.at("inputs", name))
    texts = []
    for text in paths_of(draft.inputs[name]):
        location = split_options(text)[0]
        run = location.rstrip("/")
        shards = find_shards(run, where) if is_run_folder(run) else ""
        if shards:
            found = find_heldout(shards) if is_heldout else [shards]
            texts += [result + text.removeprefix(location) for result in found] or [text]
            continue
        # Check only the first path, since notes and tokenizer files may follow shards from another tool.
        if text and not texts and not is_heldout and draft.is_built_in_for(job, "pretraining"):
            _refuse_documents(draft, job, name, text)
        texts.append(text)
    return draft.with_paths(name, texts)


def _refuse_documents(draft: RecipeDraft, job: str, name: str, text: str) -> None:
    """Raise InputError if ``text`` names documents instead of token shards.

    The fix has the command that tokenizes them.
    """
    recipe_and_flag = "tokens --documents"
    if result := open_result(text):
        has_documents = result[0].job.kind.find_content(result[1]) == "documents"
    elif is_run_folder(text):
        has_documents = any(
            "documents" in folder.job.kind.contents.values() for folder in folders_of(text).values()
        )
    else:
        urls = [paths.plain_url(file.url) for file in list_input(input_url(text))]
        urls = [url for url in urls if not paths.is_description(url)]
        # A plain .json does not count, since it may be the tokenizer that is given beside foreign shards.
        has_documents = bool(urls) and all(
            find_type(url).format and not url.endswith(".json") for url in urls
        )
        if any(find_type(url).extension == "warc" for url in urls):
            recipe_and_flag = "web --crawl"
    if not has_documents:
        return
    tokenize = f"tokenmill run {recipe_and_flag} {shlex.quote(text)} --run-dir runs/tokens"
    if "checkpoint" in draft.inputs_of(job):
        tokenize += " --tokenizer MODEL"
    raise InputError(
        f"the input {name!r} takes token shards, not documents",
        where=str(draft.place.at("inputs", name)),
        got=text,
        fix=f"{tokenize}; then repeat your command with {format_flag(name, 'runs/tokens')} as the input",
    )


def _fit_vocabulary(draft: RecipeDraft, job: str, shards: str) -> RecipeDraft:
    """Give a shipped recipe's model the vocabulary size of a run's shards, unless the user has set one."""
    config = draft.jobs[job].get("config")
    wanted = config.get("vocab_size") if isinstance(config, Mapping) else 0
    is_set = any("vocab_size" in keys for keys, _ in find_job_overrides(draft, job))
    if not wanted or is_set or not is_shipped(draft.place.source) or "checkpoint" in draft.inputs_of(job):
        return draft
    size = _read_vocab_size(shards)
    if size in (0, wanted):
        return draft
    warn_once(  # `resume` loads the recipe twice, with and without its changes
        f"job {job}: the model uses the vocabulary size of the token shards, {size} tokens, "
        f"instead of the recipe's {wanted}"
    )
    # With vocab_size 0, the model takes its vocabulary size from the shards.
    return draft.with_job(job, {**draft.jobs[job], "config": {**draft.jobs[job]["config"], "vocab_size": 0}})


def _read_vocab_size(shards: str) -> int:
    """Return the vocabulary size of the shards ``RUN:job.port``.

    Returns 0 for other inputs, which the plan checks later.
    """
    result = open_result(shards)
    if result is None:
        return 0
    folder, port = result
    manifest = folder.manifest()
    if manifest is None or folder.job.kind.find_content(port) != "tokens":
        return 0
    from tokenmill.tokens.shards import read_vocab_size  # deferred: it imports numpy

    refuse_released(folder.url, port, shards)
    files = files_of_port(manifest, "", folder.at)
    return read_vocab_size([file.url for file in files if file.name.startswith(f"{port}/")])
