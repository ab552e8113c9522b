"""Resolve a run folder or ``RUN@STEP`` that is given where a recipe reads a model or a tokenizer.

``recipes.stages`` runs this pass. A run has many outputs, so the job input that reads it decides which
output is meant. ``inference.named_weights`` chooses the weights, as it does for commands. This module
spells them as an input, and refuses a checkpoint that nobody has chosen.
"""

import shlex
from collections.abc import Sequence

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.executors.references.checkpoint_names import (
    ALL,
    StepName,
    find_all,
    find_kept,
    find_named_step,
    parse_step_name,
)
from tokenmill.executors.references.run_results import (
    find_tokenizer,
    find_tokenizer_of_run,
    is_run_folder,
    locate_lone_adapter,
    open_result,
)
from tokenmill.inference.named_weights import (
    NamedWeights,
    locate_whole_model,
    parse_weights_name,
    resolve_weights,
)
from tokenmill.recipes.draft import RecipeDraft, paths_of
from tokenmill.recipes.given_tokenizer import replacing_inputs
from tokenmill.recipes.merges import find_merged_inputs
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.history import SavedStep, TrainingHistory, is_superseded
from tokenmill.run_folder.jobs.kinds import JobKind
from tokenmill.run_folder.jobs.ports import RESUME_INPUT, TOKENIZER_INPUTS
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import is_training, list_ancestors
from tokenmill.run_folder.listing.options import split_options
from tokenmill.run_folder.reading import refuse_swept, select_folders
from tokenmill.tokens.special import TOKENIZER_NAME

_PORT_BY_INPUT = {
    "checkpoint": "checkpoint",
    "reference": "checkpoint",
    "teacher": "checkpoint",
    "reward_model": "reward_model",
    "adapter": "adapter",
}
"""The output of a run that is meant, by the name of the job input that reads the run."""


def use_models_of_runs(draft: RecipeDraft) -> RecipeDraft:
    """Replace each run folder among the inputs with the run's model or tokenizer.

    If the recipe's tokenizer is not given, the model's own tokenizer is filled in. A folder without a
    suitable result stays unchanged, and a later error lists the results that it has.

    Raises:
        InputError: a run ends in several models or tokenizers, or its training is not finished.
    """
    ports_by_input = _find_model_inputs(draft)
    tokenizer_inputs = {source for key in TOKENIZER_INPUTS for source in draft.sources_of(key)}
    tokenizer_inputs.update(replacing_inputs(draft.jobs, draft.inputs))

    resume_inputs = draft.sources_of(RESUME_INPUT)

    def resolve(name: str, text: str) -> list[str]:
        """Return what one path of the input ``name`` refers to, or the path itself if it names no run."""
        run = text.rstrip("/")
        where = str(draft.place.at("inputs", name))
        if not draft.may_read(run):
            return [text]
        step_name = parse_step_name(run)
        if step_name and (name in resume_inputs or name not in ports_by_input):
            return [find_named_step(step_name, where, needs_state=name in resume_inputs).url]
        if name in resume_inputs:
            return [_find_newest_state(run, where) or text]
        if name in ports_by_input:
            return _find_models(run, ports_by_input[name], where, draft) or [text]
        # What remains is a tokenizer input.
        if is_run_folder(run):
            return [find_tokenizer_of_run(run, where) or text]
        return [(find_tokenizer(run) if _open_exact_job(run) else "") or text]

    for name, value in draft.inputs.items():
        if name in ports_by_input or name in tokenizer_inputs or name in resume_inputs:
            draft = draft.with_paths(name, [url for text in paths_of(value) for url in resolve(name, text)])
        elif any(draft.may_read(text) and _open_exact_job(text) for text in paths_of(value)):
            draft = draft.with_paths(name, [_name_run_of_data(text) for text in paths_of(value)])
    return _with_own_tokenizer(draft)


