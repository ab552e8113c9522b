"""Check a pretraining job before it is submitted: its token shards, its starting model and its layout.

``tokenmill plan`` and ``run`` call these checks through the job's ``checker``, often before the inputs exist.
The checks reject what the job itself would reject, and warn about options that it would accept but that are
seldom meant. In this module, ``tokenizers`` pairs the names of inputs with their tokenizers, as far as these
are known. ``start`` is the model of the input ``checkpoint``, and ``prefix`` is the config's key in suggested
``--set`` fixes.
"""

import dataclasses
from collections.abc import Sequence

from tokenmill.config.values import unknown
from tokenmill.errors import ConfigError, FormatError
from tokenmill.executors.planning.estimate import EstimateRequest, Findings, InputOrigin
from tokenmill.models.continued import (
    changed_model,
    check_mtp_depth,
    check_tensors,
    describe_changes,
    refuse_other_tokenizer,
    refuse_state_of_weights,
)
from tokenmill.models.huggingface.families import family_of
from tokenmill.models.huggingface.family_table import FAMILIES
from tokenmill.models.huggingface.router_losses import describe_unbalanced
from tokenmill.models.layers.idle_options import describe_idle_options
from tokenmill.models.layers.named import BASES
from tokenmill.models.origins import KnownModel, model_at, naming_job, positions_warning, token_inputs
from tokenmill.models.presets import PRESETS, preset
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, read_index, state_of
from tokenmill.run_folder.jobs.ports import is_built_in
from tokenmill.tokens.origins import Vocabulary, check_same, shards_at, tokenizer_at
from tokenmill.tokens.special import END_TOKEN
from tokenmill.training.custom.trial import measure_losses
from tokenmill.training.mtp_options import check_mtp_weight
from tokenmill.training.optimization.optimizer_config import VECTORS_DO_NOT_DECAY
from tokenmill.training.optimization.table import check_optimizer
from tokenmill.training.planning.duration import describe_unused_budget
from tokenmill.training.planning.refusal import describe_padding, layout_refusal
from tokenmill.training.planning.sizing import INPUT as SIZE
from tokenmill.training.planning.sizing import is_open
from tokenmill.training.planning.spec import resolve_spec
from tokenmill.training.samples.positions import describe_new_order, describe_unused_blocks
from tokenmill.training.samples.skipping import SkippedData
from tokenmill.training.trainer_config import SIZE_INPUT, TrainerConfig


def as_trainer_config(options: object) -> TrainerConfig | None:
    """Convert options to a plain ``TrainerConfig``, dropping a subclass's fields.

    Returns None if they are not a ``TrainerConfig``.
    """
    if not isinstance(options, TrainerConfig):
        return None
    names = [field.name for field in dataclasses.fields(TrainerConfig)]
    return TrainerConfig(**{name: getattr(options, name) for name in names})


def check_pretraining(options: object, request: EstimateRequest, *, key: str = "config") -> Findings:
    """Check a custom job with the role ``pretraining``, whose options are at ``key`` in the job.

    A ``TrainerConfig`` gets all checks. Of any other class, only the fields ``mixture``, ``vocab_size`` and
    ``seq_len`` are read, if it has them.

    Raises:
        ConfigError: the inputs use different tokenizers, or do not fit the model.
        FormatError: an input is not a token shard.
    """
    if trainer := as_trainer_config(options):
        return check_training(trainer, request, key=key)
    data_inputs = dict.fromkeys([*token_inputs({"mixture": getattr(options, "mixture", None)}), "heldout"])
    tokenizers = [
        (name, vocabulary) for name in data_inputs for vocabulary in shards_at(request.origins.get(name))
    ]
    if input_tokenizer := tokenizer_at(request.origins.get("tokenizer")):
        tokenizers.append(("tokenizer", input_tokenizer))
    check_same(tokenizers, job=request.job)
    vocab_size = getattr(options, "vocab_size", 0)
    if tokenizers and isinstance(vocab_size, int):
        _, tokenizer = tokenizers[0]
        _check_custom_vocabulary(vocab_size, tokenizer, f"jobs.{request.job}.{key}.vocab_size")
    start = model_at(request.origins.get("checkpoint"))
    seq_len = getattr(options, "seq_len", 0)
    warnings = positions_warning(start, seq_len) if start and isinstance(seq_len, int) else ()
    return Findings(warnings=warnings)


