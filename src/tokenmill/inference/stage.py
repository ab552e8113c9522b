"""Forward pass of one pipeline stage, which may be the whole model.

    ids ──▶ first stage ──states──▶ … ──▶ last stage ──▶ scores, sampled tokens ──broadcast──▶ all ranks

``Engine`` runs its layers through a ``Stage``. All ranks of a model make the same calls in the same order.
Sends are asynchronous, so the stages overlap. A single rank runs the same code and sends nothing.

An NCCL call occupies the GPU until the peer makes the matching call, and any operation may synchronize the
device. Three rules prevent a deadlock: a receive is posted only when its hidden states are needed, hidden
states flow in one direction, and all sends finish before a broadcast starts.

Shapes: B rows, S positions of a row, H hidden_size, R scored positions, T target tokens, V vocab_size.
"""

import functools
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill.inference.generation.kv_cache import StaticCache
from tokenmill.inference.stored_weights import checkpoint_tensors, load_part
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.models.attention import ForwardContext
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.layers.protocol import load_with_torch
from tokenmill.models.mtp_weights import without_mtp
from tokenmill.models.rope import all_tables
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import (
    PendingCollective,
    World,
    all_gather,
    all_reduce,
    broadcast,
    start_receive,
    start_send,
)
from tokenmill.parallel.parts import vocabulary_part

_CACHED_VALUES = 1 << 18
"""Number of logits that are reduced at a time on a CPU, so that they fit into its cache."""


@dataclass(frozen=True, kw_only=True)
class TargetScores:
    """Scores of target tokens."""

    logprob: Tensor
    """[T] float64: log-probability of every token in nats."""
    is_first: Tensor
    """[T] bool: whether the token is the argmax. Ties go to the lower id."""


