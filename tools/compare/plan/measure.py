"""Measured memory of ranks, between steps and for the backward pass; for tools.compare.plan and tests."""

import functools
import gc
import operator
from collections.abc import Iterable
from dataclasses import dataclass

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor

from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World
from tokenmill.training.loader import Batch
from tokenmill.training.mtp_loss import MTPLoss
from tokenmill.training.optimization.optimizer import AdamW
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.planning.activations import table_bytes
from tokenmill.training.planning.memory import TrainingLayout, chunk_activations
from tokenmill.training.planning.model_states import ModelStates, sharded_states


def held_states(model: ParallelModel) -> ModelStates:
    """Bytes of a rank's parameters, gradients and optimizer, each piece of memory once."""
    parameters = [buckets.held(name)[0] for buckets in model.buckets for name in buckets.rows]
    gradients = [value for buckets in model.buckets for value in buckets.gradients.values()]
    gradients += [bucket.flat for buckets in model.buckets for bucket in getattr(buckets, "_buckets", ())]
    rows = {name: each for buckets in model.buckets for name, each in buckets.rows.items()}
    optimizer = AdamW({name: each.values for name, each in rows.items()}, OptimizerConfig())
    state = (tensor for kinds in optimizer.state().values() for tensor in kinds.values())
    return ModelStates(parameters=_bytes(parameters), gradients=_bytes(gradients), optimizer=_bytes(state))


def kept_activations(model: ParallelModel, batch: Batch) -> list[int]:
    """Bytes that the forward pass of a microbatch through each chunk of a rank keeps for its backward pass.

    Tensors that operations save are seen by a hook; those that selective recomputation caches are found
    among the objects of Python. A chunk that begins with activations gets random ones.
    """
    with model.whole_weights():
        return [_kept(model, chunk, batch) for chunk in model.chunks]


def _kept(model: ParallelModel, chunk: Transformer, batch: Batch) -> int:
    excluded = {value.untyped_storage().data_ptr() for value in (*chunk.parameters(), *chunk.buffers())}
    excluded |= {value.untyped_storage().data_ptr() for value in (batch.inputs, batch.labels)}
    before = _python_tensors()  # held, so that their memory is not given to others meanwhile
    excluded |= {each.untyped_storage().data_ptr() for each in before}
    kept: dict[int, tuple[int, Tensor]] = {}

    def keep(value: Tensor) -> Tensor:
        memory = value.untyped_storage()
        if memory.data_ptr() not in excluded:
            kept[memory.data_ptr()] = memory.nbytes(), value
        return value

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda value: value):
        result = _result(model, chunk, batch)
        output_address = result.untyped_storage().data_ptr()
        live = {
            each.untyped_storage().data_ptr(): each.untyped_storage().nbytes() for each in _python_tensors()
        }
    sizes = {address: size for address, size in live.items() if address not in excluded}
    sizes |= {address: size for address, (size, _) in kept.items()}
    if output_address not in kept:
        sizes.pop(output_address)
    result.sum().backward()  # type: ignore[no-untyped-call]  # torch's
    return sum(sizes.values())


def _result(model: ParallelModel, chunk: Transformer, batch: Batch) -> Tensor:
    boundary = model._pipeline.boundary
    inputs = batch.inputs
    if not chunk.chunk.has_embedding:
        seeded = torch.Generator().manual_seed(0)
        inputs = torch.randn(boundary.shape, generator=seeded).to(boundary.dtype).requires_grad_()
    options = model.options(len(batch.inputs))
    hidden: Tensor = chunk(inputs, **options)
    if not chunk.chunk.has_head:
        return hidden
    loss = chunk.loss(hidden, batch.labels)
    if not batch.mtp_targets:
        return loss
    mtp_loss = MTPLoss.for_step([batch.mtp_targets], model.layout, weight=model.mtp_weight)
    return loss + model.run_mtp(mtp_loss, hidden, batch.mtp_targets, options)


@dataclass(frozen=True, kw_only=True)
class Setting:
    """A model in a layout."""

    model: TransformerConfig
    parallel: ParallelConfig
    dtype: str = "float32"
    seq_len: int = 256
    microbatch_size: int = 2


@dataclass(frozen=True, kw_only=True)
class Compared:
    """Bytes of one rank, measured and estimated."""

    measured: ModelStates
    estimated: ModelStates
    activations: tuple[tuple[int, int], ...]
    """Of each chunk: measured, estimated."""


def compare(world: World, setting: Setting) -> Compared | None:
    """Measure one rank and estimate it; None on ranks that hold fewer rows of the vocabulary than the first.

    A program for a pool of ranks.
    """
    parallel, dtype = setting.parallel, getattr(torch, setting.dtype)
    model = ParallelModel(
        setting.model,
        world,
        parallel,
        microbatch_size=setting.microbatch_size,
        seq_len=setting.seq_len,
        dtype=dtype,
    )
    seeded = torch.Generator().manual_seed(model.layout.data.rank)  # the ids decide the experts' load
    shape = (setting.microbatch_size, setting.seq_len)
    ids = torch.randint(0, setting.model.vocab_size, shape, generator=seeded)
    kept = kept_activations(model, model.local(Batch(inputs=ids, labels=ids.clone())))
    if world.mesh.coordinate(world.rank)["tp"]:
        return None
    division = TrainingLayout(
        model=setting.model,
        parallel=parallel,
        world_size=world.mesh.world_size,
        seq_len=setting.seq_len,
        batch_size=setting.microbatch_size * world.mesh.dp * parallel.pp,
        microbatch_size=setting.microbatch_size,
        dtype=dtype,
        is_gpu=False,
    )
    chunks = division.chunks(world.mesh.coordinate(world.rank)["pp"])
    states = functools.partial(
        sharded_states,
        sharding=division.sharding,
        group_size=parallel.shard_group_size,
        data_rank=model.layout.data.rank,
    )
    parts = [states(setting.model, chunk, world.mesh, dtype) for chunk in chunks]
    tables = table_bytes(
        setting.model, division.load
    )  # they exist before the pass, which is what is measured
    estimates = (chunk_activations(division, chunk) - tables for chunk in chunks)
    return Compared(
        measured=held_states(model),
        estimated=functools.reduce(operator.add, parts),
        activations=tuple(zip(kept, estimates, strict=True)),
    )


def _python_tensors() -> list[Tensor]:
    gc.collect()
    # isinstance would ask each object for its class, at which some warn and a dead weak proxy raises
    tensors = [each for each in gc.get_objects() if issubclass(type(each), Tensor)]
    # a compilation leaves tensors of a kind of its own behind, which have shapes and no memory
    return [each for each in tensors if not each.is_meta and not isinstance(each, FakeTensor)]


def _bytes(tensors: Iterable[Tensor]) -> int:
    sizes = {each.untyped_storage().data_ptr(): each.untyped_storage().nbytes() for each in tensors}
    return sum(sizes.values())
