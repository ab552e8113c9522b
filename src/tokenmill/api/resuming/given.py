"""Check and describe the training jobs that start from a given checkpoint, or that ``run`` extends.

A *given* checkpoint is that of ``--resume-from-checkpoint``. ``resuming.starts`` calls this module before
anything is queued, so that a checkpoint that does not fit is refused at once.

Some pretraining jobs choose their own options when they run: those with an input ``size``, and those that
continue the pretraining of an existing model. For these, options at their defaults are not compared with the
checkpoint, and the fit of the steps and the model is not checked here.
"""

import shlex
from collections.abc import Iterator, Mapping
from typing import Any

from tokenmill import storage
from tokenmill.api.changes import predict_continued_step, shorten
from tokenmill.api.resuming.extension import build_config, describe_jump, select_loop_options
from tokenmill.config.differences import find_differences, flatten, join_keys
from tokenmill.config.values import plain
from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError, FixScope, InputError, TokenmillError
from tokenmill.models.continued import changed_model, without_origin
from tokenmill.models.presets import preset
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, State, read_index, state_of
from tokenmill.run_folder.files.paths import has_manifest, is_job, is_run
from tokenmill.run_folder.graph import Node, lay_out
from tokenmill.run_folder.history import NOT_SET, TrainingHistory, list_saved_steps
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.ports import RESUME_INPUT
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder, input_files
from tokenmill.run_folder.reading import folders_of
from tokenmill.training.checkpointing.branch import (
    check_continuation,
    check_optimizer_kind,
    check_steps_left,
    refuse_weights_alone,
)
from tokenmill.training.continued import ContinuedConfig
from tokenmill.training.option_effects import find_effect, list_execution_options
from tokenmill.training.shared_options import LoopOptions
from tokenmill.training.trainer_config import SIZE_INPUT, TrainerConfig


def describe_starts(recipe: Recipe, run_url: str) -> Iterator[str]:
    """Yield messages about the training jobs that get ``--resume-from-checkpoint`` or that ``run`` extends.

    Raises:
        ConfigError: a training job cannot resume from its given checkpoint.
    """
    current_folders = folders_of(run_url) if is_run(run_url) else {}
    for name, node in lay_out(recipe, run_url).items():
        has_saved_work = is_job(node.folder.url) and (
            has_manifest(node.folder.url) or list_saved_steps(node.folder)
        )
        if not node.job.kind.is_training or node.job.branched_from or has_saved_work:
            continue
        _refuse_lost_checkpoint(node)
        if step := predict_continued_step(node):  # the job continues a checkpoint of its earlier options
            if warning := _describe_rate_jump(node.job, current_folders.get(name), step):
                yield f"warning: job {name}: {warning}"
        elif RESUME_INPUT in node.sources:
            try:
                yield from _describe_resumed(node)
            except TokenmillError as error:
                error.scope_fix(FixScope(job=name))
                raise


def _describe_rate_jump(job: Job, current: JobFolder | None, step: int) -> str:
    """Return a warning if the learning rate jumps when a job continues after ``step``, or an empty string.

    The check is made only if that step is the newest checkpoint of the job's ``current`` folder.
    """
    if current is None:
        return ""
    history = TrainingHistory(current)
    newest = history.newest
    if not newest or newest.step != step:
        return ""
    return describe_jump(job, history, newest)


def _refuse_lost_checkpoint(node: Node) -> None:
    """Raise InputError if the files of a job's ``--resume-from-checkpoint`` no longer exist.

    A checkpoint that is named as a result of a job is not checked.
    """
    source = node.sources.get(RESUME_INPUT)
    if not source or source.results:
        return
    for url in source.urls:
        if not storage.list_files(url):
            raise InputError(
                f"job {node.job.name} has saved no checkpoint with these options, so it would start from the "
                "checkpoint of --resume-from-checkpoint, which no longer exists",
                where=url,
                fix="restore that checkpoint; or add the changed flags to: "
                f"tokenmill resume {node.folder.run_url}",
            )


def _describe_resumed(node: Node) -> Iterator[str]:
    """Check that a job fits its ``--resume-from-checkpoint``, and yield messages on differing options."""
    options = select_loop_options(node.job)
    source = node.sources[RESUME_INPUT]
    if options is None or any(not has_manifest(result.folder) for result in source.results):
        return  # a custom loop reads the input itself, or a job of this run has yet to write it
    index_url = _find_only_index(source)
    url = index_url.removesuffix(f"/{INDEX_NAME}")
    state = state_of(read_index(index_url))
    refuse_weights_alone(state, url)
    chooses_options = _chooses_own_options(node)
    differences = _compare(options, state.extra["config"], skips_defaults=chooses_options)
    _check_fit(node, options, state, url, chooses_options=chooses_options)
    if node.job.kind.is_tuning:
        _refuse_fixed(options, differences, url)
    end = ". These options differ from the checkpoint's:" if differences else ", with the same options"
    yield f"job {node.job.name}: it resumes after step {state.step:,} of {url}{end}"
    for key, (old, new) in differences.items():
        yield f"  {key} was {shorten(old)}, is {shorten(new)}"


