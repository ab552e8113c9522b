"""Predicts the model behind a job's input before any job runs, and checks it against the other inputs.

Planning uses this module to report mistakes, such as a tokenizer that does not fit a model, before a run is
submitted. An input's *origin* is either existing files or the job that will produce it. For files, the
model's description is read. For a job, the model is derived from the job's options and, recursively, from its
own inputs. ``predict_model`` does this for the checks and for the memory estimates alike.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill import storage
from tokenmill.config.values import build, plain
from tokenmill.errors import ConfigError, FixScope, TokenmillError
from tokenmill.executors.planning.estimate import EstimateRequest, Findings, InputOrigin
from tokenmill.models.config_checks import check_quantisable
from tokenmill.models.continued import REQUIRED_SIZES, changed_model, continued_model
from tokenmill.models.layers.named import BASES, NamedLayer, find_layer
from tokenmill.models.presets import PRESETS, preset
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.kinds import TransformersModel
from tokenmill.tokens.new_tokens import ADD_TOKENS_FIX
from tokenmill.tokens.origins import Vocabulary, check_same, new_tokens_of, shards_at, tokenizer_at

_TUNING_ROLES = ("sft", "dpo", "reinforcement")

CompleteTraining = Callable[[InputOrigin], InputOrigin | None]
"""Returns a pretraining job with the options that its sizing job will choose, or None if they are unknown."""


@dataclass(frozen=True, kw_only=True)
class KnownModel:
    """The facts about a model that are known without loading its weights."""

    where: str
    """The file or job that the model comes from, for messages."""
    sizes: Mapping[str, Any] = field(default_factory=dict)
    """The known fields of the model's ``TransformerConfig``."""
    tokenizer: Vocabulary | None = None
    """The tokenizer that the model was trained with."""
    seq_len: int = 0
    """The sequence length that the model was trained on, or 0 if it is unknown."""
    has_new_tokens: bool = False
    """Whether the model has added tokens that it has not been trained on yet."""
    has_16_bit_weights: bool = False
    """Whether the model was published with 16-bit weights, which its import keeps on disk."""
    has_mappable_weights: bool = False
    """Whether an import can use the model's matrices where they are, without copying them."""
    num_mtp_layers: int = 0
    """The number of layers for multi-token prediction that the model is known to have, even if carried."""

    @property
    def config(self) -> TransformerConfig | None:
        """The model's complete config, or None if only some of its sizes are known."""
        return TransformerConfig(**self.sizes) if self.sizes.keys() >= REQUIRED_SIZES else None


def model_at(origin: InputOrigin | None) -> KnownModel | None:
    """Return the model that an input has or will have, or None if that cannot be known yet.

    If the input has several checkpoints, the first one is described.
    """
    with contextlib.suppress(TokenmillError):  # the job that reads a damaged model reports it in full
        return predict_model(origin)
    return None


def predict_model(
    origin: InputOrigin | None, *, estimate: CompleteTraining | None = None, implementation: str = "auto"
) -> KnownModel | None:
    """Describe the model in an input's files, or predict it from the role of the job that makes it.

    For example, in ``import ─▶ new_tokens ─▶ sft``, the model of ``sft`` has the sizes in the imported
    ``config.json``, the larger vocabulary of ``new_tokens``, and the tokenizer of ``sft``.

    Args:
        origin: the input.
        estimate: without it, the result has only facts, on which a check may refuse a recipe. With it, the
            gaps are filled, because a memory estimate needs all sizes. An external model is opened, which may
            import torch. A preset keeps its vocabulary if the tokenizer is unknown. A job that does not
            declare where its model comes from keeps the sizes of its ``checkpoint``.
        implementation: the option of the job that imports the model.

    Raises:
        InputError: a file of the model is missing.
        FormatError: the model is damaged. With ``estimate``, also if it is of an unknown family.
    """
    if origin is None:
        return None
    files = tuple(origin.files().items())
    stored = _read_files(files, origin.files, implementation) if files else None
    if stored and estimate:
        return replace(stored, sizes=_read_all_sizes(dict(files), implementation) or stored.sizes)
    return stored or _predict_output(origin, estimate)


