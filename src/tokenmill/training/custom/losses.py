"""Custom losses that are added to the cross-entropy, or replace it.

    B  sequences of a microbatch     S  positions on this rank     H  hidden size     V  vocabulary

A loss returns a number for each position. The trainer masks, sums and normalises these as it does the
cross-entropy, so the gradient is the same in every parallel layout. ``Learner`` computes the losses through
``Objective``. Before training, ``probe_loss`` tries each loss on random data to check that it keeps to these
rules.
"""

import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.config.custom import blaming, name_of, source_of
from tokenmill.errors import ConfigError
from tokenmill.kernels.cross_entropy import IGNORED
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.autograd_collectives import gather_seq
from tokenmill.parallel.parts import RankOf, vocabulary_part
from tokenmill.parallel.tensor_parallel import enter
from tokenmill.training.custom.interfaces import Loss, LossCopies, metric_names
from tokenmill.training.loader import Batch

_PROBE_SHAPE = (3, 6)
"""Number of sequences and of positions in the random microbatch on which a loss is tried out."""
_PROBE_SPLIT = 3
"""First position of the second half of a probe sequence. That half imitates a context parallel rank."""


@dataclass(frozen=True, kw_only=True)
class Outputs:
    """The model's outputs for a microbatch, as a custom loss receives them.

    They are in at least float32, and not sharded under tensor parallelism.
    """

    hidden: Tensor
    """[B, S, H]: the input of the output layer."""
    inputs: Tensor
    """[B, S]: the input token ids."""
    labels: Tensor
    """[B, S]: the id of the next token, or 0 where ``is_valid`` is False."""
    is_valid: Tensor
    """[B, S]: True at the positions that count. The trainer drops the loss at all other positions."""
    step: int
    """Number of the step, from 1."""
    compute_logits: Callable[[], Tensor] = field(repr=False)

    @functools.cached_property
    def logits(self) -> Tensor:
        """[B, S, V]: the logits. They are computed, and take memory, only if a loss reads them."""
        return self.compute_logits()


class Objective:
    """The training objective: the weighted cross-entropy plus custom losses.

    Attributes:
        names: the names of the terms, with the cross-entropy first.
        totals: the sum of each term over this rank's microbatches of the step, in float64.
    """

    def __init__(self, losses: Sequence[Loss], cross_entropy_weight: float, device: torch.device) -> None:
        self._losses = losses
        self._weight = cross_entropy_weight
        self._step = 0
        self.names = ["cross_entropy", *metric_names(losses)]
        self.totals = torch.zeros(len(self.names), dtype=torch.float64, device=device)

    def start_step(self, step: int) -> None:
        """Reset the totals for a new step."""
        self._step = step
        self.totals.zero_()

    def __call__(self, chunk: Transformer, hidden: Tensor, batch: Batch, *, z_loss: float) -> Tensor:
        """Return the summed loss of a microbatch, equal on all tensor parallel ranks.

        Raises:
            ConfigError: a loss returned something other than a number for each position.
            TokenmillError: its code raised an error.
        """
        layout = chunk.layout
        with torch.set_grad_enabled(self._weight != 0):  # with weight 0 the cross-entropy is only logged
            cross_entropy = chunk.loss(hidden, batch.labels, z_loss=z_loss)
        hidden_bsh = enter(hidden, layout)
        outputs = Outputs(
            hidden=_to_at_least_float32(hidden_bsh),
            inputs=batch.inputs,
            labels=batch.labels.where(batch.labels != IGNORED, 0),
            is_valid=batch.labels != IGNORED,
            step=self._step,
            compute_logits=lambda: _to_at_least_float32(_whole_logits(chunk, hidden_bsh)),
        )
        during = f"step {self._step} on rank {layout.everyone.rank}"
        terms = [_call(loss, outputs, during).where(outputs.is_valid, 0).sum() for loss in self._losses]
        if layout.tp.rank == 0:
            self.totals += torch.stack([term.detach().double() for term in (cross_entropy, *terms)])
        custom_total = sum(terms, cross_entropy.new_zeros(()))
        # Every tensor parallel rank computes the full custom losses, and the backward pass adds up their
        # gradients. So divide the gradient by the number of ranks, but keep the value.
        with_scaled_gradient = custom_total.detach() + (custom_total - custom_total.detach()) / layout.tp.size
        return self._weight * cross_entropy + with_scaled_gradient


