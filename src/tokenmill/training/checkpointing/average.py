"""The job that merges models by taking the weighted mean of each tensor (a model soup, arXiv:2203.05482).

inputs   the inputs that the config names, each with one or more checkpoints, and optionally ``tokenizer``
outputs  checkpoint/…  the merged weights in at least float32, without optimizer state
         tokenizer/…   a copy of the input ``tokenizer``, with its chat template

``recipes.merges`` adds the jobs that import external models, and finds the tokenizer.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from tokenmill.config.differences import find_differences
from tokenmill.config.values import added, check_range, unknown
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import EstimateRequest, Findings, InputOrigin, checker
from tokenmill.models.carried import PUBLISHED_PREFIX, UNUSED_PREFIX, omits_unused
from tokenmill.models.origins import KnownModel, naming_job
from tokenmill.models.tuning import MergePart, Tuning, TuningStage
from tokenmill.run_folder.files.checkpoint_index import (
    CARRIED_KEY,
    CARRIED_PREFIX,
    CONTEXT_KEY,
    INDEX_NAME,
    LAYER_CODE_KEY,
    MERGE_KEY,
    TUNING_KEY,
    State,
)
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.origins import Vocabulary, check_same, tokenizer_at
from tokenmill.training.checkpointing.masters import exact_name
from tokenmill.training.checkpointing.mergeable import (
    check_last_applies,
    compare_models,
    compute_shares,
    count_stored,
    predict_count,
    predict_model,
)
from tokenmill.training.checkpointing.pretrained_config import files_of

if TYPE_CHECKING:
    from torch import Tensor

    from tokenmill.models.checkpoint.tensor_files import Checkpoint


_PROMPT_KEYS = ("system_prompt", "chat_template_kwargs", "has_tools", "columns")
"""Keys of a fine-tuning's record that remain true for a merged model.

The fine-tuning's quality report and sample answers are dropped, since they describe other weights.
"""


@dataclass(frozen=True, kw_only=True)
class AverageConfig:
    """Options for merging models by averaging their weights."""

    inputs: tuple[str, ...] = ("checkpoints",)
    """Names of the inputs with models: a job's checkpoints, a run, a Hugging Face folder or name, or a GGUF
    file."""
    last: int = 0
    """Number of latest checkpoints to take from each input. 0 takes all.

    An input that holds a single model contributes that model.
    """
    weights: tuple[float, ...] = ()
    """Relative weights of the models. They need not sum to 1, and if empty all checkpoints count equally.

    Give either one weight per input, which its checkpoints share equally, or one per checkpoint, ordered by
    input and then by step.
    """
    shard_bytes: int = 1_000_000_000
    """Bytes of weights per file of the merged checkpoint. This much is held in memory at a time."""
    config_from: str = added("")
    """Name of the input that supplies the configuration, context length, tokenizer and chat template.

    The other models may then differ in RoPE, sliding windows and training options. The default is the first
    input if a model is external or the job's tokenizer is used. Otherwise all configurations must be equal.
    """
    text_only: bool = added(False)
    """Accept models whose vision or audio encoders differ. The result has the main model's encoders."""

    def __post_init__(self) -> None:
        if not self.inputs:
            raise ConfigError("there is nothing to average", where="inputs", expected="at least one input")
        check_range(self, "last", at_least=0)
        if 0 in self.weights:
            raise ConfigError(
                "a model of the merge has the weight 0",
                where="weights",
                expected="numbers above 0",
                got=str(list(self.weights)),
                fix="remove the 0, and remove that model from `inputs`; to skip early checkpoints, "
                "take only the latest N: --set jobs.JOB.config.last=N",
            )
        check_range(self, "weights", above=0, finite=True)
        if self.config_from and self.config_from not in self.inputs:
            raise unknown("input", self.config_from, self.inputs, "config_from")


def _ports(config: AverageConfig) -> Ports:
    tokenizer = ("tokenizer",) if config.config_from else ()
    return Ports(
        needs=config.inputs, takes=("tokenizer",), gives=("checkpoint", *tokenizer), packages=("torch",)
    )


