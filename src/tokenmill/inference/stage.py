"""Forward pass of one pipeline stage, which may be the whole model.

    ids ──▶ first stage ──states──▶ … ──▶ last stage ──▶ scores, sampled tokens ──broadcast──▶ all ranks

Ranks of a gang make the same calls in the same order. Sends are asynchronous, so the stages overlap.
A single rank runs the same code and sends nothing.

NCCL's calls occupy the GPU until they are matched, and anything may synchronise the device. So a receive is
posted only when its states are needed, states flow one way, and all sends end before a broadcast begins: a
rank never waits for one that waits for it.

Shapes: B rows, S positions of a row, H hidden_size, R scored positions, V vocab_size.
"""

import functools
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill.checkpoint.tensor_files import Checkpoint
from tokenmill.inference.generation.kv_cache import StaticCache
from tokenmill.inference.stored_weights import checkpoint_tensors, load_part
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.models.attention import ForwardContext
from tokenmill.models.layers.protocol import load_with_torch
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

__all__ = ["Stage", "TargetScores"]

_CACHED_VALUES = 1 << 18
"""Logits that fit into the CPU cache during a reduction."""


@dataclass(frozen=True, kw_only=True)
class TargetScores:
    """Scores of target tokens."""

    logprob: Tensor
    """[T] float64: log-probability of every token in nats."""
    is_first: Tensor
    """[T] bool: the token is the argmax; ties go to the lower id."""


