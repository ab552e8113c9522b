"""Train tiny models in any layout on a pool of ranks, and assemble their results.

tests/training/test_parity.py holds the differences to their bounds.
"""

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal
from unittest import mock

import numpy as np
import torch
from numpy.typing import NDArray
from tools.lib.nccl_semantics import nccl_semantics
from torch import Tensor

from tokenmill.kernels.cross_entropy import IGNORED
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.layers.delta_net import DeltaNetConfig
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World
from tokenmill.parallel.layout import Placement
from tokenmill.parallel.mesh import Mesh
from tokenmill.training.learner import Learner
from tokenmill.training.loader import Loader
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.schedules.batch import BatchSchedule
from tokenmill.training.schedules.lr import LearningRateSchedule
from tokenmill.training.streams import Window

SEQ_LEN, MICROBATCH_SIZE = 16, 2
BATCHES = BatchSchedule.parse("0:8 512:16", seq_len=SEQ_LEN)  # grows after four steps
ADAM_EPS = 1e-4
"""Adam multiplies the rounding error of a gradient near zero by up to lr / eps. That is 100 here;
with the usual eps it is a million, and one such element decides how far two layouts' parameters differ."""

_LLAMA = TransformerConfig(
    vocab_size=131,  # three units of rows for two ranks, the last not full
    hidden_size=24,
    num_layers=5,  # no pipeline has as many layers on each rank
    num_heads=4,
    num_kv_heads=2,
    head_dim=6,
    intermediate_size=20,
    rope_theta=500.0,
)
_EXPERTS = ExpertsConfig(
    num_experts=4,
    num_active=2,
    intermediate_size=12,
    shared_intermediate_size=8,
    balance_loss=0.1,
    z_loss=0.01,
    bias_rate=0.01,
)
_MAMBA = MambaConfig(num_heads=4, head_dim=6, state_size=8, num_groups=2)
MODELS: dict[str, TransformerConfig] = {
    "llama tied": _LLAMA,
    "llama untied": replace(_LLAMA, tied_embeddings=False, qkv_bias=True, output_bias=True, mlp_bias=True),
    "moe": replace(_LLAMA, experts=_EXPERTS, num_dense_layers=1),
    "mamba": replace(_LLAMA, mamba=_MAMBA, intermediate_size=0),
    "hybrid": replace(
        _LLAMA,
        mamba=_MAMBA,
        attention_layers=(1, 4),
        experts=_EXPERTS,
        num_dense_layers=2,
        tied_embeddings=False,
    ),
    "delta net": replace(
        _LLAMA,
        delta_net=DeltaNetConfig(num_heads=4, num_key_heads=1, key_dim=6, value_dim=8),
        attention_layers=(3,),
        attention_gate=True,
        experts=replace(_EXPERTS, has_shared_gate=True),
        num_dense_layers=2,
    ),
}


MTP_MODELS: dict[str, TransformerConfig] = {
    "mtp tied": replace(_LLAMA, num_mtp_layers=2),
    "mtp hybrid": replace(MODELS["hybrid"], num_mtp_layers=2),
}
"""With multi-token prediction: a dense model with tied embeddings, and an untied one with experts."""


@dataclass(frozen=True, kw_only=True)
class Case:
    """A layout."""

    mesh: Mesh
    """The ranks."""
    options: Mapping[str, Any]
    """Of ``ParallelConfig``, beside the sizes of the mesh."""
    is_exact: bool = False
    """No sum is taken in another order than on one process: all bits are equal."""

    @property
    def parallel(self) -> ParallelConfig:
        """As the trainer wants it."""
        mesh = self.mesh
        return ParallelConfig(tp=mesh.tp, pp=mesh.pp, cp=mesh.cp, ep=mesh.ep, **self.options)

    def fits(self, model: TransformerConfig) -> bool:
        """Whether a model can be divided so."""
        return self.mesh.ep == 1 or model.experts is not None


def _case(*, is_exact: bool = False, options: Mapping[str, Any] | None = None, **axes: int) -> Case:
    return Case(mesh=Mesh(**axes), options=options or {}, is_exact=is_exact)