def _predict_output(origin: InputOrigin, estimate: CompleteTraining | None) -> KnownModel | None:
    """Predict the model that a job will write, from its role, its options and its own inputs."""
    # An import, or a job with an adapter, has the architecture of its source.
    has_adapter = "adapter" in origin.inputs
    source = find_model_source(origin) if estimate else origin.inputs.get(origin.model_from)
    if source and (has_adapter or origin.role.name == "import"):
        implementation = origin.option("implementation", "auto")
        model = predict_model(source, estimate=estimate, implementation=implementation)
        if model and has_adapter:  # the adapter may bring its own tokenizer, and merged matrices are float32
            model = KnownModel(
                where=model.where,
                sizes=model.sizes,
                seq_len=model.seq_len,
                num_mtp_layers=model.num_mtp_layers,
            )
        return model
    if origin.role.name == "pretraining":
        training = estimate(origin) if estimate else origin
        if training is None:
            return None
        trained = _predict_trained(training, estimate)
        return replace(trained, num_mtp_layers=trained.sizes.get("num_mtp_layers") or trained.num_mtp_layers)

    # Any other job passes its source's model on, with the changes that its role makes.
    model = predict_model(source, estimate=estimate)
    return None if model is None else _predict_derived(origin, model)


def find_model_source(origin: InputOrigin) -> InputOrigin | None:
    """Return the input from which a job is assumed to take the model that it outputs.

    For a job that declares none, it is ``checkpoint``. That is enough for an estimate, since the job that
    reads the model chooses its options again when it starts.
    """
    return origin.inputs.get(origin.model_from or "checkpoint")


def _predict_derived(origin: InputOrigin, model: KnownModel) -> KnownModel:
    """Predict the model that a job makes from ``model``, by fine-tuning, averaging or adding tokens.

    For a job with any other role, ``model`` is returned unchanged.
    """
    role = origin.role.name
    if role in _TUNING_ROLES:
        # A fine-tuned checkpoint records the tokenizer of its job, even if the base model recorded none.
        tokenizer = tokenizer_at(origin.inputs.get("tokenizer")) or model.tokenizer
        # MTP layers remain part of the model only if the job trains them. Otherwise they are carried.
        sizes = {key: value for key, value in model.sizes.items() if key != "num_mtp_layers"}
        if depth := origin.option("mtp_depth", 0):
            sizes["num_mtp_layers"] = depth
            model = replace(model, num_mtp_layers=depth)
        return replace(model, sizes=sizes, tokenizer=tokenizer, has_new_tokens=False)
    if role == "average":
        # Without ``config_from``, an average takes its context length from whichever model was trained
        # longest, which is not known yet.
        is_seq_len_known = origin.option("config_from", "") or len(origin.inputs) == 1
        seq_len = model.seq_len if is_seq_len_known else 0
        return KnownModel(
            where=model.where,
            sizes=model.sizes,
            tokenizer=model.tokenizer,
            seq_len=seq_len,
            num_mtp_layers=model.num_mtp_layers,
        )
    if role == "new_tokens":
        sizes = dict(model.sizes)
        if "vocab_size" in sizes:
            sizes["vocab_size"] = _grown_vocab_size(origin, sizes["vocab_size"])
        return replace(model, sizes=sizes, tokenizer=tokenizer_at(origin), has_new_tokens=True)
    return model


def _grown_vocab_size(origin: InputOrigin, vocab_size: int) -> int:
    """Return a model's ``vocab_size`` after a job that adds tokens.

    If the tokenizer is unknown, the result is an upper bound.
    """
    tokenizer = tokenizer_at(origin)
    if tokenizer is None:
        return vocab_size + len(new_tokens_of(origin).is_special)
    return max(vocab_size, tokenizer.size)


