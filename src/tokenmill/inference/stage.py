"""A model run forward: all of it, or the layers of one rank, which passes on what it computed.

    ids ──▶ first stage ──states──▶ … ──▶ last stage ──▶ scores, chosen tokens ──everywhere──▶ all ranks

Ranks of a gang run the same calls in the same order. Nobody waits for an answer before the next call, so
that the stages work at the same time. Without other ranks nothing is sent, and the code is the same.

Shapes: B rows, S positions of a row, H hidden_size, R scored positions, V vocab_size.
"""

import functools
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill.checkpoint import Checkpoint
from tokenmill.inference.kv_cache import StaticCache
from tokenmill.models.attention import Call
from tokenmill.models.parameters import exact_names, fill_buffers, placements, set_dtype
from tokenmill.models.rotation import all_tables
from tokenmill.models.transformer import Transformer, with_shared_parts
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import (
    Pending,
    World,
    all_gather,
    all_reduce,
    broadcast,
    start_receive,
    start_send,
)
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.parts import vocabulary_part
from tokenmill.parallel.pipeline_parallel import chunks_of_rank

_CACHED_VALUES = 1 << 18
"""Scores that stay in a processor's cache while they are added up."""


@dataclass(frozen=True, kw_only=True)
class Scored:
    """What the output layer says of some tokens."""

    logprob: Tensor
    """[T] float64: log-probability of every token in nats."""
    is_first: Tensor
    """[T] bool: no token is more probable, and none of a lower id as probable."""


