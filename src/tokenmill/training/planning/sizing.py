"""The jobs that turn a budget into a vocabulary size and a model size, and the use of their result.

    run_vocabulary ──▶ size/size.json ──▶ the job that trains a tokenizer
    tokens ──run──▶ size/size.json ──sized──▶ the options that the trainer's config leaves open

A trainer option is *open* if the user has not set it. The trainer calls ``sized`` to fill the open options
from ``size.json``, and ``tokenmill plan`` calls ``planned`` to predict them. The machine is measured once and
the result is stored, so later jobs depend on the file and not on the machine. The rules are in
``scaling_rules.py``.
"""

import contextlib
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.config.values import Place, build, plain
from tokenmill.errors import FormatError
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.models.continued import is_model_pin
from tokenmill.run_folder.files.checkpoint_index import (
    INDEX_NAME,
    State,
    list_steps,
    read_index,
    state_of,
    step_folder,
)
from tokenmill.run_folder.files.paths import locate_branch_point
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import RESUME_INPUT, Ports, ports, role
from tokenmill.tokens.origins import shards_at
from tokenmill.training.optimization.optimizer_config import DEFAULTS_KEY
from tokenmill.training.planning.scaling_rules import vocab_size_for
from tokenmill.training.planning.size_choice import (
    ExpectedTraining,
    choose,
    expected_training,
    guess_flops,
    stored_size,
)
from tokenmill.training.planning.sizing_config import SizingConfig
from tokenmill.training.schedules.microbatches import select_efficient_sizes
from tokenmill.training.trainer_config import SIZE_INPUT, SIZED_FIELDS, SIZED_SECTIONS, TrainerConfig

INPUT = SIZE_INPUT
_OF_THE_MODEL = ("model", "bigram_init_steps")
"""The options in ``size.json`` that are valid only for the model that the file itself chose."""
_DEFAULTS = TrainerConfig()


@role("size")
@ports(lambda _: Ports(needs=("tokens",), takes=("heldout",), gives=("size",), packages=("torch",)))
def run(config: SizingConfig, task: Task) -> None:
    """Choose the model size and the training length that fit a budget.

    The job runs as one shard (``mode: whole``).

    Raises:
        ConfigError: no such preset, device or hardware, or no layout fits the GPUs.
        InputError: there are too few tokens.
    """
    choose(config, task)


@role("experiment")
@ports(lambda _: Ports(gives=("size",)))
def run_vocabulary(config: SizingConfig, task: Task) -> None:
    """Choose the size of the vocabulary for a training budget.

    The job runs as one shard (``mode: whole``).

    Raises:
        ConfigError: no such hardware.
    """
    vocab_size = vocab_size_for(guess_flops(config))
    task.log.info("vocabulary: at most %d ids", vocab_size)
    with task.output("size/size.json") as file:
        file.write(storage.dump_json({"vocab_size": vocab_size}))


def sized(config: TrainerConfig, task: Task) -> TrainerConfig:
    """Fill the trainer options that the user has not set from the job's input ``size``.

    The config is returned unchanged if the job has no such input.
    """
    pieces = [] if INPUT in config.mixture else task.inputs(INPUT)
    if not pieces:
        return config
    stored = storage.read_json(pieces[0].url)
    if config.optimizer.withholds_decay:
        config = _with_begun_decay(config, _read_resumed_state(task))
    state = _read_resumed_state(task) if RESUME_INPUT in task.job.inputs else None
    if state is not None:
        # The chosen sizes depend on a machine's speed, but a resumed job must keep the sizes of its
        # checkpoint.
        checkpoint_sizes = {
            key: value
            for key, value in state.extra.get("config", {}).items()
            if key in (*SIZED_FIELDS, "model")
        }
        stored = {**stored, "config": {**stored["config"], **checkpoint_sizes}}
    return _with_size(config, stored, task.world_size, pieces[0].url)


def _with_begun_decay(config: TrainerConfig, state: State | None) -> TrainerConfig:
    """Return the config with the weight decay of a checkpoint whose release chose it for any optimizer."""
    if state is None or "counters" not in state.extra or DEFAULTS_KEY in state.extra["counters"]:
        return config
    begun = state.extra["config"]["optimizer"]
    decay = {key: begun[key] for key in ("weight_decay", "last_weight_decay")}
    return replace(config, optimizer=replace(config.optimizer, **decay))