_PLAIN = {"sharding": "none"}
_ZERO2: dict[str, Any] = {"sharding": "gradients"}
_FSDP: dict[str, Any] = {"sharding": "parameters"}
_PAIRS = {"shard_group_size": 2}
_INTERLEAVED = {"pipeline": "interleaved", "chunks_per_rank": 2}
TWO_RANKS: dict[str, Case] = {
    "dp": _case(dp=2, options=_PLAIN),
    "dp+zero1": _case(dp=2),
    "tp": _case(tp=2),
    "tp+sp": _case(tp=2, options={"sequence_parallel": True}),
    "pp-afab": _case(pp=2, options={"pipeline": "afab"}, is_exact=True),
    "pp-1f1b": _case(pp=2, is_exact=True),
    "pp-interleaved": _case(pp=2, options=_INTERLEAVED, is_exact=True),
    "pp-breadth-first": _case(
        pp=2, options={"pipeline": "breadth-first", "chunks_per_rank": 2}, is_exact=True
    ),
    "cp-contiguous": _case(cp=2, options={"context_order": "contiguous"}),
    "cp-zigzag": _case(cp=2),
    "ep": _case(dp=2, ep=2),
    "zero2": _case(dp=2, options=_ZERO2),
    "fsdp": _case(dp=2, options=_FSDP),
}
FOUR_RANKS: dict[str, Case] = {
    "tp2 pp2": _case(tp=2, pp=2),
    "dp2 tp2 sp zero1": _case(dp=2, tp=2, options={"sequence_parallel": True}),
    "pp2 dp2": _case(pp=2, dp=2),
    "cp2 tp2": _case(cp=2, tp=2),
    "ep2 tp2": _case(dp=2, tp=2, ep=2),
    "dp2 cp2": _case(dp=2, cp=2),
    "hsdp 2x2": _case(dp=4, options=_FSDP | _PAIRS),
    "zero2 2x2 cp2": _case(dp=2, cp=2, options=_ZERO2 | _PAIRS),
    "fsdp tp2 sp": _case(dp=2, tp=2, options=_FSDP | {"sequence_parallel": True}),
    "fsdp pp2": _case(dp=2, pp=2, options=_FSDP | {"recompute": "full"}),
    "fsdp pp2 interleaved": _case(dp=2, pp=2, options=_FSDP | _INTERLEAVED),
    "fsdp cp2": _case(dp=2, cp=2, options=_FSDP),
    "fsdp ep2": _case(dp=4, ep=2, options=_FSDP),
    "hsdp 2x2 ep2": _case(dp=4, ep=2, options=_FSDP | _PAIRS),
    "zero2 tp2": _case(dp=2, tp=2, options=_ZERO2),
    "zero2 pp2": _case(dp=2, pp=2, options=_ZERO2 | {"pipeline": "afab"}),
    "zero2 ep2": _case(dp=4, ep=2, options=_ZERO2),
}
SIX_RANKS: dict[str, Case] = {
    "pp3 dp2": _case(pp=3, dp=2),
    "pp3 fsdp": _case(pp=3, dp=2, options=_FSDP),
}
EIGHT_RANKS: dict[str, Case] = {
    "dp2 tp2 pp2": _case(dp=2, tp=2, pp=2, options={"sequence_parallel": True}),
    "cp2 tp2 pp2": _case(cp=2, tp=2, pp=2, options=_INTERLEAVED),
    "pp4 dp2": _case(pp=4, dp=2),
    "hsdp 2x2 pp2": _case(dp=4, pp=2, options=_FSDP | _PAIRS),
    "fsdp tp2 pp2": _case(dp=2, tp=2, pp=2, options=_FSDP | {"sequence_parallel": True}),
}
SIXTEEN_RANKS: dict[str, Case] = {
    "dp2 cp2 tp2 pp2": _case(dp=2, cp=2, tp=2, pp=2, ep=2, options={"sequence_parallel": True}),
}


class Sequences:
    """Windows of ids that follow each other by a rule, many labels left out, in some more than in others."""

    num_tokens = 4096 * SEQ_LEN

    def __len__(self) -> int:
        return 4096

    def window(self, index: int) -> Window:
        """Inputs and labels of one window."""
        rng = np.random.default_rng(index)
        start, stride = rng.integers(1, 131, size=2)
        ids = (start + stride * np.arange(SEQ_LEN + 1)) % 131
        labels = ids[1:].copy()
        labels[: rng.integers(0, SEQ_LEN - 1)] = IGNORED
        return ids[:-1], labels

    def starts(self, index: int) -> NDArray[Any]:
        """Up to four documents begin in a window, some of them shorter than a convolution reaches."""
        return np.unique(np.random.default_rng(index).integers(0, SEQ_LEN, size=index % 5))


@dataclass(frozen=True, kw_only=True)
class Piece:
    """Part of a tensor that a rank has."""

    name: str
    placement: Placement
    values: Tensor