def _check_custom_vocabulary(vocab_size: int, tokenizer: Vocabulary, option: str) -> None:
    """Refuse only a vocabulary that is too small, since a custom trainer may pad its own."""
    if 0 < vocab_size < tokenizer.size and not tokenizer.may_shrink:
        raise ConfigError(
            "the tokenizer has more token ids than the model's vocabulary",
            where=option,
            expected=f"at most vocab_size {vocab_size}",
            got=str(tokenizer),
            fix=f"--set {option}={tokenizer.size}",
        )


def check_training(
    config: TrainerConfig,
    request: EstimateRequest,
    *,
    key: str = "config",
    tokenizer_input: str = "",
    end_token: str = END_TOKEN,
) -> Findings:
    """Check a pretraining config against its job's inputs and number of ranks.

    Args:
        config: the training options.
        request: describes the job and its inputs.
        key: path of ``config`` in the job, for the suggested fixes.
        tokenizer_input: for a job that reads documents instead of token shards, the tokenizer's input.
        end_token: the token of that tokenizer that ends a document.

    Raises:
        ConfigError: the model's vocabulary, tokenizer or sizes do not fit the inputs.
        FormatError: an input is not a token shard.
    """
    origins = request.origins
    if SIZE_INPUT not in origins:  # otherwise the job checks this, once its number of steps is chosen
        SkippedData.parse(vars(config)).check_steps(config.num_steps)
    prefix = f"jobs.{request.job}.{key}"
    family = _read_family(config, prefix)

    # 1. All data inputs must use the same tokenizer.
    data_inputs = dict.fromkeys((*config.mixture, config.heldout_input))
    # A job that reads documents gets indices, not shards. Their tokenizer is known only from their job.
    inspectable = [
        name for name in data_inputs if name in origins and (origins[name].job or not tokenizer_input)
    ]
    tokenizers = [(name, vocabulary) for name in inspectable for vocabulary in shards_at(origins[name])]
    tokenizers += _find_own_tokenizer(request, tokenizer_input or "tokenizer", list(data_inputs), end_token)
    check_same(tokenizers, job=request.job)
    tokenizer = tokenizers[0][1] if tokenizers else None

    # 2. Checks that do not need the final model.
    has_checkpoint = "checkpoint" in origins
    start = model_at(origins.get("checkpoint"))
    if config.start == "state" and has_checkpoint:
        _check_state(origins["checkpoint"], prefix)
    if start:
        _check_tokenizer(config, tokenizers, start, request.job, prefix)
    warnings = _check_chunks(config, tokenizers, prefix)
    warnings += _check_classes(config, 0 if tokenizer is None else tokenizer.size, request.job)
    warnings += _describe_order(config, origins.get("checkpoint"), prefix)
    warnings += _describe_idle_vocabulary(config, prefix, has_checkpoint=has_checkpoint)
    warnings += describe_unused_budget(request, config.device)
    if tokenizer is not None:
        _check_vocabulary(config, tokenizer, start, prefix)

    # 3. With the input `size`, another job will choose the model, so only its custom layers can be checked.
    if SIZE in origins and SIZE not in data_inputs:
        warnings += _describe_chosen_rate(config, prefix) + _describe_unbudgeted_mtp(config)
        layers = {name: values for name, values in (config.model_changes or {}).items() if name in BASES}
        model = config.model or changed_model(PRESETS[TrainerConfig.preset], {"model_changes": layers})
        if not has_checkpoint:  # otherwise the checkpoint may have MTP layers
            depth = (config.model_changes or {}).get("num_mtp_layers") or model.num_mtp_layers
            check_mtp_weight(config.mtp_weight, depth if config.mtp_depth is None else config.mtp_depth)
        return Findings(warnings=warnings + _check_custom_layers(config, model))

    # 4. Compare the model with that of the checkpoint, as far as the latter is known.
    spec = resolve_spec(config, request, tokenizer=tokenizer)
    has_default_model = config.model is None and config.preset == TrainerConfig.preset
    if start is not None and start.config is not None:
        warnings += _check_changes(config, spec.model, start, prefix)
    elif has_checkpoint and has_default_model:
        return Findings(warnings=warnings)  # only the job will know the model
    elif start is not None:
        _check_sizes(spec.model, start, prefix, has_vocabulary=not spec.notes)

    # 5. Check the model itself, and the layout.
    is_model_known = start is None or start.config is not None
    if is_model_known:
        config.check_mtp(spec.model)
        warnings += _check_custom_layers(config, spec.model)
        warnings += describe_unbalanced(spec.model, prefix) + _describe_other_family(spec.model, family)
        has_new_tokens = start is not None and start.has_new_tokens
        warnings += _check_rules(config, spec.model, prefix, has_new_tokens=has_new_tokens)
    if start is not None and not _extends_positions(spec.model, start):
        warnings += _describe_long_sequences(start, config.seq_len, prefix)
    warnings += describe_padding(spec, request.num_tasks, prefix)
    return Findings(warnings=warnings, refusal=layout_refusal(spec, request.num_tasks, key=key))


