"""Averages checkpoints, tensor by tensor (also called a model soup, arXiv:2203.05482).

inputs   the checkpoints: one or more in each input that the config names
outputs  checkpoint/…  the weights in at least float32, without an optimizer's state
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from tokenmill.checkpoint_index import INDEX_NAME, LAYER_CODE_KEY
from tokenmill.errors import ConfigError, InputError
from tokenmill.models.continued import without_origin
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.training.checkpointing.masters import exact_name
from tokenmill.values import build, check_range, plain

if TYPE_CHECKING:
    from torch import Tensor

    from tokenmill.checkpoint import Checkpoint

__all__ = ["AverageConfig", "run"]


@dataclass(frozen=True, kw_only=True)
class AverageConfig:
    """The checkpoints to average."""

    inputs: tuple[str, ...] = ("checkpoints",)
    """Names of the inputs with checkpoints."""
    last: int = 0
    """Checkpoints to take of each input, those of the latest steps; 0: all."""
    weights: tuple[float, ...] = ()
    """Weight of each checkpoint, by input and then by step; empty: all alike. Their sum does not matter."""
    shard_bytes: int = 1_000_000_000
    """Bytes of weights per checkpoint file; this much is held in memory."""

    def __post_init__(self) -> None:
        if not self.inputs:
            raise ConfigError("there is nothing to average", where="inputs", expected="one name or more")
        check_range(self, "last", at_least=0)
        check_range(self, "weights", above=0, finite=True)


@role("average")
@ports(lambda config: Ports(needs=config.inputs, gives=("checkpoint",), packages=("torch",)))
def run(config: AverageConfig, task: Task) -> None:
    """Write the weighted mean of checkpoints of one model and tokenizer.

    The job runs as one shard (``mode: whole``).

    Raises:
        InputError: there are too few checkpoints, or they are of different models or tokenizers.
        ConfigError: there are not as many weights as checkpoints.
        FormatError: a checkpoint is damaged.
    """
    from tokenmill.training.checkpointing.importing import publish_weights  # torch takes seconds to import

    sources = [each for name in config.inputs for each in _open(task, name, config.last)]
    weights = config.weights or (1.0,) * len(sources)
    _check(sources, weights)
    for source in sources:
        source.verify()
    shares = [weight / sum(weights) for weight in weights]
    newest = max(reversed(sources), key=lambda source: source.state.consumed_tokens)
    rows = [[source.state.step, share] for source, share in zip(sources, shares, strict=True)]
    extra = {
        key: value
        for key, value in newest.state.extra.items()
        if key in ("config", "context_len", "tokenizer_sha256", LAYER_CODE_KEY)
    }
    extra["average_of"] = [{"step": step, "share": share} for step, share in rows]
    means = ((name, _mean(name, sources, shares)) for name in newest.names if name.startswith("model."))
    publish_weights(task, means, replace(newest.state, extra=extra), shard_bytes=config.shard_bytes)
    task.report.table("Averaged checkpoints", columns=["step", "share"], rows=rows)


def _open(task: Task, name: str, last: int) -> list["Checkpoint"]:
    """The checkpoints of an input by step, each in a folder of its own."""
    from tokenmill.checkpoint import open_pieces

    folders: dict[str, list[Piece]] = defaultdict(list)
    for piece in task.inputs(name):
        folders[piece.url.rpartition("/")[0]].append(piece)
    complete = [
        pieces for pieces in folders.values() if any(each.name.endswith(INDEX_NAME) for each in pieces)
    ]
    found = sorted(map(open_pieces, complete), key=lambda each: each.state.step)
    if len(found) < max(1, last):
        raise InputError(
            "too few checkpoints to average",
            where=f"input {name}",
            expected=f"at least {max(1, last)}",
            got=str(len(found)),
            fix="keep more with keep_checkpoints_every_steps of the training, and read its output checkpoints"
            + (f"; or --set jobs.{task.job.name}.config.last={len(found)}" if found else ""),
        )
    return found[-last:]


def _check(sources: Sequence["Checkpoint"], weights: Sequence[float]) -> None:
    if len(weights) != len(sources):
        raise ConfigError(
            "there are not as many weights as checkpoints",
            where="weights",
            expected=f"{len(sources)}, for the steps {', '.join(str(each.state.step) for each in sources)}",
            got=str(len(weights)),
            fix="--set jobs.JOB.config.weights=[] weighs all alike",
        )
    first = _identity(sources[0])
    for source in sources[1:]:
        own = _identity(source)
        if keys := [key for key in first | own if own.get(key) != first.get(key)][:3]:
            what = "tokenizers" if keys[0] == "tokenizer" else "models"
            raise InputError(
                f"checkpoints of different {what} cannot be averaged",
                where=source.url,
                expected=", ".join(f"{key} {first.get(key)}" for key in keys) + f", as in {sources[0].url}",
                got=", ".join(f"{key} {own.get(key)}" for key in keys),
                fix="average checkpoints of one training, or of its branches",
            )


def _identity(source: "Checkpoint") -> dict[str, object]:
    sizes = without_origin(plain(build(TransformerConfig, source.state.model, source.url)))
    shapes = {name: source.shape(name) for name in source.names if name.startswith("model.")}
    return {**sizes, "tokenizer": source.state.extra.get("tokenizer_sha256"), **shapes}


def _mean(name: str, sources: Sequence["Checkpoint"], shares: Sequence[float]) -> "Tensor":
    """Return the mean of a tensor in at least float32, taken over master weights where there are any.

    Late steps often differ by less than bfloat16 can show.
    """
    import torch

    dtype = torch.promote_types(sources[0].dtype(name), torch.float32)
    total = torch.zeros(sources[0].shape(name), dtype=dtype)
    for source, share in zip(sources, shares, strict=True):
        total.add_(source.read(exact_name(source, name)), alpha=share)
        source.close()
    return total