@dataclass(frozen=True, kw_only=True)
class Trace:
    """Results of a training on one rank."""

    losses: list[float]
    mtp_losses: list[float]
    """Of every step and depth."""
    norms: list[float]
    statistics: list[float]
    """Of every step: the number of valid labels, and each named term of the loss."""
    expert_loads: list[Mapping[str, float]]
    """Of every step and each of this rank's layers of experts."""
    samples: list[list[int]]
    """The indices of the samples that this rank has read, step by step."""
    valid_here: list[int]
    """Valid labels of this rank, step by step."""
    first_gradients: list[Piece]
    held: list[Piece]
    """Parameters and optimizer state at the end, by the names of checkpoints."""
    heldout: float


@dataclass(frozen=True, kw_only=True)
class Variant:
    """Options of a training that no layout may change the effect of."""

    optimizer: Literal["adamw", "muon"] = "adamw"
    mask_documents: bool = False
    batches: BatchSchedule = BATCHES
    as_on_gpus: bool = False
    """See ``gpu_paths`` and ``nccl_semantics``; one process, the reference, never takes them."""


PLAIN, MUON_AND_MASKS = Variant(), Variant(optimizer="muon", mask_documents=True)
AS_ON_GPUS = Variant(mask_documents=True, as_on_gpus=True)
UNEVEN = Variant(batches=BatchSchedule.parse("0:10 160:2 192:14", seq_len=SEQ_LEN))
"""Steps of five, one and seven microbatches."""


@contextlib.contextmanager
def gpu_paths() -> Iterator[None]:
    """Give tiny models on a CPU the buckets, messages and fused losses that large ones have on GPUs."""
    with (
        mock.patch("tokenmill.parallel.devices.GPU_PATH_DEVICES", {"cpu"}),
        mock.patch("tokenmill.parallel.parts.MIN_OWN_BUCKET_VALUES", 1),
    ):
        yield


def make_learner(
    world: World,
    model: TransformerConfig,
    parallel: ParallelConfig,
    dtype: torch.dtype = torch.float64,
    variant: Variant = PLAIN,
) -> Learner:
    """A learner of one rank, with clipping, a decay that falls, z-loss and a warm-up."""
    parts = ParallelModel(
        model, world, parallel, microbatch_size=MICROBATCH_SIZE, seq_len=SEQ_LEN, dtype=dtype, seed=1
    )
    return Learner(
        parts,
        Loader({"tokens": Sequences()}, weights={"tokens": 1}, seed=1, mask_documents=variant.mask_documents),
        batches=variant.batches,
        microbatch_size=MICROBATCH_SIZE,
        optimizer=OptimizerConfig(
            kind=variant.optimizer,
            eps=ADAM_EPS,
            max_gradient_norm=0.5,
            weight_decay=0.3,
            last_weight_decay=0.1,
            z_loss=0.01,
        ),
        schedule=LearningRateSchedule(shape="cosine", peak=1e-2, warmup_tokens=384, total_tokens=1 << 14),
    )


def train(
    world: World,
    model: TransformerConfig,
    parallel: ParallelConfig,
    num_steps: int,
    dtype: torch.dtype = torch.float64,
    variant: Variant = PLAIN,
) -> Trace:
    """Train some steps and record everything."""
    with (
        gpu_paths() if variant.as_on_gpus else contextlib.nullcontext(),
        nccl_semantics() if variant.as_on_gpus else contextlib.nullcontext(),
    ):
        return _trace(
            make_learner(world, model, parallel, dtype, variant), num_steps, overlap=variant.as_on_gpus
        )


def _trace(learner: Learner, num_steps: int, *, overlap: bool) -> Trace:
    losses, norms, valid_here = [], [], []
    mtp_losses: list[float] = []
    statistics: list[float] = []
    expert_loads: list[Mapping[str, float]] = []
    samples = []
    first: list[Piece] = []
    batches = vars(Learner)["_read_microbatches"]
    for step in range(1, num_steps + 1):
        valid_here.append(sum(batch.num_valid for batch in batches(learner, step)))
        with mock.patch.object(Loader, "batch", autospec=True, side_effect=Loader.batch) as read:
            result = learner.learn(step, overlap=overlap)
        samples.append([index for call in read.call_args_list for index in call.args[1]])
        statistics += [result.num_valid, *result.terms.values()]
        expert_loads += result.expert_loads
        losses.append(result.loss)
        mtp_losses += [loss for name, loss in result.terms.items() if name.startswith("mtp_")]
        norms.append(result.gradient_norm)
        # the optimizer has scaled them by the clipping factor, the same on every rank
        first = first or _gradients(learner)
    held = [_piece(item.name, item.placement, item.values) for item in learner.checkpoint_tensors()]
    heldout = learner.evaluate(Sequences(), 7)
    assert heldout is not None
    return Trace(
        losses=losses,
        mtp_losses=mtp_losses,
        norms=norms,
        statistics=statistics,
        expert_loads=expert_loads,
        samples=samples,
        valid_here=valid_here,
        first_gradients=first,
        held=held,
        heldout=heldout,
    )


