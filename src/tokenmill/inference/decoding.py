"""Static batching: a fixed set of sequences is decoded in lockstep.

    left-padded prompts ──prefill──▶ KV cache ──fork──▶ a row per sample ──decode──▶ … ──▶ tokens

Finished sequences are dropped once they are half of the batch. A shared prefix is prefilled once.
With LongRoPE a sequence is recomputed when it outgrows the model's original length.
Shapes: B rows, S positions of a row, V vocab_size.
"""

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.inference.kv_cache import Branches, StaticCache
from tokenmill.inference.sampling import SamplingConfig, choose, uniform
from tokenmill.inference.stage import Stage

StopCondition = Callable[[Sequence[int]], bool]
"""Stop condition on a sequence's generated ids."""


@dataclass(frozen=True, kw_only=True)
class Prompt:
    """Prompt to continue."""

    name: str
    """Name that seeds the sampling; unique."""
    ids: tuple[int, ...]
    """Token ids, at least one."""
    num_shared: int = 0
    """Length of a prefix shared with other prompts, which is prefilled once."""

    @property
    def prefix(self) -> tuple[int, ...]:
        """The shared tokens; one token is always the prompt's own."""
        return self.ids[: min(self.num_shared, len(self.ids) - 1)]


@dataclass(frozen=True, kw_only=True)
class Generated:
    """A generated continuation."""

    ids: tuple[int, ...]
    """New token ids, the stopping token not included."""
    finish_reason: str
    """eos_token, stop or length."""


@dataclass(frozen=True, kw_only=True)
class StoppingCriteria:
    """Conditions that end a sequence."""

    max_new_tokens: int
    stop_id: int | None = None
    """Token that ends a sequence."""
    stop_ids: tuple[int, ...] = ()
    """Further ones: chat models end a turn and a document with different tokens."""
    max_positions: int = sys.maxsize
    """Maximum length of a sequence, prompt included."""
    is_over: StopCondition | None = None
    """Stop condition, checked after every token."""


