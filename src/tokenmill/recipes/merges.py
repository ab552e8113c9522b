"""Find the models that a merge job reads, and give the job the tokenizer to pass on.

These functions run while a recipe is loaded. Other jobs read models under fixed input names, such as
``checkpoint``, but a merge job lists the names of its model inputs in its config.
"""

from collections.abc import Mapping

from tokenmill import storage
from tokenmill.errors import ConfigError
from tokenmill.executors.references.run_results import find_tokenizer
from tokenmill.recipes.draft import RecipeDraft, paths_of
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.run_folder.listing.options import split_options
from tokenmill.tokens.special import PIECES_NAME, TOKENIZER_NAME


def find_merged_inputs(draft: RecipeDraft, job: str) -> dict[str, str]:
    """Return the source of each model that a merge job reads, by input name.

    The result is empty if the job is not a merge.
    """
    config = draft.jobs[job].get("config") or {}
    names = config.get("inputs", ["checkpoints"]) if isinstance(config, Mapping) else None
    if not isinstance(names, list | tuple):
        return {}
    inputs = draft.inputs_of(job)
    found = {name: str(inputs[name]) for name in map(str, names) if name in inputs}
    # Check the role last, since that imports the entry.
    return found if found and draft.is_built_in_for(job, "average") else {}


def with_config_from(draft: RecipeDraft, job: str) -> RecipeDraft:
    """Set a merge job's ``config_from`` to its first model, unless the option is already set."""
    config = draft.jobs[job].get("config") or {}
    first = next(iter(find_merged_inputs(draft, job)))
    return draft.with_job(job, {**draft.jobs[job], "config": {"config_from": first, **config}})


def add_merged_tokenizers(draft: RecipeDraft) -> RecipeDraft:
    """Give each merge job without an input ``tokenizer`` the tokenizer of its model ``config_from``.

    Raises:
        ConfigError: a job reads the tokenizer of a merge, and no tokenizer is found.
    """
    for job in draft.jobs:
        if not (models := find_merged_inputs(draft, job)):
            continue
        is_given = "tokenizer" in draft.inputs_of(job)
        is_read = any(f"{job}.tokenizer" in draft.inputs_of(other).values() for other in draft.jobs)
        if is_given or is_read:
            draft = with_config_from(draft, job)
        config_model = models.get(_read_config_from(draft, job))
        if is_given or config_model is None:
            continue
        source, tokenizer_path = _find_tokenizer(draft, config_model)
        if tokenizer_path:
            source = f"{job}-tokenizer"
            draft = draft.with_input(source, tokenizer_path)
        if source:
            draft = draft.rewired(job, {"tokenizer": source})
        elif is_read and draft.need_inputs:
            raise ConfigError(
                "a job reads the tokenizer of a merge job, but the merge's model has no tokenizer",
                where=str(draft.place.at("jobs", job, "inputs")),
                got=config_model,
                fix=f"give the job {job} an input `tokenizer`",
            )
    return draft


def _read_config_from(draft: RecipeDraft, job: str) -> str:
    return str((draft.jobs[job].get("config") or {}).get("config_from"))


def _lacks_tokenizer(draft: RecipeDraft, model: str) -> bool:
    """Return whether a recipe input has files, of which none holds a tokenizer."""
    paths = paths_of(draft.inputs.get(model)) if draft.need_inputs else ()
    urls = [
        file.url for path in paths for file in storage.list_files(storage.absolute(split_options(path)[0]))
    ]
    return bool(urls) and not any(url.endswith((TOKENIZER_NAME, PIECES_NAME, ".gguf")) for url in urls)


def _find_tokenizer(draft: RecipeDraft, model: str) -> tuple[str, str]:
    """Search a model and its ancestors, breadth first, for the nearest tokenizer.

    Returns:
        ``(source, "")`` for a tokenizer in the recipe, ``("", path)`` for a tokenizer that is found from the
        path of a recipe input, and two empty strings if there is none.
    """
    pending = [model]
    # The list grows during the loop, and serves as the queue.
    for source in pending:
        job = source.partition(".")[0]
        if job not in draft.jobs:
            paths = paths_of(draft.inputs.get(source))
            path = find_tokenizer(paths[0]) if paths and draft.may_read(paths[0]) else ""
            if path:
                return "", path
            continue
        inputs = draft.inputs_of(job)
        if draft.is_built_in_for(job, "import") and _lacks_tokenizer(draft, str(inputs.get("model"))):
            continue
        # A job whose role passes on the tokenizer from one of its inputs has an output `tokenizer`.
        if role_of_entry(str(draft.jobs[job].get("entry"))).tokenizer_from in inputs:
            return f"{job}.tokenizer", ""
        if "tokenizer" in inputs:
            return str(inputs["tokenizer"]), ""
        # Continue with the model `config_from` of a merge job, or else with all inputs of the job.
        merged = find_merged_inputs(draft, job)
        chosen = merged.get(_read_config_from(draft, job)) if merged else None
        parents = [chosen] if chosen else map(str, inputs.values())
        pending += [parent for parent in parents if parent not in pending]
    return "", ""