class Stage:
    """This rank's chunk of a model, already on its device."""

    def __init__(self, model: Transformer) -> None:
        self.model = model
        self.device = next(model.parameters()).device
        self.dtype = next(model.parameters()).dtype
        self._last = [*model.layers.values()][-1]
        self._pp, self._tp = model.layout.pp, model.layout.tp
        self._sent: list[tuple[Tensor, PendingCollective]] = []
        size = model.config.vocab_size
        self._first_id = vocabulary_part(size, self._tp).start
        ranks = [replace(self._tp, rank=rank) for rank in range(self._tp.size)]
        self._num_ids = [vocabulary_part(size, rank).length for rank in ranks]

    def cache(self, max_len: int) -> StaticCache:
        """An empty cache of equally long rows for these layers; the engine itself uses pages directly."""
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
        """States [B, S, H] after the last norm, or [B, R, H]; None where that is on another rank.

        Args:
            ids_bs: token ids.
            positions: [B, S] or [1, S].
            wanted: [R] int64, the positions whose states are needed: the last block leaves out the others
                after attention. None: all.
            lengths: for LongRoPE, as in ``rotary_tables``.
            options: as for ``Transformer.forward``.

        Raises:
            GangError: a rank is gone.
        """
        inputs = ids_bs if self.model.chunk.has_embedding else self._receive(ids_bs)
        if lengths is not None:
            options["rope"] = all_tables(self.model.config, positions, self.dtype, lengths)
        if wanted is not None and self.model.config.is_whole:  # its last block computes all positions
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
        is_last = block is self._last
        passed: Tensor = block(x_bsh, replace(call, wanted=wanted_r) if is_last else call)
        return passed

    def _receive(self, ids_bs: Tensor) -> Tensor:
        shape = (*ids_bs.shape, self.model.boundary.width)
        states_bsh = torch.empty(shape, dtype=self.dtype, device=self.device)
        start_receive(states_bsh, self._pp, source=self._pp.rank - 1).wait()
        return states_bsh

    def _send(self, states_bsh: Tensor) -> None:
        self._sent = [(tensor, pending) for tensor, pending in self._sent if not pending.is_done]
        while len(self._sent) > self._pp.size:  # at most one in flight per stage
            self._sent.pop(0)[1].wait()
        self._sent.append((states_bsh, start_send(states_bsh, self._pp, to=self._pp.rank + 1)))
        if not is_on("overlap"):
            self._sent.pop()[1].wait()

    def logits(self, states_rh: Tensor) -> Tensor:
        """Logits [R, V] of the whole vocabulary, in at least float32, on every rank of the last stage."""
        logits_rv = self._local_logits(states_rh)
        if self._tp.size == 1:
            return logits_rv
        return all_gather(logits_rv.t().contiguous(), self._tp, sizes=self._num_ids).t()

    def _local_logits(self, states_rh: Tensor) -> Tensor:
        logits_rv = self.model.logits(states_rh)
        return logits_rv.to(torch.promote_types(logits_rv.dtype, torch.float32))

    def scored(self, states_rh: Tensor, rows_t: Tensor, ids_t: Tensor) -> TargetScores:
        """Score the tokens ``ids_t``; ``rows_t`` is the row of the hidden state that predicts each."""
        logits_rv = self._local_logits(states_rh)
        num_ids = logits_rv.shape[1]
        top_r, local_sum_r = _top_and_sum(logits_rv)
        best_r = all_reduce(top_r.clone(), self._tp, operation="max")
        sum_r = all_reduce(local_sum_r * (top_r - best_r).exp(), self._tp)
        local_t = ids_t - self._first_id
        is_local_t = (local_t >= 0) & (local_t < num_ids)
        logit_t = logits_rv[rows_t, local_t.clamp(0, num_ids - 1)].where(is_local_t, 0.0)
        logit_t = all_reduce(logit_t, self._tp)
        if logits_rv.is_cpu:  # argmax costs more than max, so only where needed; on a GPU that would sync
            first_t = torch.full_like(ids_t, self.model.config.vocab_size)
            is_best_t = logit_t == best_r[rows_t]
            first_t[is_best_t] = logits_rv[rows_t[is_best_t]].argmax(dim=-1) + self._first_id
        else:
            first_t = logits_rv.argmax(dim=-1)[rows_t] + self._first_id
        first_t = first_t.where((top_r == best_r)[rows_t], self.model.config.vocab_size)
        first_t = all_reduce(first_t, self._tp, operation="min")
        logprob_t = (logit_t - best_r[rows_t]).double() - sum_r.double().log()[rows_t]
        return TargetScores(logprob=logprob_t, is_first=first_t == ids_t)

    def broadcast(self, values: Tensor | None, like: Tensor) -> Tensor:
        """Broadcast the last stage's values; other stages pass None, and ``like`` gives shape and dtype."""
        if self._pp.size == 1:
            assert values is not None
            return values
        while self._sent:  # NCCL may give sends a communicator of their own, which must end first
            self._sent.pop(0)[1].wait()
        buffer = torch.empty_like(like) if values is None else values.contiguous()
        return broadcast(buffer, self._pp, source=self._pp.size - 1)


def _top_and_sum(logits_rv: Tensor) -> tuple[Tensor, Tensor]:
    """Maximum logit of each row, and the sum of e^(logit - maximum): [R] each."""
    num_rows, num_ids = logits_rv.shape
    # a power of two, so that rows in multiples of 16 are always added up in equal parts
    step = 1 << max(_CACHED_VALUES // num_ids, 1).bit_length() - 1 if logits_rv.is_cpu else max(num_rows, 1)
    tops, sums = [], []
    for part in torch.split(logits_rv, step):
        tops.append(part.amax(dim=-1, keepdim=True))
        sums.append((part - tops[-1]).exp_().sum(dim=-1))
    return torch.cat(tops).squeeze(1), torch.cat(sums)


def load_stage(checkpoint: Checkpoint, world: World, dtype: torch.dtype, weights: str = "") -> Stage:
    """Load this rank's shard from a checkpoint of any layout, reading only its own bytes.

    Each tensor goes to the device as it is read, and is quantised there if ``weights`` names a kind.

    Raises:
        ConfigError: the model cannot be divided so.
        FormatError: the checkpoint is damaged.
    """
    config = TransformerConfig(**checkpoint.state.model)
    return Stage(load_part(config, checkpoint_tensors(checkpoint), world, dtype, weights))