class Decoding:
    """One batch of ``num_samples`` sequences per prompt.

    There is at least one prompt. All have the same shared prefix, if any, and ``prefix`` is its KV cache.
    """

    def __init__(
        self,
        stage: Stage,
        prompts: Sequence[Prompt],
        num_samples: int,
        limits: StoppingCriteria,
        prefix: StaticCache | None = None,
    ) -> None:
        self._stage, self._limits, self._prefix = stage, limits, prefix
        self._prefix_len = prefix.length if prefix else 0
        self._suffixes = [prompt.ids[self._prefix_len :] for prompt in prompts]
        self._sequences = [
            _Sequence(f"{prompt.name}/{sample}", room=limits.max_positions - len(prompt.ids))
            for prompt in prompts
            for sample in range(num_samples)
        ]
        self._prompts, self._switch_len = prompts, stage.model.config.switch_len
        self._sources = [row for row in range(len(prompts)) for _ in range(num_samples)]
        self._longest = max(map(len, self._suffixes))

    def run(self, sampling: SamplingConfig, batch_tokens: int) -> list[Generated]:
        """Generate to the end; prefill passes hold at most ``batch_tokens``, or a single longer prompt."""
        limits, sequences = self._limits, self._sequences
        rows = list(range(len(sequences)))
        logits = self._prefill(batch_tokens)
        for step in range(limits.max_new_tokens):
            chosen = self._sample(logits, [sequences[row].name for row in rows], sampling, step)
            for row, token in zip(rows, chosen, strict=True):
                sequences[row].add(token, limits)
            running = [index for index, row in enumerate(rows) if not sequences[row].finish_reason]
            if not running or step + 1 == limits.max_new_tokens:
                break
            if 2 * len(running) <= len(rows):
                self._keep(running)
                rows, chosen = [rows[index] for index in running], [chosen[index] for index in running]
            logits = self._decode(chosen)
            if self._switch_len:
                self._recompute(rows, logits)
        return [
            Generated(ids=tuple(sequence.ids), finish_reason=sequence.finish_reason or "length")
            for sequence in sequences
        ]

    def _sample(
        self, logits_bv: Tensor | None, names: Sequence[str], sampling: SamplingConfig, step: int
    ) -> list[int]:
        """The next token of every row, known to all ranks."""
        chosen_b = None
        if logits_bv is not None:
            exact = logits_bv.double().cpu().numpy()
            drawn = [uniform(sampling.seed, name, step) for name in names]
            picks = [choose(row, sampling, number) for row, number in zip(exact, drawn, strict=True)]
            chosen_b = self._tensor(picks)
        return list(self._stage.broadcast(chosen_b, self._tensor([0] * len(names))).tolist())

    def _prefill(self, batch_tokens: int) -> Tensor | None:
        """Prefill each prompt once; returns logits [B, V] on the last stage."""
        self._batch_tokens = batch_tokens
        cache, logits = self._prefill_all(self._suffixes)
        lengths = self._tensor([len(self._suffixes[row]) for row in self._sources])
        self._position_b = lengths - 1 + self._prefix_len
        columns = torch.arange(self._longest, device=self._stage.device)
        self._valid_bs = columns >= self._longest - lengths[:, None]
        self._cache = cache.fork(self._sources)
        return None if logits is None else logits[self._tensor(self._sources)]

    def _prefill_all(self, prompts: Sequence[Sequence[int]]) -> tuple[StaticCache, Tensor | None]:
        """As ``_prefill_batch``, in batches within the token budget."""
        step = max(self._batch_tokens // self._longest, 1)
        parts = [prompts[start : start + step] for start in range(0, len(prompts), step)]
        caches, logits = zip(*map(self._prefill_batch, parts), strict=True)
        return StaticCache.joined(caches), None if logits[0] is None else torch.cat(logits)

    def _prefill_batch(self, prompts: Sequence[Sequence[int]]) -> tuple[StaticCache, Tensor | None]:
        """Cache of some prompts, and on the last stage their logits [B, V]."""
        longest = self._longest
        padding = [longest - len(ids) for ids in prompts]
        ids = [[0] * pad + list(prompt) for pad, prompt in zip(padding, prompts, strict=True)]
        columns = torch.arange(longest, device=self._stage.device)
        padding_b1 = self._tensor(padding)[:, None]
        valid_bs = columns >= padding_b1
        itself_ss = torch.eye(longest, dtype=torch.bool, device=self._stage.device)
        mask_bss = valid_bs[:, None, :].expand(-1, longest, -1).tril() | itself_ss
        cache = self._stage.cache(longest + self._limits.max_new_tokens)
        positions_bs = (columns - padding_b1).clamp(min=0) + self._prefix_len
        logits = self._forward(self._tensor(ids), positions_bs, mask_bss[:, None], cache)
        return cache, logits

    def _decode(self, chosen: Sequence[int]) -> Tensor | None:
        """Decode one token per sequence; returns logits [B, V] on the last stage."""
        self._position_b = self._position_b + 1
        self._valid_bs = functional.pad(self._valid_bs, (0, 1), value=True)
        ids_b1, mask = self._tensor(chosen)[:, None], self._valid_bs[:, None, None, :]
        return self._forward(ids_b1, self._position_b[:, None], mask, self._cache)

    def _recompute(self, rows: Sequence[int], logits_bv: Tensor | None) -> None:
        """Prefill again the sequences that have just crossed LongRoPE's switch length."""
        ids = [[*self._prompts[self._sources[row]].ids, *self._sequences[row].ids] for row in rows]
        indices = [
            index
            for index, (row, tokens) in enumerate(zip(rows, ids, strict=True))
            if len(tokens) == self._switch_len + 1 and not self._sequences[row].finish_reason
        ]
        if not indices:
            return
        self._longest = self._cache.length
        cache, fresh = self._prefill_all([ids[index] for index in indices])
        self._cache.replace(indices, cache)
        if logits_bv is not None and fresh is not None:
            logits_bv[self._tensor(indices)] = fresh

    def _forward(
        self, ids_bs: Tensor, positions_bs: Tensor, mask: Tensor, cache: StaticCache
    ) -> Tensor | None:
        options: dict[str, Any] = {"mask": mask, "cache": cache}
        if self._stage.model.config.mamba is not None:  # its prompts come one by one, without padding
            del options["mask"]
        if self._prefix is not None:
            branches = Branches(self._prefix, cache, mask)
            options = {"cache": branches, "attend": branches.attend}
        if ids_bs.shape[1] > 1:  # of a prompt only the last state counts
            options["wanted"] = self._tensor([ids_bs.shape[1] - 1])
        hidden_bsh = self._stage.hidden(ids_bs, positions=positions_bs, **options)
        return None if hidden_bsh is None else self._stage.logits(hidden_bsh[:, -1])

    def _keep(self, indices: Sequence[int]) -> None:
        """Drop all other rows."""
        kept = self._tensor(indices)
        self._cache = self._cache.fork(indices)
        self._position_b, self._valid_bs = self._position_b[kept], self._valid_bs[kept]

    def _tensor(self, values: Sequence[int] | Sequence[Sequence[int]]) -> Tensor:
        return torch.tensor(values, dtype=torch.int64, device=self._stage.device)


class _Sequence:
    def __init__(self, name: str, room: int) -> None:
        self.name, self._max_new_tokens = name, room
        self.ids: list[int] = []
        self.finish_reason = ""

    def add(self, token: int, limits: StoppingCriteria) -> None:
        """Append a token, unless the sequence has finished."""
        if self.finish_reason:
            return
        if token == limits.stop_id or token in limits.stop_ids:
            self.finish_reason = "eos_token"
            return
        self.ids.append(token)
        if limits.is_over is not None and limits.is_over(self.ids):
            self.finish_reason = "stop"
        elif len(self.ids) >= self._max_new_tokens:
            self.finish_reason = "length"
