"""Export a LoRA adapter as a folder that PEFT can load.

``api.export_steps`` calls this module. The adapter comes from the result of a finished training run, from a
kept step, or from a checkpoint for resuming. It includes the LoRA stages before it (``adapter_stages``).
"""

import contextlib
import os
import shlex
from dataclasses import replace

from tokenmill import storage
from tokenmill.alignment.adapter_base import compare_fingerprints, take_fingerprint
from tokenmill.alignment.adapter_card import build_card, drop_local_base
from tokenmill.alignment.adapter_stages import (
    LoraStage,
    find_obstacle,
    join_stages,
    list_stages,
    read_peft_stage,
    read_stage,
)
from tokenmill.alignment.adapters import CONFIG_NAME, WEIGHTS_NAME
from tokenmill.alignment.new_tokens import TOKENS_NAME
from tokenmill.alignment.stages import add_history, list_earlier_stages
from tokenmill.alignment.weights import SCORE
from tokenmill.errors import InputError, TokenmillError
from tokenmill.executors.references.adapter_names import TUNING_NAME
from tokenmill.executors.references.checkpoint_names import name_exactly
from tokenmill.inference.merged_checkpoints import has_adapter, open_base
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.tuning import Fingerprint, Tuning
from tokenmill.parallel.devices import dtype_name
from tokenmill.run_folder.files.checkpoint_index import TUNING_KEY, has_index
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.history import RESULT_FOLDER
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_writer
from tokenmill.storage.temporary import temporary_folder
from tokenmill.tokens.special import parse_companion
from tokenmill.training.checkpointing.importing import import_model
from tokenmill.training.checkpointing.masters import exact_name


def collect_adapter(url: str, place: str) -> tuple[dict[str, bytes], Tuning]:
    """Return the PEFT files of the adapter in the folder ``url``, and its fine-tuning history.

    ``place`` is the folder's name as the user typed it, for error messages.

    Raises:
        InputError: the folder holds no adapter, or no single adapter gives its model.
        FormatError: the record of the adapter's history is damaged.
    """
    last, tuning = _read_last_stage(url, place)
    if last is None:
        return _read_files(url), tuning
    stages = list_stages(last)
    if obstacle := find_obstacle(stages):
        fix = f"export the merged model: tokenmill export {shlex.quote(place)} FOLDER"
        if not has_index(url):
            fix += f". The adapter of the last stage alone, for the model that it started from, is in {url}"
        raise InputError(
            "no single adapter on the original base model gives this model",
            where=place,
            got=obstacle,
            fix=fix,
        )
    files = join_stages(stages) if len(stages) > 1 or has_index(url) else _read_files(url)
    first = stages[0]
    trained_on = take_fingerprint(first.base)
    # The history is counted, and not `stages`, since an imported adapter may hold several trainings.
    num_joined = max(0, len(tuning.stages) - len(list_earlier_stages(first.base.state)) - 1)
    return files, replace(tuning, trained_on=trained_on, nf4_dtype=first.nf4_dtype, num_joined=num_joined)


def _read_last_stage(url: str, place: str) -> tuple[LoraStage | None, Tuning]:
    """Return the last LoRA stage of the adapter in a folder, and the adapter's history.

    The stage is None if the folder's PEFT files are the whole adapter.
    """
    job = _find_job(url)
    if has_index(url):
        model = tensor_files.open_folder(url)
        if model.is_adapted and SCORE not in model.names:
            return read_stage(model), Tuning.from_extra(model.state.extra)
        if job and has_adapter(url):
            base = open_base(job)
            history = add_history(model.state.extra.get(TUNING_KEY), base.state)
            return _read_resumable(model, base), Tuning.from_record(history)
    if not {WEIGHTS_NAME, CONFIG_NAME} <= set(storage.list_names(url)):
        raise InputError(
            "this folder holds no LoRA adapter",
            where=place,
            expected="a run that trained with lora, or RUN:job.adapter",
            fix="omit --format to export the whole model",
        )
    where = storage.join(url, TUNING_NAME)
    record = storage.read_bytes(where) if storage.exists(where) else b"{}"
    tuning = Tuning.from_record(parse_companion(TUNING_NAME, record, where), where)
    if job is None or not job.job.kind.is_tuning:
        return None, tuning
    return _read_result_stage(job, url, tuning)


def _read_result_stage(job: JobFolder, url: str, tuning: Tuning) -> tuple[LoraStage | None, Tuning]:
    """Return the last LoRA stage and the history of a job's output ``adapter``, which is in ``url``."""
    result_url = job.at("progress", RESULT_FOLDER)
    result = tensor_files.open_folder(result_url) if has_index(result_url) else None
    # If the adapter's record lacks the fingerprint of the base model, the result may have it.
    if result and tuning.trained_on is None:
        tuning = Tuning.from_extra(result.state.extra)
    if len(tuning.stages) <= 1:  # the base is not needed then, and may be gone
        return None, tuning
    if result and result.is_adapted:
        return read_stage(result), tuning
    try:
        base = open_base(job)
    except TokenmillError:
        if "lora.rank" in tuning.stages[-2].options:  # the adapter of that stage is needed
            raise
        return None, tuning
    return read_peft_stage(url, base, tuning), tuning


