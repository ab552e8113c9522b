"""The model behind an input before any job runs, and the check that it fits a job's other inputs."""

import contextlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill import storage
from tokenmill.checkpoint_index import INDEX_NAME, read_index, state_of
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.planning.estimate import EstimateRequest, Findings, InputOrigin
from tokenmill.models.presets import preset
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.tokens.origins import Vocabulary, check_same, has_entry, shards_at, tokenizer_at
from tokenmill.values import build, plain

__all__ = ["KnownModel", "check_model_inputs", "model_at", "positions_warning"]

_TRAININGS = (
    "tokenmill.training.trainer.run",
    "tokenmill.training.on_the_fly.run",
    "tokenmill.evaluation.in_training.run",
)
_IMPORT = "tokenmill.training.checkpointing.pretrained.run_import"
_QUANTIZE = "tokenmill.inference.quantization.gptq.run"
_HF_SIZES = {"vocab_size": "vocab_size", "hidden_size": "hidden_size", "num_layers": "num_hidden_layers"}


@dataclass(frozen=True, kw_only=True)
class KnownModel:
    """A model, as far as it is known without its weights."""

    where: str
    """A file or a job that has it, for messages."""
    sizes: Mapping[str, Any] = field(default_factory=dict)
    """Some fields of its ``TransformerConfig``."""
    tokenizer: Vocabulary | None = None
    """The tokenizer that it was trained with."""
    seq_len: int = 0
    """Positions that it was trained on; 0: unknown."""


def model_at(origin: InputOrigin | None) -> KnownModel | None:
    """The model that an input has or will have, of several the first; None if it cannot be known yet."""
    with contextlib.suppress(TokenmillError):  # the job that reads a damaged model reports it in full
        return _model_at(origin) if origin else None
    return None


def _model_at(origin: InputOrigin) -> KnownModel | None:
    files = origin.files()
    if url := next((url for name, url in files.items() if name.rpartition("/")[2] == INDEX_NAME), ""):
        state = state_of(read_index(url))
        sha256, seq_len = state.extra.get("tokenizer_sha256"), state.extra.get("config", {}).get("seq_len", 0)
        tokenizer = Vocabulary(where=url, sha256=sha256) if sha256 else None
        return KnownModel(where=url, sizes=state.model, tokenizer=tokenizer, seq_len=seq_len)
    if has_entry(origin, _IMPORT):
        return _external(origin.inputs["model"]) if "model" in origin.inputs else None
    if has_entry(origin, *_TRAININGS):
        return _trained(origin)
    return model_at(origin.inputs.get("checkpoint")) if has_entry(origin, _QUANTIZE) else None


def _external(origin: InputOrigin) -> KnownModel | None:
    """A Hugging Face folder, by its config.json."""
    if not (url := origin.files().get("config.json")):
        return None
    config: dict[str, Any] = {}
    with contextlib.suppress(ValueError, TypeError):
        config = dict(json.loads(storage.read_bytes(url)))
    if "hidden_size" not in config:  # another form, whose sizes only the import understands
        return None
    sizes = {ours: config[theirs] for ours, theirs in _HF_SIZES.items() if theirs in config}
    if theta := (config.get("rope_parameters") or config).get("rope_theta"):
        sizes["rope_theta"] = theta
    seq_len = config.get("max_position_embeddings", 0)
    return KnownModel(where=url, sizes=sizes, tokenizer=tokenizer_at(origin), seq_len=seq_len)


def _trained(origin: InputOrigin) -> KnownModel:
    config, where = origin.config.get("trainer", origin.config), f"job {origin.job}"
    found = [each for name in config["mixture"] for each in shards_at(origin.inputs.get(name), max_read=1)]
    tokenizer = found[0] if found else None
    if "size" in origin.inputs:
        return KnownModel(where=where, tokenizer=tokenizer)
    if config["model"]:
        sizes = plain(build(TransformerConfig, config["model"], where))
    else:
        sizes = plain(preset(config["preset"], 1))
        del sizes["vocab_size"]
        if size := config["vocab_size"] or (tokenizer.size if tokenizer and not tokenizer.may_shrink else 0):
            sizes["vocab_size"] = size
    return KnownModel(where=where, sizes=sizes, tokenizer=tokenizer, seq_len=config["seq_len"])


def positions_warning(model: KnownModel, seq_len: int) -> tuple[str, ...]:
    """A warning if sequences are longer than those that a model knows."""
    if not 0 < model.seq_len < seq_len:
        return ()
    return (f"seq_len is {seq_len}, but the model was trained on {model.seq_len} positions ({model.where})",)


def check_model_inputs(config: Any, request: EstimateRequest) -> Findings:
    """Compare the inputs ``checkpoint`` and ``tokenizer`` and the shards ``tokens`` and ``heldout`` of a job.

    Raises:
        ConfigError: they belong to several tokenizers, or the tokenizer has ids that the model lacks.
        FormatError: a tokenizer or a token shard is damaged.
    """
    origins = request.origins
    if getattr(config, "endpoint", None) is not None:
        return Findings()
    model = model_at(origins.get("checkpoint")) or KnownModel(where="")
    named = [("checkpoint", model.tokenizer), ("tokenizer", tokenizer_at(origins.get("tokenizer")))]
    named += [(name, each) for name in ("tokens", "heldout") for each in shards_at(origins.get(name))]
    found = [(name, each) for name, each in named if each is not None]
    check_same(found, job=request.job)
    num_ids = model.sizes.get("vocab_size", 0)
    for name, each in found:
        if 0 < num_ids < each.size and not each.may_shrink:
            raise ConfigError(
                "the tokenizer has ids that the model lacks",
                where=f"job {request.job}, input {name}",
                expected=f"at most vocab_size {num_ids} ({model.where})",
                got=str(each),
                fix="use the tokenizer that the model was trained with",
            )
    return Findings(warnings=positions_warning(model, getattr(config, "seq_len", 0)))