def _check(config: AverageConfig, request: EstimateRequest) -> Findings:
    """Check at planning time that the models, tokenizer and weights fit together, as far as is known."""
    origins = {name: request.origins.get(name) or InputOrigin() for name in config.inputs}
    known_models = {name: model for name, origin in origins.items() if (model := predict_model(origin))}
    main = known_models.get(config.config_from)  # None if the option is unset or that model is unknown
    if main and main.tokenizer:
        input_tokenizer = tokenizer_at(request.origins.get("tokenizer"))
        if input_tokenizer:
            check_same([("checkpoint", main.tokenizer), ("tokenizer", input_tokenizer)], job=request.job)
    model_warnings = []
    with naming_job(request.job):
        count_warnings = _check_counts(config, origins)
        for model in known_models.values():
            reference = main or next(iter(known_models.values()))
            model_warnings += compare_models(reference, model, is_chosen=bool(config.config_from))
    # Without the main model, the comparisons serve only to refuse models that cannot be merged.
    return Findings(warnings=(*count_warnings, *model_warnings) if main else count_warnings)


def _check_counts(config: AverageConfig, origins: Mapping[str, InputOrigin]) -> tuple[str, ...]:
    """Check ``last`` and ``weights`` against the predicted number of checkpoints.

    Raises an error if they cannot fit. Returns a warning if they fit only when a training run stops early.
    """
    counts = [predict_count(origins[name], name, config.last) or 0 for name in config.inputs]
    if not all(counts):  # the count of some input is not known yet
        return ()
    check_last_applies(counts, config.inputs[0], config.last)
    # A training job that has not run yet may produce as few as one checkpoint.
    min_checkpoints = sum(
        count if config.last or origins[name].files() else 1
        for name, count in zip(config.inputs, counts, strict=True)
    )
    num_weights = len(config.weights)
    has_weight_per_input = num_weights == len(counts) > 1
    if not has_weight_per_input and min_checkpoints <= num_weights < sum(counts):
        return (
            f"{num_weights} weights for {sum(counts)} checkpoints: the merge will fail, unless a training "
            "run stops early and keeps fewer checkpoints; correct `weights`, or set `last`",
        )
    compute_shares(config.weights, counts)  # raises if the number of weights is wrong
    return ()


@role("average", tokenizer_from="tokenizer")
@checker(_check)
@ports(_ports)
def run(config: AverageConfig, task: Task) -> None:
    """Write the weighted mean of models that have the same shapes and vocabulary.

    The job runs as one shard (``mode: whole``).

    Raises:
        InputError: there are too few checkpoints, or they are of different models or tokenizers.
        ConfigError: the number of weights is wrong, or the input ``tokenizer`` is of another model.
        FormatError: a checkpoint is damaged.
    """
    from tokenmill.training.checkpointing.importing import publish_weights  # torch takes seconds to import

    # Open the checkpoints, and compute the share of each in the mean.
    sources_by_input = {name: _open_latest(task, name, config.last) for name in config.inputs}
    sources_by_input = _with_same_weights(sources_by_input)
    sources = [source for name in config.inputs for source in sources_by_input[name]]
    steps = [source.state.step for source in sources]
    counts = [len(sources_by_input[name]) for name in config.inputs]
    check_last_applies(counts, config.inputs[0], config.last)
    shares = compute_shares(config.weights, counts, steps)

    # The main checkpoint supplies the configuration and the tensors that are not floating-point. It is the
    # one that has trained on the most tokens, within the input `config_from` if that is set.
    candidates = sources_by_input.get(config.config_from, sources)
    main = max(reversed(candidates), key=lambda source: source.state.consumed_tokens)

    # Check that the models and the tokenizer fit together, and that no checkpoint is damaged.
    reference = main if config.config_from else sources[0]
    for warning in _compare(reference, sources, config):
        task.log.warning("%s", warning)
    _copy_tokenizer(task, main)
    for source in sources:
        source.verify()

    # Carried tensors are not averaged. Take those of the main checkpoint, or of the first that has any.
    carrier = next((source for source in (main, *sources) if CARRIED_KEY in source.state.extra), main)
    differing = [name for source in sources for name in _list_differing(carrier, source)]
    if not config.text_only:
        _check_encoders(differing, carrier)
    if differing:
        task.warn(f"The models differ in their encoders or MTP blocks. The merge has those of {carrier.url}.")

    # Build the metadata of the merged checkpoint.
    steps_and_shares = [{"step": step, "share": share} for step, share in zip(steps, shares, strict=True)]
    extra = {**_select_extra(main.state), "average_of": steps_and_shares}
    extra[MERGE_KEY] = list(map(_build_source_record, sources, shares))

    # Write the weights. With a generator, tensors are averaged only as the output files are written.
    means = (
        (name, _mean(name, sources, shares) if main.dtype(name).is_floating_point else main.read(name))
        for name in _list_shapes(main)
    )
    publish_weights(
        task, means, replace(main.state, extra=extra), shard_bytes=config.shard_bytes, carried_from=carrier
    )

    input_names = [name for name in config.inputs for _ in sources_by_input[name]]
    rows = [list(row) for row in zip(input_names, steps, shares, strict=True)]
    task.report.table("Averaged checkpoints", columns=["input", "step", "share"], rows=rows)