def _find_only_index(source: Source) -> str:
    """Return the URL of the checkpoint index in ``source``. Raises InputError unless there is exactly one."""
    index_urls = [
        file.url
        for file in input_files(source, RESUME_INPUT)
        if file.name.endswith(INDEX_NAME) and file.url.rpartition("/")[2] == INDEX_NAME
    ]
    if len(index_urls) != 1:
        raise InputError(
            "--resume-from-checkpoint needs exactly one tokenmill checkpoint",
            where=", ".join(source.urls),
            expected=f"a folder with {INDEX_NAME}, such as step-000100; or RUN@STEP",
            got=f"{len(index_urls)} checkpoints",
            fix="to train from the weights of a Hugging Face model or checkpoint, pass it as --model",
        )
    return index_urls[0]


def _chooses_own_options(node: Node) -> bool:
    """Return whether a job fills in options when it runs, from its input ``size`` or its base model."""
    if SIZE_INPUT in node.sources:
        return True
    return bool(node.job.kind.config_at) and isinstance(build_config(node.job), ContinuedConfig)


def _compare(
    options: LoopOptions, recorded: Mapping[str, Any], *, skips_defaults: bool
) -> dict[str, tuple[Any, Any]]:
    """Return the recorded and the new value of each option that differs from the checkpoint's.

    Options that affect only how the job is executed are left out. With ``skips_defaults``, so are options at
    their default, since the job chooses these itself.
    """
    execution_options = list_execution_options(type(options))
    recorded_options = {key: value for key, value in recorded.items() if key not in execution_options}
    differences = find_differences(recorded_options, options.learned(), missing=NOT_SET)
    if options.dtype == "auto":
        differences.pop("dtype", None)
    if not skips_defaults:
        return differences
    defaults = {join_keys(keys): value for keys, value in flatten(TrainerConfig().learned())}
    return {key: (old, new) for key, (old, new) in differences.items() if new != defaults.get(key, NOT_SET)}


def _check_fit(node: Node, options: LoopOptions, state: State, url: str, *, chooses_options: bool) -> None:
    """Raise ConfigError if the job's optimizer, steps or model do not fit the checkpoint."""
    if not isinstance(options, TrainerConfig):  # fine-tuning
        check_optimizer_kind(state, options.optimizer.kind, url)
        check_steps_left(state, options.num_steps or state.step, url)
    elif not chooses_options:
        check_continuation(state, url, options)
        if "checkpoint" not in node.sources:  # otherwise the model comes from that input
            _check_model(node.job, options, state, url)


def _refuse_fixed(options: LoopOptions, differences: Mapping[str, tuple[Any, Any]], url: str) -> None:
    """Refuse to resume fine-tuning with different adapters, batches or methods. A new seed is allowed."""
    for key, (old, new) in differences.items():
        if key != "seed" and find_effect(options, key) == "fixed":
            raise ConfigError(
                f"training cannot resume with a different {key}",
                where=url,
                expected=shorten(old),
                got=shorten(new),
                fix="pass the options of the command that trained this checkpoint",
            )


def _check_model(job: Job, options: TrainerConfig, state: State, url: str) -> None:
    """Raise ConfigError if the options describe another architecture than that of the checkpoint."""
    saved_model = TransformerConfig(**state.model)
    base_model = options.model or preset(options.preset, options.vocab_size or saved_model.vocab_size)
    wanted_model = changed_model(base_model, plain(options))
    differences = find_differences(without_origin(plain(saved_model)), without_origin(plain(wanted_model)))
    if not differences:
        return
    # Suggest the overrides that restore the model options with which the checkpoint was trained.
    recorded = state.extra["config"]
    differing_keys = [
        key
        for key in ("preset", "vocab_size", "model", "model_changes")
        if recorded.get(key) != plain(options).get(key)
    ]
    prefix = f"jobs.{job.name}.{job.kind.options_key}"
    fixes = [Override.from_value(f"{prefix}.{key}", recorded.get(key)) for key in differing_keys]
    raise ConfigError(
        "the checkpoint belongs to another model",
        where=url,
        expected=", ".join(f"{key} {new}" for key, (_, new) in differences.items()),
        got=", ".join(f"{key} {old}" for key, (old, _) in differences.items()),
        fix=shlex.join(word for fix in fixes for word in ("--set", fix))
        or "use the recipe that trained this checkpoint",
    )