def _describe_order(config: TrainerConfig, parent: InputOrigin | None, prefix: str) -> tuple[str, ...]:
    """Return a warning about the order of the samples, if one is due.

    Either ``shuffle_len`` has no effect, or the run would reread text of the job that it continues.
    """
    warning = describe_unused_blocks(vars(config), prefix)
    uses_shuffle_len = config.shuffle_len or (parent and parent.options.get("shuffle_len"))
    if uses_shuffle_len and not warning and parent and parent.role.name == "pretraining":
        parent_config = parent.build_options()
        if isinstance(parent_config, TrainerConfig):
            warning = describe_new_order(vars(parent_config), vars(config))
    return (warning,) if warning else ()


def _check_chunks(
    config: TrainerConfig, tokenizers: Sequence[tuple[str, Vocabulary]], prefix: str
) -> tuple[str, ...]:
    """Refuse the default packing for .ds files of shuffled chunks, which it would cut across.

    Returns a warning if the user has chosen the packing, or if the lengths of the files may be chance.
    """
    chunk_size = config.seq_len + 1
    # One in ``chunk_size`` files has a divisible length by chance. Held-out data is often a single file, so
    # it is ignored.
    trained = [(name, shards) for name, shards in tokenizers if name in config.mixture]
    chunked = {
        name: shards
        for name, shards in trained
        if shards.max_chunk_tokens and shards.max_chunk_tokens % chunk_size == 0
    }
    if not chunked or config.packing == "chunks":
        return ()
    names = ", ".join(chunked)
    if config.packing == "cut" and any(shards.has_cut_document for shards in chunked.values()):
        raise ConfigError(
            f"the .ds files of {names} hold shuffled chunks of {chunk_size} tokens, so most sequences would "
            "join two unrelated chunks",
            where=f"{prefix}.packing",
            fix=f"train on one chunk per sequence, as nanotron does: --set {prefix}.packing=chunks",
        )
    return (
        f"the .ds files of {names} seem to hold shuffled chunks of {chunk_size} tokens, which "
        f"packing: {config.packing} does not keep intact; to train on one chunk per sequence, as nanotron "
        f"does: --set {prefix}.packing=chunks",
    )


def _describe_chosen_rate(config: TrainerConfig, prefix: str) -> tuple[str, ...]:
    """Return a warning if the input ``size`` picks the learning rate of a custom optimizer or module."""
    if not is_open(config, "schedule.peak_learning_rate"):
        return ()
    if "." in config.optimizer.kind:
        return (
            f"the input `size` chooses a learning rate for AdamW or Muon, which may not suit "
            f"{config.optimizer.kind}; choose one with --set {prefix}.schedule.peak_learning_rate=RATE",
        )
    if (config.model_changes or {}).get("module"):
        return (
            "the input `size` chooses steps and learning rates for tokenmill's built-in model, which may "
            "not suit a custom module, since it shares only the sizes; to compare learning rates: "
            f"--sweep {prefix}.schedule.peak_learning_rate=0.003,0.01,0.03",
        )
    return ()


def _describe_unbudgeted_mtp(config: TrainerConfig) -> tuple[str, ...]:
    """Return a warning if MTP layers are added to a model that the input ``size`` chooses."""
    if not config.mtp_depth:
        return ()
    return (
        "the input `size` chooses the model and the steps for a run without multi-token prediction, so "
        "training will need more time and memory than its budget",
    )


def _describe_long_sequences(start: KnownModel, seq_len: int, prefix: str) -> tuple[str, ...]:
    """Return a warning if the sequences are longer than the checkpoint's context."""
    if start.sizes.get("transformers"):  # training cannot change the options of such a model
        return positions_warning(start, seq_len)
    fix = f"; to extend its context as the recipe long-context does: --set {prefix}.model.rope_theta=auto"
    return tuple(text + fix for text in positions_warning(start, seq_len))