def _read_resumed_state(task: Task) -> State | None:
    """Return the metadata of the newest readable checkpoint that a job resumes from, or None."""
    folders = [step_folder(task.progress_url, step) for step in reversed(list_steps(task.progress_url))]
    if task.job.branched_from:
        folders.append(locate_branch_point(task.run_url, task.job.branched_from))
    input_urls = [piece.url for piece in task.inputs(RESUME_INPUT) if piece.name.endswith(INDEX_NAME)]
    for url in [*(storage.join(folder, INDEX_NAME) for folder in folders), *input_urls]:
        with contextlib.suppress(FormatError):  # the checkpointer deals with a damaged checkpoint
            return state_of(read_index(url))
    return None


def sized_unless_begun(config: TrainerConfig, task: Task) -> TrainerConfig:
    """Fill the trainer options that the user has not set from the job's input ``size``.

    The exception is a job whose checkpoint was trained without that input. Such a job must finish
    with the options that it started with, or its checkpoints would not fit.
    """
    sized_config = sized(config, task)
    if sized_config == config:
        return sized_config
    steps = list_steps(task.progress_url)
    if not steps:
        return sized_config
    try:
        index = read_index(storage.join(step_folder(task.progress_url, steps[-1]), INDEX_NAME))
    except FormatError:  # the trainer reports the damage, and falls back to an earlier checkpoint
        return sized_config

    # The input was ignored if the newest checkpoint has the values of the unfilled config.
    checkpoint_options = state_of(index).extra.get("config", {})
    unsized_options = config.learned()
    if any(checkpoint_options.get(key) != unsized_options[key] for key in ("model", "num_steps", "schedule")):
        return sized_config
    task.log.warning("this training job was started without its input `size`, so that input stays ignored")
    return config


def sized_options(url: str, options: Mapping[str, Any], num_ranks: int) -> dict[str, Any]:
    """Return a job's recorded trainer options, plus the values that its ``size.json`` filled in."""
    trainer_options = {name: value for name, value in options.items() if hasattr(_DEFAULTS, name)}
    config = build(TrainerConfig, trainer_options, url)
    sized_config = _with_size(config, storage.read_json(url), num_ranks, url)
    unsized = plain(config)
    filled = {name: value for name, value in plain(sized_config).items() if value != unsized.get(name)}
    return {**options, **filled}


def contests_defaults(url: str, options: Mapping[str, Any], num_ranks: int) -> bool:
    """Return whether ``size.json`` would override an option that the user set to its default value."""
    config = build(TrainerConfig, options, url)
    stored = storage.read_json(url)
    without_explicit = replace(
        config, explicit_defaults=tuple(filter(is_model_pin, config.explicit_defaults))
    )
    return _with_size(config, stored, num_ranks, url) != _with_size(without_explicit, stored, num_ranks, url)


def planned(
    config: TrainerConfig,
    origins: Mapping[str, InputOrigin],
    num_ranks: int | None,
    *,
    has_gpus: bool = False,
) -> tuple[TrainerConfig, tuple[str, ...]] | None:
    """Predict the config that ``sized`` will return, with the assumptions behind the prediction.

    Returns None if it cannot be predicted yet. Without ``num_ranks``, the microbatch size is not fitted to
    the ranks. With ``has_gpus``, a budget of minutes is assumed to be measured on a GPU, provided that the
    sizing job gets one.

    Raises:
        ConfigError: the sizing job would be refused.
    """
    origin = None if INPUT in config.mixture else origins.get(INPUT)
    if origin is None:
        return config, ()
    if url := next(iter(origin.files().values()), ""):
        return _with_size(config, storage.read_json(url), num_ranks, url), ()
    sizing = origin.build_options() if origin.role.name == "size" else None
    if not isinstance(sizing, SizingConfig):
        return None
    expected = expected_at(origin, sizing, has_gpus=has_gpus).config
    text_note = (
        f"{sizing.expected_tokens:,} tokens of text" if sizing.expected_tokens else "text for one epoch"
    )
    speed_note = f"a typical speed, which the job {origin.job} measures"
    notes = (text_note, speed_note) if sizing.dial == "minutes" else (text_note,)
    return _with_size(config, stored_size(expected, {}), num_ranks, origin.job), notes


def expected_at(origin: InputOrigin, sizing: SizingConfig, *, has_gpus: bool) -> ExpectedTraining:
    """Predict what a sizing job with these options will choose."""
    if has_gpus and origin.gpus and sizing.device == "auto":
        sizing = replace(sizing, device="cuda")
    shard_vocab_size = next((shard.size for shard in shards_at(origin.inputs.get("tokens"), max_read=1)), 0)
    return expected_training(sizing, shard_vocab_size or vocab_size_for(guess_flops(sizing)))