@functools.lru_cache(maxsize=8)
def _read_files(
    files: tuple[tuple[str, str], ...], listing: Callable[[], object], implementation: str
) -> KnownModel | None:
    """Describe the model in a set of files, or return None if there is none.

    The result is cached, because many jobs may share a model whose tokenizer takes seconds to load.
    ``listing`` is only a cache key. It is a new object in each plan, so a later plan reads the files again.
    """
    # Deferred, because importing the tables of all model families would slow down plans that read no model.
    from tokenmill.models.stored import (
        find_model,
        has_16_bit_weights,
        has_mappable_weights,
        load_own_tokenizer,
        read_model,
    )

    stored = find_model(dict(files))
    if stored is None:
        return None
    summary = read_model(stored, implementation)
    # Start with the tokenizer's digest that the model records. Its own tokenizer, if it has one, replaces
    # that.
    tokenizer = None
    if summary.tokenizer_sha256:
        tokenizer = Vocabulary(
            where=stored.url,
            sha256=summary.tokenizer_sha256,
            find_vocabulary_sha256=lambda: summary.vocabulary_sha256,
        )
    with contextlib.suppress(TokenmillError):  # the sizes are useful even if the tokenizer cannot be loaded
        if own_tokenizer := load_own_tokenizer(stored):
            tokenizer = Vocabulary(
                where=stored.url,
                size=own_tokenizer.vocab_size,
                sha256=own_tokenizer.sha256,
                find_vocabulary_sha256=lambda: own_tokenizer.vocabulary_sha256,
            )
            if stored.kind == "gguf":  # ``tokenizer_at`` cannot read the tokenizer of a GGUF file
                tokenizer = replace(tokenizer, load=lambda: own_tokenizer)
    return KnownModel(
        where=stored.url,
        sizes=summary.sizes,
        tokenizer=tokenizer,
        seq_len=summary.seq_len,
        has_new_tokens=summary.has_new_tokens,
        has_16_bit_weights=has_16_bit_weights(stored),
        has_mappable_weights=has_mappable_weights(stored),
        num_mtp_layers=summary.num_mtp_layers,
    )


def _read_all_sizes(files: Mapping[str, str], implementation: str) -> dict[str, Any]:
    """Return the whole config of an external model, as its import will find it.

    The result is empty for a checkpoint, whose description is complete, and for a remote GGUF file, which
    would be downloaded whole.
    """
    # Deferred for the same reason as in ``_read_files``.
    from tokenmill.models.huggingface.variants import has_text_part
    from tokenmill.models.stored import find_model, read_any_config, read_hf_config

    stored = find_model(files)
    if stored is None or stored.kind == "checkpoint":
        return {}
    if stored.kind == "huggingface":
        content = read_hf_config(stored.url)
        if stored.is_external and not has_text_part(content):
            return dict(plain(read_any_config(content, stored.url, implementation)[0]))
        # Here the names of the weights can decide whether the embeddings are tied.
        from tokenmill.models.huggingface.convert import HfModel  # it imports torch

        return dict(plain(HfModel(stored.folder_url, implementation).config))
    from tokenmill.models.gguf.reader import GgufModel  # it imports torch

    return dict(plain(GgufModel(stored.url).config)) if storage.is_local(stored.url) else {}


def token_inputs(options: Mapping[str, Any]) -> list[str]:
    """Return the names of the inputs that a pretraining job may train on.

    They are the sources in its ``mixture``, or else ``tokens``.
    """
    mixture = options.get("mixture")
    sources = mixture if isinstance(mixture, Mapping) else ["tokens"]
    # For a source such as "web/english", the input may have the whole name, or the part before the slash.
    return list(dict.fromkeys(name for source in sources for name in (source.partition("/")[0], source)))