def _read_family(config: TrainerConfig, prefix: str) -> str:
    """Return the ``model_type`` that a config asks for, or "". Raises ConfigError if it is unknown."""
    changes = config.model_changes or {}
    if "model_type" in changes:
        name = str(changes["model_type"] or "")
        key = "model_changes"
    else:
        name = config.model.model_type if config.model and not config.model.is_whole else ""
        key = "model"
    if name and name not in FAMILIES:
        raise unknown("family", name, FAMILIES, f"{prefix}.{key}.model_type")
    return name


def _describe_other_family(model: TransformerConfig, requested: str) -> tuple[str, ...]:
    """Return a warning if an export would not have the ``model_type`` that the config asks for."""
    if not requested:
        return ()
    if model.is_whole:
        return (f"model_type {requested} has no effect on a custom module or a transformers model",)
    try:
        exported = family_of(model)
    except FormatError:
        return (
            f"model_type {requested} has no effect: no model family has this model's options, so the model "
            "cannot be exported",
        )
    if exported == requested:
        return ()
    return (f"model_type {requested} cannot express this model's options, so an export will be a {exported}",)


def _check_custom_layers(config: TrainerConfig, model: TransformerConfig) -> tuple[str, ...]:
    """Refuse custom layers that fail on the CPU or cannot mask documents, and return warnings."""
    changes = config.model_changes or {}
    if not model.named_layers and not model.is_whole:
        return describe_idle_options(model, changes, is_written=config.model is not None)
    from tokenmill.models.layers.trial import try_layers  # deferred: they import torch
    from tokenmill.models.whole.trial import try_whole_model

    if config.mask_documents and model.recurrent is not None:
        model.recurrent.require("masks_documents")
    if model.is_whole:
        warnings = try_whole_model(model, config.seq_len)
    else:
        warnings = try_layers(model, config.seq_len)
        warnings += describe_idle_options(model, changes, is_written=config.model is not None)
    return warnings


def _check_classes(config: TrainerConfig, vocab_size: int, job: str) -> tuple[str, ...]:
    """Try out a custom optimizer and custom losses, even if the final model is not known yet."""
    with naming_job(job):
        if config.losses and (config.model or vocab_size):
            model = config.model or preset(config.preset, vocab_size)
            measure_losses(config.losses, model, cp=config.parallel.cp)
        return check_optimizer(config.optimizer)


def _check_rules(
    config: TrainerConfig, model: TransformerConfig, prefix: str, *, has_new_tokens: bool
) -> tuple[str, ...]:
    """Refuse the optimizer rules that the job would refuse, and return its warnings."""
    if config.optimizer.rules == VECTORS_DO_NOT_DECAY:
        return ()
    from tokenmill.training.optimization.rules import RuleMatcher  # deferred: few jobs have custom rules

    matcher = RuleMatcher(config.optimizer.rules, model, takes_published=True)
    warnings = matcher.review(has_new_tokens=has_new_tokens, prefix=prefix)
    matcher.check({}, is_strict=True)
    return tuple(warnings)


def _find_own_tokenizer(
    request: EstimateRequest, name: str, data_inputs: Sequence[str], end_token: str
) -> list[tuple[str, Vocabulary]]:
    """Return a list with the name and the tokenizer of the input ``name``.

    The list is empty if that input holds data, or if its tokenizer is not known.
    """
    tokenizer = None if name in data_inputs else tokenizer_at(request.origins.get(name), end_token)
    return [(name, tokenizer)] if tokenizer else []


def _check_state(origin: InputOrigin, prefix: str) -> None:
    """Reject ``start: state`` for a checkpoint that has, or will have, no training state."""
    if url := next((url for name, url in origin.files().items() if name.endswith(INDEX_NAME)), ""):
        if "counters" not in state_of(read_index(url)).extra:
            raise refuse_state_of_weights(url, prefix)
    elif is_built_in(origin.entry) and origin.role.name != "pretraining":
        raise refuse_state_of_weights(f"job {origin.job}", prefix)


def _check_changes(
    config: TrainerConfig, model: TransformerConfig, start: KnownModel, prefix: str
) -> tuple[str, ...]:
    """Reject model changes that the checkpoint's tensors do not fit, and warn about any other changes."""
    assert start.config is not None
    check_mtp_depth(start.num_mtp_layers, model.num_mtp_layers, where=start.where)
    check_tensors(start.config, model, drop_layers=config.drop_layers, where=start.where, prefix=prefix)
    changes = describe_changes(start.config, model)
    if changes and config.start == "state":
        raise ConfigError(
            "start: state needs the same model as the checkpoint's",
            where=start.where,
            got=changes,
            fix=f"--set {prefix}.start=weights",
        )
    return (changes,) if changes else ()