def _to_at_least_float32(values: Tensor) -> Tensor:
    return values.to(torch.promote_types(values.dtype, torch.float32))


def _whole_logits(chunk: Transformer, hidden_bsh: Tensor) -> Tensor:
    """Return the logits of the full vocabulary, gathered from all tensor parallel ranks."""
    local = chunk.logits(hidden_bsh)
    tp = chunk.layout.tp
    if tp.size == 1:
        return local
    parts = [vocabulary_part(chunk.config.vocab_size, RankOf(tp.size, rank)) for rank in range(tp.size)]
    sizes = [part.end - part.start for part in parts]
    # The ranks' parts of the vocabulary may differ in size. Pad them for the all-gather, and trim them after
    # it.
    padded = gather_seq(functional.pad(local, (0, max(sizes) - local.shape[2])), tp, dim=2)
    pieces = zip(padded.chunk(tp.size, dim=2), sizes, strict=True)
    return torch.cat([piece[..., :size] for piece, size in pieces], dim=2)


def _call(loss: Loss, outputs: Outputs, during: str, *, is_trial: bool = False) -> Tensor:
    """Call a custom loss, and check that it returns one value per position."""
    with blaming(loss, during, ConfigError) if is_trial else blaming(loss, during):
        result = loss.loss(outputs)
    if not (isinstance(result, Tensor) and result.shape == outputs.labels.shape):
        raise ConfigError(
            f"{name_of(loss)} does not return a loss for each position",
            where=f"{source_of(loss.loss)}, {during}",
            expected=f"a tensor {list(outputs.labels.shape)}, like outputs.labels",
            got=f"a tensor {list(result.shape)}" if isinstance(result, Tensor) else repr(result)[:100],
            fix="do not take a mean or sum over positions: the trainer does that, across all ranks",
        )
    return result


def probe_loss(loss: Loss, model: TransformerConfig, *, cp: int) -> LossCopies:
    """Try out a loss on a few random tokens, and return the memory that it keeps for the backward pass.

    Raises:
        ConfigError: the loss fails, returns a wrong shape, has no gradient or keeps state. Also if its result
            would depend on the other sequences of a microbatch, or on the context parallel size ``cp``.
    """
    during = "in a trial on random tokens"
    attributes_before = repr(vars(loss))
    saved_tensors: dict[int, Tensor] = {}  # by the address of their storage, so that views count once

    def record_saved(tensor: Tensor) -> Tensor:
        return saved_tensors.setdefault(tensor.untyped_storage().data_ptr(), tensor.detach()).new_empty(0)

    def refuse(what: str, fix: str) -> ConfigError:
        return ConfigError(f"{name_of(loss)} {what}", where=source_of(loss.loss), fix=fix)

    with torch.random.fork_rng([]), torch.enable_grad():
        # Run the loss, and record the tensors that autograd saves for the backward pass.
        with torch.autograd.graph.saved_tensors_hooks(record_saved, lambda tensor: tensor):
            baseline = _call(loss, _random_outputs(model), during, is_trial=True)
        # Run it again, to see that it is deterministic.
        repeated = _call(loss, _random_outputs(model), during, is_trial=True)
        # Run it on half of the positions, as a context parallel rank would.
        second_half = None
        if cp > 1:
            second_half = _call(
                loss, _random_outputs(model, slice(_PROBE_SPLIT, None)), during, is_trial=True
            )
        # Run it for each sequence with the other sequences replaced, unless it may combine sequences.
        may_combine_rows = getattr(loss, "combines_rows", False)
        among_others = baseline if may_combine_rows else _call_among_others(loss, model, during)

    if not baseline.requires_grad:
        raise refuse("has no gradient", "compute it from outputs.logits or outputs.hidden, without detach()")
    has_changed_attributes = repr(vars(loss)) != attributes_before
    if has_changed_attributes or not torch.allclose(baseline, repeated, rtol=0, atol=0, equal_nan=True):
        raise refuse(
            "keeps state or uses random numbers, which checkpoints do not save",
            "make it depend only on its options and outputs; outputs.step can seed a torch.Generator",
        )
    if not torch.allclose(baseline, among_others, rtol=1e-4, atol=1e-5, equal_nan=True):
        raise refuse(
            "combines the sequences of a microbatch, so training would depend on microbatch_size",
            "take means, ranks and thresholds within each sequence, with dim=1; or, if you fix "
            "microbatch_size and accept this, write combines_rows = True in the class",
        )
    if second_half is not None and not torch.allclose(
        baseline[:, _PROBE_SPLIT:], second_half, rtol=1e-4, atol=1e-6, equal_nan=True
    ):
        raise refuse(
            "combines several positions, but with context parallelism each rank has only some of them",
            "--set jobs.JOB.config.parallel.cp=1",
        )
    return _count_copies(list(saved_tensors.values()), model, num_tokens=baseline.numel())