def _gradients(learner: Learner) -> list[Piece]:
    return [
        _piece(rows.stored_name, rows.placement, buckets.gradients[name].movedim(0, rows.dim))
        for buckets in learner.model.buckets
        for name, rows in buckets.rows.items()
    ]


def _piece(name: str, placement: Placement, values: Tensor) -> Piece:
    return Piece(name=name, placement=placement, values=values.detach().clone())


def alone(
    model: TransformerConfig, num_steps: int, dtype: torch.dtype = torch.float64, variant: Variant = PLAIN
) -> Trace:
    """The training on one process, without buckets of rows."""
    world = World(rank=0, mesh=Mesh(), device=torch.device("cpu"), store=None, timeout_seconds=1)
    return train(
        world,
        model,
        ParallelConfig(sharding="none"),
        num_steps,
        dtype,
        replace(variant, as_on_gpus=False),
    )


def whole(pieces: Iterable[Piece]) -> dict[str, Tensor]:
    """Tensors put together from the pieces of all ranks; copies must agree bit by bit.

    Raises:
        AssertionError: copies differ, or a part of a tensor is on no rank.
    """
    result: dict[str, Tensor] = {}
    for piece in pieces:
        tensor = result.setdefault(
            piece.name, torch.full(piece.placement.shape, float("nan"), dtype=piece.values.dtype)
        )
        extents = zip(piece.placement.offset, piece.values.shape, strict=True)
        box = tensor[tuple(slice(start, start + size) for start, size in extents)]
        known = ~box.isnan()
        assert torch.equal(box[known], piece.values[known]), f"{piece.name} differs between ranks"
        box.copy_(piece.values)
    for name, tensor in result.items():
        assert not tensor.isnan().any(), f"a part of {name} is on no rank"
    return result


@dataclass(frozen=True, kw_only=True)
class Differences:
    """Differences between a layout and one process; the largest over ranks, steps and tensors."""

    loss: float
    """Relative, over all steps, and including the losses of multi-token prediction."""
    first_loss: float
    """Relative, of the first step."""
    first_norm: float
    """Relative, of the first step."""
    gradients: float
    """Of the first step, in the largest value of each tensor."""
    parameters: float
    """At the end, in the largest value of each tensor."""
    heldout: float
    """Relative."""


def compare(traces: Sequence[Trace], want: Trace) -> Differences:
    """Compare all ranks of a layout with one process.

    Raises:
        AssertionError: copies on two ranks differ, or there is nothing to compare.
    """
    gradients, expected = whole(_all(traces, "first_gradients")), whole(want.first_gradients)
    held, wanted = whole(_all(traces, "held")), whole(want.held)
    assert set(held) == set(wanted)
    assert set(gradients) == set(expected)
    moments = [name for name in wanted if name.startswith("optimizer.")]
    assert all(wanted[name].abs().max() > 0 for name in moments), "a parameter has no gradient"
    parameters = [name for name in wanted if name.startswith("model.")]
    return Differences(
        loss=largest(
            _relative(trace.losses + trace.mtp_losses, want.losses + want.mtp_losses) for trace in traces
        ),
        first_loss=largest(_relative(trace.losses[:1], want.losses[:1]) for trace in traces),
        first_norm=largest(_relative(trace.norms[:1], want.norms[:1]) for trace in traces),
        gradients=largest(_scaled(gradients[name], expected, name) for name in expected),
        parameters=largest(_scaled(held[name], wanted, name) for name in parameters),
        heldout=largest(_relative([trace.heldout], [want.heldout]) for trace in traces),
    )


def largest(errors: Iterable[float]) -> float:
    """The maximum; NaN if any value is."""
    return float(np.max(list(errors)))


def _all(traces: Sequence[Trace], what: str) -> list[Piece]:
    return [piece for trace in traces for piece in getattr(trace, what)]


def _relative(got: Sequence[float], want: Sequence[float]) -> float:
    return largest(abs(a - b) / abs(b) for a, b in zip(got, want, strict=True))


def _scaled(got: Tensor, wanted: Mapping[str, Tensor], name: str) -> float:
    want = wanted[name]
    scale = want.abs().max()
    if name.endswith("key.bias"):  # without RoPE the softmax cancels it, and its gradient is rounding alone
        of_matrix = wanted[name.replace("key.bias", "key.weight")].abs().max()
        scale = of_matrix if scale < 1e-9 * of_matrix else scale
    return float((got - want).abs().max() / scale) if scale else float((got - want).abs().max())