def _predict_trained(origin: InputOrigin, estimate: CompleteTraining | None) -> KnownModel:
    """Predict the model that a pretraining job will write, from the standard options that it has."""
    where = f"job {origin.job}"
    sources = [origin.inputs.get(name) for name in token_inputs(origin.options)]
    tokenizer = next((vocabulary for source in sources for vocabulary in shards_at(source, max_read=1)), None)
    if "size" in origin.inputs:  # the job behind that input chooses the model and its context length
        return KnownModel(where=where, tokenizer=tokenizer)
    seq_len = origin.option("seq_len", 0)
    # Only the built-in trainer's config has ``start``. A custom trainer may use a checkpoint in another way.
    starts_from_checkpoint = "checkpoint" in origin.inputs and "start" in origin.options
    if starts_from_checkpoint:
        start = origin.inputs["checkpoint"]
        base = predict_model(start, estimate=estimate) if estimate else model_at(start)
        base = base or KnownModel(where="")
        sizes = plain(continued_model(base.config, base.seq_len, origin.options)) if base.config else {}
        context_len = max(seq_len, base.seq_len) if base.seq_len else 0
        return KnownModel(
            where=where,
            sizes=sizes,
            tokenizer=tokenizer,
            seq_len=context_len,
            num_mtp_layers=base.num_mtp_layers,
        )

    sizes = _predict_sizes(origin, tokenizer)
    if estimate and sizes and "vocab_size" not in sizes:
        sizes["vocab_size"] = PRESETS[origin.option("preset", "")].vocab_size
    model = KnownModel(where=where, sizes=sizes, tokenizer=tokenizer, seq_len=seq_len)
    if not origin.options.get("model_changes") and origin.options.get("mtp_depth") is None:
        return model
    # The changes can be applied only to a complete config. Without one, no size is certain.
    changed_sizes = plain(changed_model(model.config, origin.options)) if model.config else {}
    return replace(model, sizes=changed_sizes)


def _predict_sizes(origin: InputOrigin, tokenizer: Vocabulary | None) -> dict[str, Any]:
    """Return the model sizes that a pretraining job's ``model`` or ``preset`` option determines."""
    sizes: dict[str, Any] = {}
    if model := origin.options.get("model"):
        with contextlib.suppress(ConfigError):  # a custom trainer may describe its model in another way
            return dict(plain(build(TransformerConfig, model, origin.job)))
    elif (name := origin.option("preset", "")) in PRESETS:
        # The preset needs some vocabulary size, so pass 1 and remove it again.
        sizes = plain(preset(name, 1))
        del sizes["vocab_size"]
        if tokenizer is not None and tokenizer.size and not tokenizer.may_shrink:
            sizes["vocab_size"] = tokenizer.size
    if vocab_size := origin.option("vocab_size", 0):
        sizes["vocab_size"] = vocab_size
    return sizes


def config_at(origin: InputOrigin | None, *, is_tuned: bool = False) -> TransformerConfig | None:
    """Return the complete config of the model that an input has or will have, or None if unknown.

    With ``is_tuned``, it is the config after fine-tuning, in which the experts drop no tokens.
    """
    model = model_at(origin)
    if model is None or "num_heads" not in model.sizes:  # only a few sizes of a GGUF file are read
        return None
    # The size of a tokenizer that is yet to be trained is unknown. No format depends on it, so use a dummy
    # value.
    config = TransformerConfig(**{"vocab_size": 1, **model.sizes})
    # The model also counts as fine-tuned if any job in its history was a fine-tuning job.
    while origin is not None and not is_tuned:
        is_tuned = origin.role.name in _TUNING_ROLES
        origin = origin.inputs.get(origin.model_from)
    if is_tuned and config.experts is not None:
        return replace(config, experts=replace(config.experts, capacity_factor=None))
    return config


@contextlib.contextmanager
def naming_job(job: str) -> Iterator[None]:
    """Add a job's name to the errors raised in the block, for checks that both plan and job run."""
    try:
        yield
    except TokenmillError as error:
        where = f"job {job}: {error.where}"
        fix = FixScope(job=job).render(error.fix)
        raise type(error)(error.what, where=where, expected=error.expected, got=error.got, fix=fix) from error


def positions_warning(model: KnownModel, seq_len: int) -> tuple[str, ...]:
    """Return a warning if ``seq_len`` exceeds the length that a model was trained on, or else ()."""
    if not 0 < model.seq_len < seq_len:
        return ()
    return (f"seq_len is {seq_len}, but the model was trained on {model.seq_len} positions ({model.where})",)


def check_ids(model: KnownModel, tokenizer: Vocabulary, *, where: str) -> None:
    """Raise ``ConfigError`` if a tokenizer has more ids than a model's vocabulary.

    Fewer ids are allowed, because models pad their vocabularies.
    """
    num_ids = model.sizes.get("vocab_size", 0)
    if 0 < num_ids < tokenizer.size and not tokenizer.may_shrink:
        raise ConfigError(
            "the tokenizer has token ids beyond the model's vocabulary",
            where=where,
            expected=f"at most vocab_size {num_ids} ({model.where})",
            got=str(tokenizer),
            fix=f"use the tokenizer that the model was trained with; {ADD_TOKENS_FIX}",
        )