def _check_tokenizer(
    config: TrainerConfig,
    tokenizers: Sequence[tuple[str, Vocabulary]],
    start: KnownModel,
    job: str,
    prefix: str,
) -> None:
    """Raise ConfigError if the shards have another tokenizer than the model that training starts from."""
    if not tokenizers or start.tokenizer is None:
        return
    name, data_tokenizer = tokenizers[0]
    if not start.tokenizer.differs(data_tokenizer):
        return
    model_vocab_size = start.sizes.get("vocab_size", data_tokenizer.size)
    is_other_size = not data_tokenizer.may_shrink and model_vocab_size != data_tokenizer.size
    if config.start == "state" or is_other_size:
        check_same([("checkpoint", start.tokenizer), (name, data_tokenizer)], job=job)  # raises the error
    if not config.allow_other_tokenizer:
        raise refuse_other_tokenizer(
            f"job {job}, input {name}", str(start.tokenizer), str(data_tokenizer), prefix
        )


def _describe_idle_vocabulary(config: TrainerConfig, prefix: str, *, has_checkpoint: bool) -> tuple[str, ...]:
    """Return a warning if ``pad_vocab`` or ``vocab_size`` is set but has no effect."""
    if config.pad_vocab and not (config.model or config.vocab_size or has_checkpoint):
        return (f"pad_vocab has no effect without a size to pad to: --set {prefix}.vocab_size=SIZE",)
    if config.model and config.vocab_size not in (0, config.model.vocab_size):
        return (
            f"vocab_size has no effect, since `model` is set and has {config.model.vocab_size:,} ids: "
            f"--set {prefix}.model.vocab_size={config.vocab_size}, or --set {prefix}.vocab_size=0",
        )
    return ()


def _check_vocabulary(
    config: TrainerConfig, tokenizer: Vocabulary, start: KnownModel | None, prefix: str
) -> None:
    """Raise ConfigError if the model's vocabulary size does not fit the tokenizer of the shards."""
    model_size = config.model.vocab_size if config.model else config.vocab_size
    # A model may have more rows than its own tokenizer has ids, and a run that continues it keeps them.
    is_padded = start is not None and start.tokenizer is not None and not start.tokenizer.differs(tokenizer)
    if model_size in (0, tokenizer.size):
        return
    may_differ = (is_padded or config.pad_vocab) if model_size > tokenizer.size else tokenizer.may_shrink
    if may_differ:
        return

    option = f"{prefix}.model.vocab_size" if config.model else f"{prefix}.vocab_size"
    fitting_value = tokenizer.size if config.model else 0
    other_fix = f"make shards of {model_size} ids: tokenmill run tokens --tokenizer TOKENIZER"
    if tokenizer.trainer:
        other_fix = (
            f"train a tokenizer of that size: --set jobs.{tokenizer.trainer}.config.vocab_size={model_size}"
        )
    if model_size > tokenizer.size:
        other_fix += f"; or pad the vocabulary: --set {prefix}.pad_vocab=true"
    raise ConfigError(
        "the token shards were made with another tokenizer than the model's",
        where=option,
        expected=f"vocab_size {model_size}",
        got=str(tokenizer),
        fix=f"--set {option}={fitting_value} fits the model to the shards; or {other_fix}",
    )


def _check_sizes(model: TransformerConfig, start: KnownModel, prefix: str, *, has_vocabulary: bool) -> None:
    """Compare a few sizes of the model with those of a checkpoint whose full config is not known."""
    names = ["hidden_size", "num_layers"]
    if has_vocabulary:
        names.append("vocab_size")
    for name in names:
        configured = getattr(model, name)
        stored = start.sizes.get(name, configured)
        # Fewer layers are allowed, since the checkpoint's first layers can be loaded alone.
        if configured > stored or (configured < stored and name != "num_layers"):
            raise ConfigError(
                "the checkpoint's model has different sizes than the config specifies",
                where=f"{prefix}, {start.where}",
                expected=f"{name} {configured}, as in the config",
                got=f"{name} {stored}",
                fix=f"remove model, preset and vocab_size from {prefix} to use the checkpoint's model",
            )


def _extends_positions(model: TransformerConfig, start: KnownModel) -> bool:
    """Return whether the model adapts RoPE to longer sequences, or is recurrent and need not."""
    start_sizes = start.sizes
    is_scaled = model.rope_factor > start_sizes.get("rope_factor", 1.0)
    return (
        model.recurrent is not None
        or is_scaled
        or model.rope_theta > start_sizes.get("rope_theta", model.rope_theta)
    )