class Stage:
    """The layers of this rank.

    Args:
        model: they, on their device; in a layout, one chunk a rank.
    """

    def __init__(self, model: Transformer) -> None:
        self.model = model
        self.device = next(model.parameters()).device
        self.dtype = next(model.parameters()).dtype
        self._last = [*model.layers.values()][-1]
        self._pp, self._tp = model.layout.pp, model.layout.tp
        self._sent: list[tuple[Tensor, Pending]] = []
        size = model.config.vocab_size
        self._first_id = vocabulary_part(size, self._tp).start
        ranks = [replace(self._tp, rank=rank) for rank in range(self._tp.size)]
        self._num_ids = [vocabulary_part(size, rank).length for rank in ranks]

    def cache(self, max_len: int) -> StaticCache:
        """An empty cache for these layers."""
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
                behind attention. None: all.
            lengths: [B, S] or [B, 1], tokens of the text that each stands in, which LongRoPE asks for; None:
                a row is a text up to its last position.
            options: as for ``Transformer.forward``.

        Raises:
            GangError: a rank is gone.
        """
        inputs = ids_bs if self.model.chunk.has_embedding else self._receive(ids_bs)
        if lengths is not None:
            options["rope"] = all_tables(self.model.config, positions, self.dtype, lengths)
        if wanted is not None and self.model.chunk.has_head:
            options["through"] = functools.partial(self._through, wanted)
        states_bsh = self.model(inputs, positions=positions, **options)
        if self.model.chunk.has_head:
            return states_bsh  # type: ignore[no-any-return]
        self._send(states_bsh.contiguous())
        return None

    def _through(self, wanted_r: Tensor, block: nn.Module, x_bsh: Tensor, call: Call) -> Tensor:
        is_last = block is self._last
        passed: Tensor = block(x_bsh, replace(call, wanted=wanted_r) if is_last else call)
        return passed

    def _receive(self, ids_bs: Tensor) -> Tensor:
        shape = (*ids_bs.shape, self.model.config.hidden_size)
        states_bsh = torch.empty(shape, dtype=self.dtype, device=self.device)
        start_receive(states_bsh, self._pp, source=self._pp.rank - 1).wait()
        return states_bsh

    def _send(self, states_bsh: Tensor) -> None:
        self._sent = [(tensor, pending) for tensor, pending in self._sent if not pending.is_done]
        while len(self._sent) > self._pp.size:  # as many as the stages behind can be busy with
            self._sent.pop(0)[1].wait()
        self._sent.append((states_bsh, start_send(states_bsh, self._pp, to=self._pp.rank + 1)))

    def logits(self, states_rh: Tensor) -> Tensor:
        """Scores [R, V] of the whole vocabulary, in at least float32, on every rank of the last stage."""
        logits_rv = self._own_logits(states_rh)
        if self._tp.size == 1:
            return logits_rv
        return all_gather(logits_rv.t().contiguous(), self._tp, sizes=self._num_ids).t()

    def _own_logits(self, states_rh: Tensor) -> Tensor:
        logits_rv = self.model.logits(states_rh)
        return logits_rv.to(torch.promote_types(logits_rv.dtype, torch.float32))

    def scored(self, states_rh: Tensor, rows_t: Tensor, ids_t: Tensor) -> Scored:
        """What the states of some positions say of tokens.

        Args:
            states_rh: states after the last norm.
            rows_t: for every token the row of the state that predicts it.
            ids_t: the tokens.
        """
        logits_rv = self._own_logits(states_rh)
        num_ids = logits_rv.shape[1]
        top_r, own_sum_r = _top_and_sum(logits_rv)
        best_r = all_reduce(top_r.clone(), self._tp, operation="max")
        sum_r = all_reduce(own_sum_r * (top_r - best_r).exp(), self._tp)
        own_t = ids_t - self._first_id
        is_own_t = (own_t >= 0) & (own_t < num_ids)
        found_t = logits_rv[rows_t, own_t.clamp(0, num_ids - 1)].where(is_own_t, 0.0)
        found_t = all_reduce(found_t, self._tp)
        is_best_t = found_t == best_r[rows_t]
        first_t = torch.full_like(ids_t, self.model.config.vocab_size)
        rows = rows_t[is_best_t]  # finding the place of the largest value costs more than finding the value
        places = logits_rv[rows].argmax(dim=-1) + self._first_id
        first_t[is_best_t] = places.where(top_r[rows] == best_r[rows], self.model.config.vocab_size)
        first_t = all_reduce(first_t, self._tp, operation="min")
        logprob_t = (found_t - best_r[rows_t]).double() - sum_r.double().log()[rows_t]
        return Scored(logprob=logprob_t, is_first=first_t == ids_t)

    def everywhere(self, values: Tensor | None, like: Tensor) -> Tensor:
        """Give all stages what the last one has.

        Args:
            values: on the last stage; None elsewhere.
            like: a tensor of the same shape and dtype, on every rank.
        """
        if self._pp.size == 1:
            assert values is not None
            return values
        given = torch.empty_like(like) if values is None else values.contiguous()
        return broadcast(given, self._pp, source=self._pp.size - 1)


def _top_and_sum(logits_rv: Tensor) -> tuple[Tensor, Tensor]:
    """The largest score of every row, and the sum of e^(score - largest): [R] each."""
    num_rows, num_ids = logits_rv.shape
    # a power of two, so that rows in multiples of 16 are always added up in equal parts
    step = 1 << max(_CACHED_VALUES // num_ids, 1).bit_length() - 1 if logits_rv.is_cpu else max(num_rows, 1)
    tops, sums = [], []
    for part in torch.split(logits_rv, step):
        tops.append(part.amax(dim=-1, keepdim=True))
        sums.append((part - tops[-1]).exp_().sum(dim=-1))
    return torch.cat(tops).squeeze(1), torch.cat(sums)


def load_stage(checkpoint: Checkpoint, world: World, dtype: torch.dtype) -> Stage:
    """The layers of this rank with their weights; only its own bytes are read.

    Args:
        checkpoint: a checkpoint of any layout.
        world: all ranks; pipeline and tensor parallel ones divide the model.
        dtype: of weights and activations.

    Raises:
        ConfigError: the model cannot be divided so.
        FormatError: the checkpoint is damaged.
    """
    config = TransformerConfig(**checkpoint.state.model)
    layout = with_shared_parts(replace(Layout.of(world), uneven_heads=True), world, config)
    [chunk] = chunks_of_rank(config.num_layers, layout.pp)
    with torch.device("meta"):
        model = Transformer(config, layout, chunk)
    values = _own_values(checkpoint, model, dtype)
    fill_buffers(model, torch.device("cpu"))
    model.load_state_dict({**dict(model.named_buffers()), **values}, assign=True)
    model = set_dtype(model, dtype).to(world.device).eval().requires_grad_(False)
    model.share_tied()
    return Stage(model)


def _own_values(checkpoint: Checkpoint, model: Transformer, dtype: torch.dtype) -> Mapping[str, Tensor]:
    """Parameters, each converted as it is read, and the buffers that the checkpoint has."""
    stored = {name: f"model.{name}" for name, _ in model.named_buffers()}
    values = {name: checkpoint.read(key) for name, key in stored.items() if key in checkpoint.names}
    exact = exact_names(model)
    for name, placement in placements(model).items():
        shape = tuple(model.get_parameter(name).shape)
        key = f"model.{model.tied.get(name, name)}"
        value = checkpoint.read(key, offset=placement.offset, shape=shape)
        values[name] = value if name in exact else value.to(dtype)
    return values