def with_chosen(config: TrainerConfig, chosen: Mapping[str, Any], num_ranks: int) -> TrainerConfig:
    """Fill the trainer options that the user has not set with the values in ``chosen``.

    ``chosen`` has trainer options as plain values, such as those that the scaling rules have picked.
    """
    return _with_size(config, {"config": chosen, "rules": {}}, num_ranks, "trainer")


def _with_size(
    config: TrainerConfig, stored: Mapping[str, Any], num_ranks: int | None, where: str
) -> TrainerConfig:
    """Fill the trainer options that the user has not set from ``stored``, the content of a ``size.json``."""
    user_values = plain(config)
    chosen = _drop_unsuited(stored["config"], config)
    # The first format of ``size.json`` has no key "rules", and fills fewer options.
    is_current_format = "rules" in stored

    overrides = {key: value for key, value in chosen.items() if is_open(config, key)}
    if "dtype" in chosen and config.dtype == "float32" and not is_current_format:
        overrides["dtype"] = chosen["dtype"]  # in the first format, float32 means that no dtype was set
    # Within a section such as the schedule, each option is filled separately.
    sections = chosen.keys() & set(SIZED_SECTIONS) if is_current_format else set()
    for section in sections:
        options = chosen[section].items()
        filled = {key: value for key, value in options if is_open(config, f"{section}.{key}")}
        overrides[section] = user_values[section] | filled
    # The user may have set fewer steps than the warm-up was chosen for.
    if "schedule" in overrides and is_open(config, "schedule.warmup_steps"):
        num_steps = overrides.get("num_steps", config.num_steps)
        warmup_steps = min(overrides["schedule"]["warmup_steps"], num_steps // 2)
        overrides["schedule"] = {**overrides["schedule"], "warmup_steps": warmup_steps}

    # Drop the explicit defaults, since a checkpoint should record only values. Those of the model stay,
    # because they still have to override the input checkpoint.
    model_defaults = [key for key in config.explicit_defaults if is_model_pin(key)]
    sized_config = build(
        type(config), user_values | overrides | {"explicit_defaults": model_defaults}, Place(where)
    )
    if num_ranks is None or not is_current_format or not is_open(config, "microbatch_size"):
        return sized_config
    return _with_dividing_microbatch(sized_config, num_ranks)


def _drop_unsuited(chosen: Mapping[str, Any], config: TrainerConfig) -> Mapping[str, Any]:
    """Return the options of a ``size.json`` without those that do not suit the user's own model.

    The file's model does not apply if the user gave one. A custom module takes the file's sizes, but
    initializes its own weights.
    """
    if config.optimizer.withholds_decay and "optimizer" in chosen:  # the chosen decay is AdamW's too
        optimizer = {key: value for key, value in chosen["optimizer"].items() if "weight_decay" not in key}
        chosen = {**chosen, "optimizer": optimizer}
    has_own_sizes = not is_open(config, "preset") or config.model is not None
    has_custom_module = bool((config.model_changes or {}).get("module"))
    if not (has_own_sizes or has_custom_module):
        return chosen
    unsuited = _OF_THE_MODEL if has_own_sizes else ("bigram_init_steps",)
    suited = {key: value for key, value in chosen.items() if key not in unsuited}
    # The learning rates of embedding and output layer suit only the initial weights of the file's model.
    if "optimizer" in suited:
        suited["optimizer"] = {key: value for key, value in suited["optimizer"].items() if key != "rules"}
    return suited


def _with_dividing_microbatch(config: TrainerConfig, num_ranks: int) -> TrainerConfig:
    """Lower the microbatch size until it divides the batch and needs little padding.

    The user may have set another batch size or layout than the microbatch size was chosen for.
    """
    dp = config.parallel.mesh(num_ranks).dp
    batch_sizes = [stage.batch_size for stage in config.batches.stages]
    chosen = config.microbatch_size
    divisors = [size for size in range(1, chosen + 1) if chosen % size == 0]
    sizes = select_efficient_sizes(config.parallel, batch_sizes, divisors, dp=dp)
    return replace(config, microbatch_size=max(sizes))


def is_open(config: TrainerConfig, key: str) -> bool:
    """Return whether the user has left a trainer option, or a whole section of options, unset.

    It must be at its default, and not listed in ``explicit_defaults``.
    """
    is_explicit = any(name == key or name.startswith(f"{key}.") for name in config.explicit_defaults)
    given: Any = config
    default: Any = _DEFAULTS
    for name in key.split("."):
        # An unknown key counts as open here, so that building the config rejects it and suggests similar
        # names.
        given = getattr(given, name, None)
        default = getattr(default, name, None)
    return given == default and not is_explicit