def _open_latest(task: Task, name: str, last: int) -> list["Checkpoint"]:
    """Open the ``last`` latest checkpoints of an input (all if 0), sorted by step."""
    from tokenmill.models.checkpoint.tensor_files import open_pieces

    pieces_by_folder: dict[str, list[Piece]] = defaultdict(list)
    for piece in task.inputs(name):
        pieces_by_folder[piece.url.rpartition("/")[0]].append(piece)
    folders_with_index = [
        pieces
        for pieces in pieces_by_folder.values()
        if any(piece.name.endswith(INDEX_NAME) for piece in pieces)
    ]
    checkpoints = sorted(map(open_pieces, folders_with_index), key=lambda checkpoint: checkpoint.state.step)
    num_taken = count_stored(len(checkpoints), name, last)
    return checkpoints[-num_taken:]


def _with_same_weights(sources_by_input: dict[str, list["Checkpoint"]]) -> dict[str, list["Checkpoint"]]:
    """Return views of the checkpoints that agree on which tensors are weights and which are carried.

    MTP layers are averaged only if they are weights in all models, and encoders if they are in any model.
    """
    from tokenmill.models.mtp_weights import without_mtp
    from tokenmill.models.whole.encoders import with_encoders

    models = [source.state.model for sources in sources_by_input.values() for source in sources]
    if len({model.get("num_mtp_layers", 0) for model in models}) > 1:
        sources_by_input = {name: [*map(without_mtp, sources)] for name, sources in sources_by_input.items()}
    if not all(map(omits_unused, models)):
        sources_by_input = {
            name: [*map(with_encoders, sources)] for name, sources in sources_by_input.items()
        }
    return sources_by_input


def _compare(main: "Checkpoint", sources: Sequence["Checkpoint"], config: AverageConfig) -> list[str]:
    """Compare each model with ``main``, and return the warnings. Raises InputError if one does not fit."""
    warnings = []
    for source in sources:
        model = _describe(source)
        warnings += compare_models(_describe(main), model, is_chosen=bool(config.config_from))
        if model.tokenizer is None:
            warnings.append(f"{source.url} names no tokenizer, so its vocabulary was not compared")
        if shape_differences := find_differences(_list_shapes(main), _list_shapes(source), missing="absent"):
            name, (expected, got) = next(iter(shape_differences.items()))
            raise InputError(
                "checkpoints of different models cannot be averaged",
                where=source.url,
                expected=f"{name} {expected}, as in {main.url}",
                got=f"{name} {got}",
                fix="merge models that have the same tensors",
            )
    return warnings


def _describe(source: "Checkpoint") -> KnownModel:
    """Return a checkpoint's model sizes and tokenizer, in the form that ``compare_models`` takes."""
    extra = source.state.extra
    tokenizer = Vocabulary(
        where=source.url,
        sha256=extra.get("tokenizer_sha256", ""),
        find_vocabulary_sha256=lambda: extra.get("vocabulary_sha256", ""),
    )
    return KnownModel(
        where=source.url, sizes=source.state.model, tokenizer=tokenizer if tokenizer.sha256 else None
    )