class Stage:
    """This rank's chunk of a model, already on its device."""

    def __init__(self, model: Transformer) -> None:
        self.model = model
        self.device = next(model.parameters()).device
        self.dtype = next(model.parameters()).dtype
        self._last = [*model.layers.values()][-1]
        self._pp = model.layout.pp
        self._tp = model.layout.tp
        self._sent: list[tuple[Tensor, PendingCollective]] = []
        size = model.config.vocab_size
        self._first_id = vocabulary_part(size, self._tp).start
        ranks = [replace(self._tp, rank=rank) for rank in range(self._tp.size)]
        self._num_ids = [vocabulary_part(size, rank).length for rank in ranks]

    def cache(self, max_len: int) -> StaticCache:
        """Create an empty static KV cache, with rows of ``max_len`` tokens, for this stage's layers.

        The engine itself uses the paged cache instead.
        """
        config = self.model.config
        if config.is_whole and config.recurrent is None:
            return StaticCache(range(len(load_with_torch("whole.trace").list_cached_heads(config))), max_len)
        return StaticCache(map(int, self.model.layers), max_len)

    def hidden(
        self,
        ids_bs: Tensor,
        *,
        positions: Tensor,
        wanted: Tensor | None = None,
        lengths: Tensor | None = None,
        **options: Any,
    ) -> Tensor | None:
        """Run this stage's layers, and return the hidden states [B, S, H] after the final norm.

        With ``wanted`` the result is [B, R, H]. Every stage but the last sends its states on and returns
        None.

        Args:
            ids_bs: token ids.
            positions: [B, S] or [1, S].
            wanted: [R] int64, the positions whose states are needed, or None for all. The last block drops
                the other positions after attention.
            lengths: for LongRoPE, as in ``rotary_tables``.
            options: as for ``Transformer.forward``.

        Raises:
            GangError: another rank has failed.
        """
        inputs = ids_bs if self.model.chunk.has_embedding else self._receive(ids_bs)
        if lengths is not None:
            options["rope"] = all_tables(self.model.config, positions, self.dtype, lengths)
        # A model that runs as one external module cannot drop positions in its last block.
        if wanted is not None and self.model.config.is_whole:
            whole_bsh: Tensor = self.model(inputs, positions=positions, **options)
            return whole_bsh[:, wanted]
        if wanted is not None and self.model.chunk.has_head:
            options["through"] = functools.partial(self._through, wanted)
        states_bsh = self.model(inputs, positions=positions, **options)
        if self.model.chunk.has_head:
            return states_bsh  # type: ignore[no-any-return]
        self._send(states_bsh.contiguous())
        return None

    def _through(self, wanted_r: Tensor, block: nn.Module, x_bsh: Tensor, call: ForwardContext) -> Tensor:
        """Run one block, and pass the wanted positions to it if it is the last block."""
        is_last = block is self._last
        output_bsh: Tensor = block(x_bsh, replace(call, wanted=wanted_r) if is_last else call)
        return output_bsh

    def _receive(self, ids_bs: Tensor) -> Tensor:
        shape = (*ids_bs.shape, self.model.boundary.width)
        states_bsh = torch.empty(shape, dtype=self.dtype, device=self.device)
        start_receive(states_bsh, self._pp, source=self._pp.rank - 1).wait()
        return states_bsh

    def _send(self, states_bsh: Tensor) -> None:
        """Start sending hidden states to the next stage, and keep them alive until the send is done."""
        self._sent = [(tensor, pending) for tensor, pending in self._sent if not pending.is_done]
        while len(self._sent) > self._pp.size:  # limit the sends in flight to about one per stage
            self._sent.pop(0)[1].wait()
        self._sent.append((states_bsh, start_send(states_bsh, self._pp, to=self._pp.rank + 1)))
        if not is_on("overlap"):
            self._sent.pop()[1].wait()

    def logits(self, states_rh: Tensor) -> Tensor:
        """Return the logits [R, V], in at least float32, on every rank of the last stage."""
        logits_rv = self._local_logits(states_rh)
        if self._tp.size == 1:
            return logits_rv
        return all_gather(logits_rv.t().contiguous(), self._tp, sizes=self._num_ids).t()

    def _local_logits(self, states_rh: Tensor) -> Tensor:
        logits_rv = self.model.logits(states_rh)
        return logits_rv.to(torch.promote_types(logits_rv.dtype, torch.float32))

    def scored(self, states_rh: Tensor, rows_t: Tensor, ids_t: Tensor) -> TargetScores:
        """Score the tokens ``ids_t``, each predicted by the hidden state that ``rows_t`` points to."""
        logits_rv = self._local_logits(states_rh)
        num_ids = logits_rv.shape[1]
        # Each tensor parallel rank has a slice of the vocabulary. Combine the maxima and the sums of the
        # softmax across the ranks, then take each target's logit from the rank that has it.
        local_max_r, local_sum_r = _top_and_sum(logits_rv)
        max_r = all_reduce(local_max_r.clone(), self._tp, operation="max")
        sum_r = all_reduce(local_sum_r * (local_max_r - max_r).exp(), self._tp)
        local_ids_t = ids_t - self._first_id
        is_local_t = (local_ids_t >= 0) & (local_ids_t < num_ids)
        logit_t = logits_rv[rows_t, local_ids_t.clamp(0, num_ids - 1)].where(is_local_t, 0.0)
        logit_t = all_reduce(logit_t, self._tp)
        # Find the lowest id with the maximum logit. On a CPU argmax costs more than max, so it runs only for
        # targets that have the maximum. On a GPU, selecting those targets would force a synchronization.
        no_id = self.model.config.vocab_size  # above every id, so the minimum over the ranks ignores it
        if logits_rv.is_cpu:
            argmax_t = torch.full_like(ids_t, no_id)
            is_max_t = logit_t == max_r[rows_t]
            argmax_t[is_max_t] = logits_rv[rows_t[is_max_t]].argmax(dim=-1) + self._first_id
        else:
            argmax_t = logits_rv.argmax(dim=-1)[rows_t] + self._first_id
        argmax_t = argmax_t.where((local_max_r == max_r)[rows_t], no_id)
        argmax_t = all_reduce(argmax_t, self._tp, operation="min")
        logprob_t = (logit_t - max_r[rows_t]).double() - sum_r.double().log()[rows_t]
        return TargetScores(logprob=logprob_t, is_first=argmax_t == ids_t)

    def broadcast(self, values: Tensor | None, like: Tensor) -> Tensor:
        """Broadcast a tensor from the last stage to all stages.

        The other stages pass None as ``values``. ``like`` gives them the shape and dtype.
        """
        if self._pp.size == 1:
            assert values is not None
            return values
        while self._sent:  # NCCL may run sends on a separate communicator, so they must finish first
            self._sent.pop(0)[1].wait()
        buffer = torch.empty_like(like) if values is None else values.contiguous()
        return broadcast(buffer, self._pp, source=self._pp.size - 1)


def _top_and_sum(logits_rv: Tensor) -> tuple[Tensor, Tensor]:
    """Return each row's maximum logit [R], and each row's sum of e^(logit - maximum) [R]."""
    num_rows, num_ids = logits_rv.shape
    if logits_rv.is_cpu:
        # Round down to a power of two, so that a multiple of 16 rows is summed in equal parts.
        max_rows = max(_CACHED_VALUES // num_ids, 1)
        chunk_rows = 1 << (max_rows.bit_length() - 1)
    else:
        chunk_rows = max(num_rows, 1)
    maxima = []
    sums = []
    for chunk in torch.split(logits_rv, chunk_rows):
        maxima.append(chunk.amax(dim=-1, keepdim=True))
        sums.append((chunk - maxima[-1]).exp_().sum(dim=-1))
    return torch.cat(maxima).squeeze(1), torch.cat(sums)


def load_stage(checkpoint: Checkpoint, world: World, dtype: torch.dtype, weights: str = "") -> Stage:
    """Load this rank's shard from a checkpoint of any layout, reading only the bytes it needs.

    Each tensor goes to the device as it is read, and is quantized there if ``weights`` names a format.

    Raises:
        ConfigError: the model cannot be sharded over these ranks.
        FormatError: the checkpoint is damaged.
    """
    checkpoint = without_mtp(checkpoint)
    config = TransformerConfig(**checkpoint.state.model)
    return Stage(load_part(config, checkpoint_tensors(checkpoint), world, dtype, weights))
