"""Run one microbatch for the first-step check, and leave the model's weights and buffers as they were.

``check`` calls ``run_pass`` several times, in plain mode and as configured. Each pass returns sketches: small
summaries of every block's output and of every gradient.
"""

import contextlib
import math
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from torch import Tensor

from tokenmill.kernels.checking.fast_paths import FAST_PATHS, is_off, turned_off
from tokenmill.kernels.random_normal import fill_normal
from tokenmill.models.experts import pinned_routing
from tokenmill.parallel.data_parallel import finish_step
from tokenmill.parallel.layout import Placement
from tokenmill.training.first_step.blocks import BlockWatcher, Tape
from tokenmill.training.first_step.sketches import LOSS, Sketches
from tokenmill.training.loader import Batch
from tokenmill.training.parallel_model import ParallelModel

_FILL_DEVIATION = 0.01  # about that of initial weights
_SKIP_SHARE = 1 / 16  # in a new model, Mamba-2's scan can be a hundredth of its skip connection


@dataclass(frozen=True, kw_only=True)
class CheckWorkload:
    """A model and the microbatch on which the first-step check runs it."""

    model: ParallelModel
    run: Callable[[Sketches, int], None]
    """A function that computes a given number of copies of the microbatch, and adds the loss to the sketches.

    The gradients of the copies add up in the model's buckets.
    """
    num_tokens: int
    """Number of token positions of the microbatch on this context parallel rank."""
    learns: bool = True
    """Whether the workload has a backward pass."""
    accumulates: bool = True
    """Whether a step has several microbatches, so that the check must cover gradient accumulation."""

    @property
    def tape_bytes(self) -> int:
        """Bytes of host memory that this rank needs to record the tensors between its blocks."""
        model = self.model
        positions = self.num_tokens // (model.layout.tp.size if model.layout.sequence_parallel else 1)
        # One tensor per block and two for the ends of the model, and as many gradients if it learns.
        num_tensors = (2 + sum(len(chunk.layers) for chunk in model.chunks)) * (2 if self.learns else 1)
        if self.learns and model.chunks[-1].chunk.has_head:  # an MTP block's output, and two gradients
            num_tensors += 3 * model.config.num_mtp_layers
        return num_tensors * positions * model.config.hidden_size * model.dtype.itemsize


def batch_workload(
    model: ParallelModel, batch: Batch, *, z_loss: float = 0.0, accumulates: bool = True
) -> CheckWorkload:
    """Return the check's workload for pretraining, given this rank's slice of a microbatch."""
    num_tokens = batch.labels.numel()

    def run(sketches: Sketches, count: int) -> None:
        total = model.backward([batch] * count, num_tokens, z_loss=z_loss)
        finish_step(model.buckets)
        sketches.add_scalars(LOSS, total / (count * num_tokens))

    return CheckWorkload(model=model, run=run, num_tokens=num_tokens, accumulates=accumulates)


@contextlib.contextmanager
def comparable_passes(work: CheckWorkload) -> Iterator[None]:
    """Prepare a model for ``run_pass``, and restore its weights and buffers afterwards.

    All ranks must enter it. Matrices of zeros, such as LoRA's B, get random values, since no gradient would
    flow through them. Mamba-2's skip connections are scaled down, since their rounding would hide an error of
    the scan.
    """
    model = work.model
    model.finish_update()
    to_restore = [(buffer, buffer.clone()) for chunk in model.chunks for buffer in chunk.buffers()]
    skip_weights = [
        buckets.held(name)[0]
        for buckets in model.buckets
        for name in buckets.rows
        if name.endswith(".mamba.d")
    ]
    for skip_weight in skip_weights:
        to_restore.append((skip_weight, skip_weight.clone()))
        skip_weight.mul_(_SKIP_SHARE)
    zero_matrices = find_zero_matrices(model) if work.learns else {}
    for name, (values, placement) in zero_matrices.items():
        key = zlib.crc32(name.encode())
        fill_normal(values, placement.shape, placement.offset, deviation=_FILL_DEVIATION, key=key)

    with pinned_routing(model.chunks):
        yield

    for values, _ in zero_matrices.values():
        values.zero_()
    for tensor, original in to_restore:
        tensor.copy_(original)


def find_zero_matrices(model: ParallelModel) -> dict[str, tuple[Tensor, Placement]]:
    """Return this rank's parts of the trainable matrices that are all zero, with their placements."""
    local_parts = {name: buckets.held(name)[:2] for buckets in model.buckets for name in buckets.rows}
    return {
        name: (values, placement)
        for name, (values, placement) in local_parts.items()
        if values.dim() > 1 and values.numel() and not values.any()
    }


def run_pass(
    work: CheckWorkload, tape: Tape, *, count: int, recomputes: bool, noise_seed: int = 0
) -> Sketches:
    """Compute the microbatch with the fast paths that are on, and return its sketches.

    All ranks must call it.

    Args:
        work: the model and the microbatch.
        tape: the first pass fills it, and the blocks of later passes get their inputs from it.
        count: number of copies of the microbatch. It is rounded up if the pipeline schedule needs more.
        recomputes: recompute every block in full, whatever the parallel options say.
        noise_seed: unless 0, disturb the inputs of every block by as much as a rounding would.
    """
    model = work.model
    count = model.num_evaluated(count)
    sketches = Sketches(has_noise=bool(noise_seed))
    tests_all_gather = False
    if work.learns and not is_off("overlap"):
        tests_all_gather = _forget_foreign_rows(model)
    watcher = BlockWatcher(model, sketches, tape, noise_seed)
    last = model.chunks[-1]
    with (
        _adding_mtp_copies(model, count),
        model.wrapping_blocks(watcher.run_block, recomputes=recomputes),
        last.register_forward_hook(watcher.watch_head) if last.chunk.has_head else contextlib.nullcontext(),
    ):
        work.run(sketches, count)
    if work.learns:
        for buckets in model.buckets:
            for name, gradient in buckets.gradients.items():
                sketches.add_gradient(name, gradient, count)
    sketches.move_to_host()
    if tests_all_gather:  # gather again in plain mode, since the overlapped all-gather may have been wrong
        with turned_off(FAST_PATHS):
            model.share_update()
    return sketches


@contextlib.contextmanager
def _adding_mtp_copies(model: ParallelModel, count: int) -> Iterator[None]:
    """Make the MTP gradients of ``count`` copies of a microbatch add up, as those of the main loss do.

    The MTP loss is a mean over all microbatches of a step, so its weight is multiplied by their number.
    """
    weight = model.mtp_weight
    model.mtp_weight = count * weight
    try:
        yield
    finally:
        model.mtp_weight = weight


def _forget_foreign_rows(model: ParallelModel) -> bool:
    """Set the parameter rows of other ranks to NaN, so that the next pass has to all-gather them.

    This tests the overlapped all-gather: without the NaNs, a pass that fails to wait for it would still read
    the right values. Returns False, and does nothing, if the model gathers no updates.
    """
    if not model.gathers_updates:
        return False
    for buckets in model.buckets:
        for name, rows in buckets.rows.items():
            own_values = rows.values.clone()
            buckets.parameters[name].detach().fill_(math.nan)
            rows.values.copy_(own_values)
    model.share_update(overlap=True)
    return True