def _find_job(url: str) -> JobFolder | None:
    writer = find_writer(url)
    return JobFolder(writer.job_url) if writer and is_job(writer.job_url) else None


def _read_files(url: str) -> dict[str, bytes]:
    names = [name for name in storage.list_names(url) if name in (WEIGHTS_NAME, CONFIG_NAME, TOKENS_NAME)]
    return {name: storage.read_bytes(storage.join(url, name)) for name in names}


def _read_resumable(trained: Checkpoint, base: Checkpoint) -> LoraStage:
    """Read the stage that training would have left had it ended at the checkpoint ``trained``."""
    options = trained.state.extra["config"]
    names = [name for name in trained.names if name.startswith("model.")]
    dtype = trained.dtype(next(name for name in names if name.endswith(".lora_a")))
    return LoraStage.from_trained(
        {name.removeprefix("model."): trained.read(exact_name(trained, name)) for name in names},
        base,
        scale=options["lora"]["alpha"] / options["lora"]["rank"],
        nf4_dtype=dtype_name(dtype) if options.get("nf4") else "",
        dropout=options["lora"].get("dropout", 0.0),
    )


def check_named_base(
    files: dict[str, bytes], tuning: Tuning, url: str
) -> tuple[dict[str, bytes], tuple[str, ...]]:
    """Check that PEFT finds the right base model under the name in the config of a run's adapter.

    Returns:
        The adapter's files, which no longer name a folder that has other weights by now, and a warning if
        the user has to export the base model too.
    """
    job = _find_job(url)
    name = read_base_name(files, url)
    if job is None or tuning.trained_on is None or (name and not os.path.isabs(name)):
        return files, ()
    if not name:
        problem = "The adapter's base model exists only in tokenmill's format, so the adapter cannot name it."
    elif not os.path.exists(name):
        problem = f"The adapter's base model is no longer in {name}."
    elif _has_other_weights(name, tuning.trained_on):
        problem = f"The folder {name} has other weights now, so the adapter does not name it as its base."
        files = files | {CONFIG_NAME: drop_local_base(files[CONFIG_NAME], url)}
    else:
        return files, ()
    with contextlib.suppress(TokenmillError):  # the run's copy of the base may be gone too
        base = open_base(job)
        while stage := read_stage(base):
            base = stage.base
        model = shlex.quote(name_exactly(base.url.rpartition("/")[0]))
        problem += f" Load the adapter on this export: tokenmill export {model} BASE_MODEL --dtype float32"
    return files, (problem,)


def _has_other_weights(folder: str, trained_on: Fingerprint) -> bool:
    """Return whether a Hugging Face folder no longer holds the model with this fingerprint."""
    pieces = [
        Piece(url=storage.join(folder, name), name=name, file_index=0, start=0, end=0, num_bytes=0)
        for name in storage.list_names(folder)
    ]
    with temporary_folder("tokenmill-adapter-") as temporary:
        try:
            model, _ = import_model(
                pieces, str(temporary), None, trained_on.implementation, is_temporary=True
            )
        except TokenmillError:
            return True
        with contextlib.closing(model):  # NFS cannot remove a file that is still mapped
            return compare_fingerprints(trained_on, take_fingerprint(model)) == "other"


def add_descriptions(
    files: dict[str, bytes], tuning: Tuning, url: str, *, is_upload: bool, has_defaults: bool
) -> dict[str, bytes]:
    """Return the adapter's files plus its model card and the history record that a merge reads.

    Without ``has_defaults``, the record omits the system prompt, template options and columns used in
    training.
    """
    where = storage.join(url, CONFIG_NAME)
    card = build_card(files, where, tuning.to_record(), is_upload=is_upload, has_defaults=has_defaults)
    added = {"README.md": card}
    if not has_defaults:
        tuning = replace(tuning, system_prompt=None, chat_template_kwargs=None, columns=None)
    if tuning.stages:
        added[TUNING_NAME] = storage.dump_json(tuning.without_private().to_record(), indent=2)
    if is_upload:
        added[CONFIG_NAME] = drop_local_base(files[CONFIG_NAME], where)
    return files | added


def read_base_name(files: dict[str, bytes], url: str) -> str:
    """Return the base model that an adapter's config names, or an empty string if it names none."""
    options = parse_companion(CONFIG_NAME, files[CONFIG_NAME], storage.join(url, CONFIG_NAME))
    return str(options.get("base_model_name_or_path") or "")