def _find_models(text: str, ports: Sequence[str], where: str, draft: RecipeDraft) -> list[str]:
    """Return the models that ``text`` names in a run, for an input that accepts these ``ports``.

    The list is empty if the text names no run, or needs no change.
    """
    is_in_run = open_result(text) or parse_step_name(text) or is_run_folder(text)
    name = parse_weights_name(split_options(text)[0]) if is_in_run else None
    if name is None:
        return []
    takes_all = "checkpoints" in ports
    if isinstance(name, StepName):
        steps = [name]
        if name.step == ALL and takes_all:
            steps = [name._replace(step=saved.step) for saved in find_all(name, where)]
        return [resolve_weights(step, ports, where, is_strict=True).url for step in steps]

    weights = resolve_weights(name, ports, where, is_strict=True)
    if weights.newest:
        return _locate_unfinished(name.run, weights.newest, where, draft, takes_all=takes_all)
    if name.job:
        return _complete_job_name(text, weights, ports)
    # An adapter that stands for a whole model is given as its folder, so that it is imported with its base.
    if "checkpoint" in ports and weights.port == "adapter":
        return [weights.url]
    urls = []
    if takes_all and weights.url:
        folder = select_folders(name.run, weights.job)[weights.job]
        urls = _list_if_output_is_incomplete(folder, weights.port, where)
    return urls or list(filter(None, [weights.result]))


def _complete_job_name(text: str, weights: NamedWeights, ports: Sequence[str]) -> list[str]:
    """Return ``RUN:JOB`` with the port of its ``weights``, or the adapter's folder if the job wrote no model.

    The list is empty if the text needs no change. The job keeps the user's spelling, which may be exact.
    """
    named = open_result(text)
    if named is None or not weights.url:
        return []
    folder, typed_port = named
    if "checkpoint" in ports and weights.port == "adapter" and locate_lone_adapter(folder):
        return [weights.url]
    location, _ = split_options(text)
    return [] if typed_port else [f"{location}.{weights.port}{text.removeprefix(location)}"]


def _locate_unfinished(
    run: str, newest: SavedStep, where: str, draft: RecipeDraft, *, takes_all: bool
) -> list[str]:
    """Return the folder of an unfinished job's ``newest`` checkpoint, or those of all that it has kept."""
    refuse_swept(newest.folder.run_url, newest.folder.job.name, "checkpoint")
    if not takes_all:
        _check_unfinished(run, newest.step, where, draft)
    kept = find_kept(newest.folder) if takes_all else [newest]
    if newest.folder.job.kind.role == "reward_model":
        from tokenmill.inference.merged_checkpoints import require_model  # deferred: it imports torch

        require_model(newest, where)  # raises, since a reward model is not a language model
    return [locate_whole_model(saved, where) for saved in kept]


def _check_unfinished(run: str, step: int, where: str, draft: RecipeDraft) -> None:
    """Raise InputError if a recipe would make a model or data from a checkpoint that nobody has chosen.

    An evaluation names the step that it scores, so it only gets a note.
    """
    kinds = [JobKind(role=draft.role_of(job)) for job in draft.jobs]
    is_evaluation = any(kind.stage == "evaluation" for kind in kinds) and all(
        kind.stage == "evaluation" or kind.role in ("import", "server") for kind in kinds
    )
    if draft.need_inputs and not is_evaluation:
        raise InputError(
            f"training in {run} is not finished, so the run has no final model",
            where=where,
            fix=f"finish it: tokenmill resume {shlex.quote(run)}; or name its newest checkpoint: "
            f"{shlex.quote(f'{run}@{step}')}",
        )
    warn_once(f"training in {run} is not finished; its newest checkpoint is that of step {step:,}")


def _list_if_output_is_incomplete(folder: JobFolder, port: str, where: str) -> list[str]:
    """Return the folders of all checkpoints that a finished job has kept, if its output lacks some.

    The list is empty if the output can be used as it is.
    """
    kept = find_kept(folder) if folder.job.kind.is_training else []
    output_folders = {
        folder.at(output["path"]).rpartition("/")[0] for output in (folder.manifest() or {})["outputs"]
    }
    # The output `checkpoints` has only the periodic models. With `keep_best`, the result may be none of them.
    non_periodic = [saved for saved in kept[:-1] if not saved.is_periodic]
    if non_periodic and port == "checkpoints":
        return [locate_whole_model(saved, where) for saved in kept]
    # The output may lack the checkpoints from before a change of the training options. Those are in other
    # job folders.
    is_complete = all(saved.url in output_folders for saved in kept if saved.folder.url != folder.url)
    return [] if is_complete else [locate_whole_model(saved, where) for saved in kept]