def _list_shapes(source: "Checkpoint") -> dict[str, tuple[int, ...]]:
    return {name: source.shape(name) for name in source.names if name.startswith("model.")}


def _list_differing(carrier: "Checkpoint", source: "Checkpoint") -> Iterator[str]:
    """Yield the names of the carried tensors of ``source`` that are not the same in ``carrier``."""
    import torch

    if source is carrier:
        return
    carrier_names = set(carrier.names)
    for name in source.names:
        if not name.startswith(CARRIED_PREFIX):
            continue
        if name not in carrier_names:
            yield name
            continue
        # Compare the bytes, since torch cannot compare every dtype.
        first, second = (opened.read(name).reshape(-1).view(torch.uint8) for opened in (carrier, source))
        carrier.limit_mapped_memory()
        source.limit_mapped_memory()
        if not torch.equal(first, second):
            yield name


def _check_encoders(differing: Sequence[str], carrier: "Checkpoint") -> None:
    """Raise InputError if the carried tensors that differ between the models include an encoder's."""
    from tokenmill.models.huggingface.variants import find_encoder  # deferred: the families load slowly

    for name in differing:
        if name.startswith(UNUSED_PREFIX) or find_encoder(name.removeprefix(PUBLISHED_PREFIX)):
            raise InputError(
                "the models differ in a vision or audio encoder, but only text decoders can be averaged",
                where=name,
                fix=f"to take the encoders of {carrier.url}: --set jobs.JOB.config.text_only=true",
            )


def _copy_tokenizer(task: Task, main: "Checkpoint") -> None:
    """Copy the input ``tokenizer`` to the output, after checking that it matches the main checkpoint."""
    if not (pieces := task.inputs("tokenizer")):
        return
    tokenizer = load_tokenizer(pieces)
    if model_tokenizer := _describe(main).tokenizer:
        input_tokenizer = Vocabulary(where=pieces[0].url, sha256=tokenizer.sha256)
        check_same([("checkpoint", model_tokenizer), ("tokenizer", input_tokenizer)], job=task.job.name)
    for name, data in files_of(tokenizer).items():
        with task.output(f"tokenizer/{name}") as file:
            file.write(data)


def _select_extra(state: State) -> dict[str, Any]:
    """Return the entries of a checkpoint's metadata that remain true for the merged model."""
    keys = ["config", CONTEXT_KEY, "tokenizer_sha256", LAYER_CODE_KEY, "vocabulary_sha256", TUNING_KEY]
    extra = {key: value for key, value in state.extra.items() if key in keys}
    if TUNING_KEY in extra:
        extra[TUNING_KEY] = {key: value for key, value in extra[TUNING_KEY].items() if key in _PROMPT_KEYS}
    return extra


def _build_source_record(source: "Checkpoint", share: float) -> dict[str, Any]:
    """Return the record of one source of a merge: its share, its step and its training history.

    The history leaves out the prompts, quality reports and sample answers of fine-tuning runs.
    """
    tuning = Tuning.from_extra(source.state.extra)
    stages = tuple(TuningStage(method=stage.method, data=stage.data) for stage in tuning.stages)
    history = replace(tuning.before_stages(), stages=stages, has_all_stages=tuning.has_all_stages)
    return MergePart(share=share, step=source.state.step, history=history).to_record()


def _mean(name: str, sources: Sequence["Checkpoint"], shares: Sequence[float]) -> "Tensor":
    """Return the weighted mean of a tensor in at least float32, using master weights where they exist.

    Checkpoints of late steps often differ by less than bfloat16 can represent.
    """
    import torch

    dtype = torch.promote_types(sources[0].dtype(name), torch.float32)
    total = torch.zeros(sources[0].shape(name), dtype=dtype)
    for source, share in zip(sources, shares, strict=True):
        total.add_(source.read(exact_name(source, name)), alpha=share)
        source.close()
    return total