def check_import(config: Any, request: EstimateRequest) -> Findings:
    """Reject the import of a model whose family or quantization is not supported.

    The findings warn if the model will be run by transformers.
    """
    # Deferred for the same reason as in ``_read_files``.
    from tokenmill.models.stored import check_supported, find_model, read_model

    origin = request.origins.get("model")
    stored = find_model(origin.files()) if origin else None
    if not stored:
        return Findings()
    implementation = getattr(config, "implementation", "auto")
    check_supported(stored, implementation)
    transformers_options = (
        read_model(stored, implementation).sizes.get("transformers") if stored.is_external else None
    )
    if transformers_options:
        return Findings(warnings=(TransformersModel(**transformers_options).describe(),))
    return Findings()


def check_model_inputs(config: Any, request: EstimateRequest) -> Findings:
    """Check that a job's ``checkpoint``, ``tokenizer``, ``tokens`` and ``heldout`` inputs fit together.

    The context length is the config's ``seq_len``, or that of its ``engine``.

    Raises:
        ConfigError: the inputs belong to different tokenizers, or the tokenizer has ids that the model
            lacks, or the model has no position embeddings for the engine's context, or it cannot be
            quantized as the engine's ``weights`` asks.
        FormatError: a tokenizer or a token shard is damaged.
    """
    origins = request.origins
    if getattr(config, "endpoint", None) is not None:  # the model runs on a server
        return Findings()
    model = model_at(origins.get("checkpoint")) or KnownModel(where="")

    # All inputs must use the same tokenizer, and the model must have its ids.
    candidates = [("checkpoint", model.tokenizer), ("tokenizer", tokenizer_at(origins.get("tokenizer")))]
    candidates += [
        (name, vocabulary) for name in ("tokens", "heldout") for vocabulary in shards_at(origins.get(name))
    ]
    vocabularies = [(name, vocabulary) for name, vocabulary in candidates if vocabulary is not None]
    check_same(vocabularies, job=request.job)
    for name, vocabulary in vocabularies:
        check_ids(model, vocabulary, where=f"job {request.job}, input {name}")

    # Report a custom layer class that is missing or not allowed now, and not in the job.
    for name in BASES:
        if model.sizes.get(name):
            find_layer(name, NamedLayer.checked(model.sizes[name], model.where))

    # The model must support the engine's parallelism and quantization.
    engine = getattr(config, "engine", None)
    is_whole = model.sizes.get("module") or model.sizes.get("transformers")
    if is_whole and model.config and model.config.whole:
        with naming_job(request.job):
            model.config.whole.check_layout(tp=getattr(engine, "tp", 1), pp=getattr(engine, "pp", 1))
    weights = getattr(engine, "weights", "")
    model_config = config_at(origins.get("checkpoint")) if weights else None
    if model_config:
        with naming_job(request.job):
            check_quantisable(model_config, weights)

    # The context length is the job's own, or else that of its engine.
    seq_len = _seq_len_of(config)
    if not seq_len:
        seq_len = _seq_len_of(engine)
        _check_learned_positions(model, seq_len, f"jobs.{request.job}.config.engine.seq_len")
    return Findings(warnings=positions_warning(model, seq_len))


def _seq_len_of(config: object) -> int:
    seq_len = getattr(config, "seq_len", 0)
    return seq_len if isinstance(seq_len, int) else 0


def _check_learned_positions(model: KnownModel, seq_len: int, option: str) -> None:
    """Reject a context length beyond the model's learned positions, as the engine would at its start."""
    num_positions = model.sizes.get("learned_positions", 0)
    if 0 < num_positions < seq_len:
        raise ConfigError(
            "the model has no position embeddings for sequences of this length",
            where=option,
            expected=f"at most {num_positions} tokens ({model.where})",
            got=str(seq_len),
            fix=f"--set {option}={num_positions}",
        )