def _find_newest_state(run: str, where: str) -> str:
    """Return the URL of the checkpoint to resume from: the newest one in ``run`` with optimizer state.

    ``run`` is a run folder, or one job folder in it, written as ``RUN:sft-0123456789``. In a run folder, the
    last training job that has such a checkpoint is used. Returns an empty string for any other text.

    Raises:
        InputError: there is no checkpoint with optimizer state.
    """
    job = ""
    if exact := _open_exact_job(run):
        run = exact.run_url
        job = exact.folder_name
    if not is_run_folder(run):
        return ""
    for folder in reversed(select_folders(storage.absolute(run), job).values()):
        newest = TrainingHistory(folder).newest if is_training(folder) else None
        if newest:
            return find_named_step(StepName(run, job, newest.step), where, needs_state=True).url
    fix = f"tokenmill status {shlex.quote(run)} --checkpoints"
    raise InputError("the run has no checkpoint with an optimizer state", where=where, got=run, fix=fix)


def _open_exact_job(text: str) -> JobFolder | None:
    """Return the job folder of an exact name such as ``RUN:sft-0123456789``, or None for other texts."""
    named = open_result(text)
    return named[0] if named and text.endswith(f":{named[0].folder_name}") else None


def _name_run_of_data(text: str) -> str:
    """Replace ``RUN:JOB-HASH``, which names a training job's folder, with the run folder.

    This is for an input that reads data. Once its folder was trained again, a ``Run`` object passes such an
    exact name to every input. The text is kept if the run's data has also been superseded since that training
    job.
    """
    folder = _open_exact_job(text)
    if folder is None or not is_training(folder):
        return text
    parents = [parent for parent in list_ancestors([folder]) if not is_training(parent)]
    is_outdated = any(parent.run_url == folder.run_url and is_superseded(parent.url) for parent in parents)
    return text if is_outdated else folder.run_url


def _find_model_inputs(draft: RecipeDraft) -> dict[str, tuple[str, ...]]:
    """Return the outputs of a run that each model input accepts, in order of preference."""
    ports: dict[str, tuple[str, ...]] = {}
    for job in draft.jobs:
        sharding = draft.jobs[job].get("sharding")
        for key, source in draft.inputs_of(job).items():
            is_sharded_by_input = isinstance(sharding, dict) and sharding.get("each") == key
            if key == "checkpoints" or (key == "checkpoint" and is_sharded_by_input):
                ports.setdefault(str(source), ("checkpoints", "checkpoint"))
            elif key in _PORT_BY_INPUT:
                ports[str(source)] = (_PORT_BY_INPUT[key],)
        for source in find_merged_inputs(draft, job).values():
            ports.setdefault(source, ("checkpoint",))
    return ports


def _with_own_tokenizer(draft: RecipeDraft) -> RecipeDraft:
    """Fill in a required tokenizer input that is not given, if all given models have the same tokenizer."""
    missing = [name for name in draft.sources_of("tokenizer") if draft.inputs.get(name, "") is None]
    models = [text for name in draft.sources_of("checkpoint") for text in paths_of(draft.inputs.get(name))]
    if len(missing) != 1 or not all(map(draft.may_read, models)):
        return draft
    tokenizers = set(map(find_tokenizer, models))  # "" for a model whose tokenizer is not found
    if len(tokenizers) > 1 and all(
        url and storage.exists(storage.join(url, INDEX_NAME)) for url in tokenizers
    ):
        # Copied checkpoints each carry their own tokenizer file, so compare the files' contents.
        contents = {storage.read_bytes(storage.join(url, TOKENIZER_NAME)) for url in tokenizers}
        if len(contents) == 1:
            tokenizers = {min(tokenizers)}
    if len(tokenizers) != 1 or "" in tokenizers:
        return draft
    return draft.with_input(missing[0], tokenizers.pop())