def _count_copies(
    saved_tensors: Sequence[Tensor], model: TransformerConfig, *, num_tokens: int
) -> LossCopies:
    """Express the memory of autograd's saved tensors in float32 copies of the logits and hidden states.

    A tensor counts as logits if its last dim has the size of the vocabulary.
    """
    logits_bytes = 0
    other_bytes = 0
    for tensor in saved_tensors:
        if tensor.shape[-1:] == (model.vocab_size,):
            logits_bytes += tensor.untyped_storage().nbytes()
        else:
            other_bytes += tensor.untyped_storage().nbytes()
    column_bytes = num_tokens * torch.float32.itemsize  # one float32 value for each token
    return LossCopies(
        logits=logits_bytes / column_bytes / model.vocab_size,
        hidden=other_bytes / column_bytes / model.hidden_size,
    )


def _call_among_others(loss: Loss, model: TransformerConfig, during: str) -> Tensor:
    """Return the loss of each probe sequence, computed with the microbatch's other sequences replaced.

    The microbatch keeps its shape, because the numbers that a seeded generator draws for a sequence depend on
    it.
    """
    # First check that the loss also runs on a microbatch of a single sequence.
    _call(loss, _random_outputs(model, rows=slice(1)), f"{during}, with one sequence", is_trial=True)
    rows = range(_PROBE_SHAPE[0])
    return torch.stack([_call(loss, _replace_others(model, row), during, is_trial=True)[row] for row in rows])


def _replace_others(model: TransformerConfig, row: int) -> Outputs:
    """Return the probe outputs with other tokens, larger values and fewer labels in all rows but ``row``."""
    original = _random_outputs(model)
    replacement = _random_outputs(model, seed=1)
    is_kept_b1 = (torch.arange(_PROBE_SHAPE[0]) == row)[:, None]
    is_valid = is_kept_b1 | (torch.arange(_PROBE_SHAPE[1]) > 0)
    scale = 2.0 ** _PROBE_SHAPE[0]
    logits = original.logits.where(is_kept_b1[..., None], scale * replacement.logits)
    return replace(
        original,
        hidden=original.hidden.where(is_kept_b1[..., None], scale * replacement.hidden),
        inputs=original.inputs.where(is_kept_b1, replacement.inputs),
        labels=original.labels.where(is_kept_b1, replacement.labels).where(is_valid, 0),
        is_valid=is_valid,
        compute_logits=lambda: logits,
    )


def _random_outputs(
    model: TransformerConfig, positions: slice = slice(None), *, rows: slice = slice(None), seed: int = 0
) -> Outputs:
    """Return random but reproducible outputs for probing a loss, sliced to ``rows`` and ``positions``.

    Each sequence has a different scale, so that statistics differ between the sequences.
    """
    seeded = torch.Generator().manual_seed(seed)
    inputs, labels = torch.randint(model.vocab_size, (2, *_PROBE_SHAPE), generator=seeded)[:, rows, positions]
    scales = 2.0 ** torch.arange(_PROBE_SHAPE[0]).view(-1, 1, 1)
    hidden, logits = (
        (scales * torch.randn(*_PROBE_SHAPE, size, generator=seeded))[rows, positions]
        .clone()
        .requires_grad_()
        for size in (model.hidden_size, model.vocab_size)
    )
    return Outputs(
        hidden=hidden,
        inputs=inputs.contiguous(),
        labels=labels.contiguous(),
        is_valid=torch.ones_like(labels, dtype=torch.bool),
        step=1,
        compute_logits=lambda: logits,
    )
