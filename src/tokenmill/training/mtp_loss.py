"""The training loss of multi-token prediction (MTP), for pretraining and supervised fine-tuning.

    loss = cross-entropy + weight / D · Σ over the D depths of that depth's mean cross-entropy

This is equation 25 of DeepSeek-V3 (arXiv:2412.19437). Each depth's mean is taken over its own valid labels in
the global batch, so the gradient depends on neither the ranks nor the microbatches. ``models.mtp`` has the
layers.

Shape letters: B sequences, S positions, P positions of the residual stream, H hidden_size, D depths.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.kernels.cross_entropy import IGNORED, cross_entropy
from tokenmill.models.attention import BlockWrapper, ForwardContext
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.collectives import all_reduce
from tokenmill.parallel.data_parallel import GradientBuckets
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.linear import sink_of
from tokenmill.parallel.tensor_parallel import enter
from tokenmill.training.loader import MTPTargets


def shift_targets(inputs: Tensor, labels: Tensor, documents: Tensor | None, depth: int) -> MTPTargets:
    """Return the targets of one depth, counted from 0, for whole sequences [B, S] on the CPU.

    A target is left out if its own label is masked, or if it is beyond the end of the sequence. With
    ``documents``, it is also left out if it is in a later document than the position that predicts it.

    >>> ids, documents = torch.tensor([[1, 2, 3, 4, 5, 6]]), torch.tensor([[0, 0, 0, 1, 1, 1]])
    >>> shift_targets(ids, ids + 1, documents, 0).labels.tolist()
    [[3, -100, -100, 6, 7, -100]]
    """
    shifted_labels = shift_left(labels, depth + 1, IGNORED)
    if documents is not None:
        # The last label has no document number, since it is not an input. It counts as the last document's.
        seq_len = documents.shape[1]
        target_positions = (torch.arange(seq_len) + depth + 2).clamp(max=seq_len - 1)
        shifted_labels = shifted_labels.where(documents[:, target_positions] == documents, IGNORED)
    return MTPTargets(next_ids=shift_left(inputs, depth + 1, 0), labels=shifted_labels)


def shift_left(values_bs: Tensor, distance: int, fill: int) -> Tensor:
    """Move the values of each sequence ``distance`` positions towards its start, and fill its end."""
    return functional.pad(values_bs, (0, distance), value=fill)[:, distance:].contiguous()


@dataclass(frozen=True, kw_only=True)
class MTPLoss:
    """The MTP loss of one step, on one rank. Create it with ``for_step``."""

    weight: float
    """Weight of the mean of the depths' losses."""
    z_loss: float
    """The factor of the z-loss, as in ``cross_entropy``."""
    num_labels: Tensor
    """[D] float64: the valid labels of each depth in the global batch, but at least 1."""
    means: Tensor
    """[D] float64: this rank's share of each depth's mean loss. The shares of all ranks add up to it."""

    @classmethod
    def for_step(
        cls, targets: Sequence[Sequence[MTPTargets]], layout: Layout, *, weight: float, z_loss: float = 0.0
    ) -> "MTPLoss":
        """Count the labels of a step, given this rank's targets by microbatch and depth.

        This is a collective operation of the ranks that see different tokens.
        """
        counts_by_microbatch = [
            torch.stack([(depth.labels != IGNORED).sum() for depth in microbatch]) for microbatch in targets
        ]
        counts = all_reduce(torch.stack(counts_by_microbatch).sum(dim=0), layout.data)
        num_labels = counts.clamp(min=1).double()
        return cls(weight=weight, z_loss=z_loss, num_labels=num_labels, means=torch.zeros_like(num_labels))

    def compute(
        self,
        chunk: Transformer,
        hidden_bph: Tensor,
        targets: Sequence[MTPTargets],
        call: ForwardContext,
        through: BlockWrapper | None,
        buckets: GradientBuckets,
    ) -> Tensor:
        """Run all depths on a microbatch, and return its share of the step's weighted MTP loss.

        Args:
            chunk: the chunk with the output layer.
            hidden_bph: the result of the chunk's forward pass.
            targets: this rank's targets for each depth.
            call: the context of the MTP blocks.
            through: the wrapper that recomputes the activations of a block, if any.
            buckets: the chunk's gradients.
        """
        sums = []
        for depth, target in enumerate(targets):
            hidden_bph = chunk.forward_mtp(depth, hidden_bph, target.next_ids, call, through)
            hidden_th = enter(hidden_bph, chunk.layout).flatten(0, 1)
            labels_t = target.labels.flatten()
            if target.scored is not None:
                hidden_th = hidden_th.index_select(0, target.scored)
                labels_t = labels_t.index_select(0, target.scored)
            sums.append(self._sum_cross_entropy(chunk, hidden_th, labels_t, buckets))
        means = torch.stack(sums) / self.num_labels
        if chunk.layout.tp.rank == 0:  # all tensor parallel ranks have the same loss
            self.means.add_(means.detach())
        return self.weight * means.mean()

    def _sum_cross_entropy(
        self, chunk: Transformer, hidden_th: Tensor, labels_t: Tensor, buckets: GradientBuckets
    ) -> Tensor:
        """Return the summed loss of one depth, whose gradient of the output layer stays in float32.

        Autograd would add that gradient to the main loss's in the weight's dtype. It is about ten times
        smaller, so bfloat16 would round much of it away.
        """
        weight = chunk.head_weight
        is_exact = weight.dtype.itemsize >= torch.float32.itemsize
        if is_exact or sink_of(weight) or not (weight.requires_grad and torch.is_grad_enabled()):
            return chunk.loss_of_rows(hidden_th, labels_t, z_loss=self.z_loss)
        # The bucket has no view of the whole weight, so the gradient passes through a float32 buffer.
        buffers: list[Tensor] = []

        def claim_buffer() -> tuple[Tensor, bool]:
            buffers.append(torch.empty(weight.shape, dtype=torch.float32, device=weight.device))
            return buffers[-1], False

        loss = cross_entropy(
            hidden_th,
            weight,
            labels_t,
            z_loss=self.z_loss,
            rows=chunk.head_rows,
            soft_cap=chunk.config.logit_soft_cap,
            claim_gradient=claim_buffer,
        )
        # The hook runs before autograd hands over the weight's own gradient, which may start the reduction.
        assert loss.grad_fn is not None
        loss.grad_fn.register_hook(lambda *_: buckets.add("head.weight", buffers.pop()))
        return loss


def name_losses(means: Tensor) -> dict[str, Tensor]:
    """Return the loss of each depth by its name in the metrics: mtp_1, mtp_2 and so on."""
    return {f"mtp_{depth}": mean for depth, mean in enumerate(means, start=1)}
