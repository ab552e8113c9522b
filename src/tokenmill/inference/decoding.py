"""Texts that grow together, a token at a time.

    prompts, padded at their beginning ──prefill──▶ cache ──fork──▶ a row per text ──decode──▶ … ──▶ texts

Texts that are over leave the batch when half of it is. A beginning that all prompts share is read once.
With LongRoPE a text is read anew where it becomes longer than the original sequences of the model.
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

IsOver = Callable[[Sequence[int]], bool]
"""Says of the new token ids of a text whether it is over."""


@dataclass(frozen=True, kw_only=True)
class Prompt:
    """A text to go on with."""

    name: str
    """Name that seeds the draws; unique."""
    ids: tuple[int, ...]
    """Token ids, at least one."""
    num_shared: int = 0
    """First tokens that other prompts begin with too: they are read once for all."""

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
class Limits:
    """When a text ends."""

    max_new_tokens: int
    """Most new tokens."""
    stop_id: int | None = None
    """Token that ends a text."""
    stop_ids: tuple[int, ...] = ()
    """Further ones: chat models end a turn and a document with different tokens."""
    max_positions: int = sys.maxsize
    """Most tokens of a prompt and its text together."""
    is_over: IsOver | None = None
    """Asked after every token."""


class Decoding:
    """One batch of texts.

    Args:
        stage: the model.
        prompts: what to continue, at least one; all with the same shared beginning.
        num_samples: texts per prompt.
        limits: when texts end.
        prefix: what the model has read of the shared beginning; None: there is none.
    """

    def __init__(
        self,
        stage: Stage,
        prompts: Sequence[Prompt],
        num_samples: int,
        limits: Limits,
        prefix: StaticCache | None = None,
    ) -> None:
        self._stage, self._limits, self._prefix = stage, limits, prefix
        self._skipped = prefix.length if prefix else 0
        self._own = [prompt.ids[self._skipped :] for prompt in prompts]
        self._texts = [
            _Text(f"{prompt.name}/{sample}", room=limits.max_positions - len(prompt.ids))
            for prompt in prompts
            for sample in range(num_samples)
        ]
        self._prompts, self._switch_len = prompts, stage.model.config.switch_len
        self._sources = [row for row in range(len(prompts)) for _ in range(num_samples)]
        self._longest = max(map(len, self._own))

    def run(self, sampling: SamplingConfig, batch_tokens: int) -> list[Generated]:
        """Grow the texts until each is over or long enough.

        Args:
            sampling: how the next token is chosen.
            batch_tokens: most positions of a forward pass over the prompts; a longer prompt runs alone.
        """
        limits, texts = self._limits, self._texts
        rows = list(range(len(texts)))
        logits = self._prefill(batch_tokens)
        for step in range(limits.max_new_tokens):
            chosen = self._choose(logits, [texts[row].name for row in rows], sampling, step)
            for row, token in zip(rows, chosen, strict=True):
                texts[row].add(token, limits)
            growing = [place for place, row in enumerate(rows) if not texts[row].finish_reason]
            if not growing or step + 1 == limits.max_new_tokens:
                break
            if 2 * len(growing) <= len(rows):
                self._keep(growing)
                rows, chosen = [rows[place] for place in growing], [chosen[place] for place in growing]
            logits = self._decode(chosen)
            if self._switch_len:
                self._read_anew(rows, logits)
        return [
            Generated(ids=tuple(text.ids), finish_reason=text.finish_reason or "length") for text in texts
        ]

    def _choose(
        self, logits_bv: Tensor | None, names: Sequence[str], sampling: SamplingConfig, step: int
    ) -> list[int]:
        """The next token of every row, known to all ranks."""
        chosen_b = None
        if logits_bv is not None:
            exact = logits_bv.double().cpu().numpy()
            drawn = [uniform(sampling.seed, name, step) for name in names]
            picks = [choose(row, sampling, number) for row, number in zip(exact, drawn, strict=True)]
            chosen_b = self._tensor(picks)
        return list(self._stage.everywhere(chosen_b, self._tensor([0] * len(names))).tolist())

    def _prefill(self, batch_tokens: int) -> Tensor | None:
        """Read the prompts, each once; gives logits [B, V] on the last stage."""
        self._batch_tokens = batch_tokens
        cache, logits = self._read_all(self._own)
        lengths = self._tensor([len(self._own[row]) for row in self._sources])
        self._position_b = lengths - 1 + self._skipped
        columns = torch.arange(self._longest, device=self._stage.device)
        self._held_bs = columns >= self._longest - lengths[:, None]
        self._cache = cache.fork(self._sources)
        return None if logits is None else logits[self._tensor(self._sources)]

    def _read_all(self, prompts: Sequence[Sequence[int]]) -> tuple[StaticCache, Tensor | None]:
        """As ``_read``, in parts that are not too large."""
        step = max(self._batch_tokens // self._longest, 1)
        parts = [prompts[start : start + step] for start in range(0, len(prompts), step)]
        caches, logits = zip(*map(self._read, parts), strict=True)
        return StaticCache.joined(caches), None if logits[0] is None else torch.cat(logits)

    def _read(self, prompts: Sequence[Sequence[int]]) -> tuple[StaticCache, Tensor | None]:
        """Cache of some prompts, and on the last stage their logits [B, V]."""
        longest = self._longest
        padding = [longest - len(ids) for ids in prompts]
        ids = [[0] * pad + list(own) for pad, own in zip(padding, prompts, strict=True)]
        columns = torch.arange(longest, device=self._stage.device)
        padding_b1 = self._tensor(padding)[:, None]
        held_bs = columns >= padding_b1
        itself_ss = torch.eye(longest, dtype=torch.bool, device=self._stage.device)
        mask_bss = held_bs[:, None, :].expand(-1, longest, -1).tril() | itself_ss
        cache = self._stage.cache(longest + self._limits.max_new_tokens)
        positions_bs = (columns - padding_b1).clamp(min=0) + self._skipped
        logits = self._forward(self._tensor(ids), positions_bs, mask_bss[:, None], cache)
        return cache, logits

    def _decode(self, chosen: Sequence[int]) -> Tensor | None:
        """Read one more token per text; gives logits [B, V] on the last stage."""
        self._position_b = self._position_b + 1
        self._held_bs = functional.pad(self._held_bs, (0, 1), value=True)
        ids_b1, mask = self._tensor(chosen)[:, None], self._held_bs[:, None, None, :]
        return self._forward(ids_b1, self._position_b[:, None], mask, self._cache)

    def _read_anew(self, rows: Sequence[int], logits_bv: Tensor | None) -> None:
        """Read texts from their beginning that are now longer than the original sequences, by one token."""
        ids = [[*self._prompts[self._sources[row]].ids, *self._texts[row].ids] for row in rows]
        places = [
            place
            for place, (row, own) in enumerate(zip(rows, ids, strict=True))
            if len(own) == self._switch_len + 1 and not self._texts[row].finish_reason
        ]
        if not places:
            return
        self._longest = self._cache.length
        cache, fresh = self._read_all([ids[place] for place in places])
        self._cache.replace(places, cache)
        if logits_bv is not None and fresh is not None:
            logits_bv[self._tensor(places)] = fresh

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

    def _keep(self, places: Sequence[int]) -> None:
        """Let go of rows whose texts are over."""
        kept = self._tensor(places)
        self._cache = self._cache.fork(places)
        self._position_b, self._held_bs = self._position_b[kept], self._held_bs[kept]

    def _tensor(self, values: Sequence[int] | Sequence[Sequence[int]]) -> Tensor:
        return torch.tensor(values, dtype=torch.int64, device=self._stage.device)


class _Text:
    """A text that grows."""

    def __init__(self, name: str, room: int) -> None:
        self.name, self._room = name, room
        self.ids: list[int] = []
        self.finish_reason = ""

    def add(self, token: int, limits: Limits) -> None:
        """One more token, unless the text is over."""
        if self.finish_reason:
            return
        if token == limits.stop_id or token in limits.stop_ids:
            self.finish_reason = "eos_token"
            return
        self.ids.append(token)
        if limits.is_over is not None and limits.is_over(self.ids):
            self.finish_reason = "stop"
        elif len(self.ids) >= self._room:
            self.finish_reason = "length"
