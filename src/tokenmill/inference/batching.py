"""Continuous batching: sequences join and leave at any step, and each forward pass serves all running ones.

    waiting ──pages free──▶ chunked prefill ──▶ decode, one token per step ──▶ finished
       ▲                                                  │
       └──── preempted: older sequences need its pages ◀──┘

A sequence depends only on its request: sampling is seeded by its name and token index, and no sequence
attends to another. Draft tokens (see ``speculation``) are verified in the same pass. With LongRoPE a sequence
is recomputed when it outgrows the model's original length.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from tokenmill.errors import ConfigError, InputError
from tokenmill.inference.decoding import StopCondition
from tokenmill.inference.engine import Engine
from tokenmill.inference.paged_model import PagedModel, SequenceInput, SequenceOutput
from tokenmill.inference.pages import PAGE_SIZE, Pages, next_key, page_keys
from tokenmill.inference.sampling import Array, SamplingConfig, distribution
from tokenmill.inference.speculation import DraftTokens, SeededSampler, greedy_tokens, new_tokens

MAX_ROWS = 256
"""Default limit on running sequences."""


@dataclass(frozen=True, kw_only=True)
class TextRequest:
    """Generation request."""

    name: str
    """Name that seeds the sampling."""
    ids: tuple[int, ...]
    """Token ids, at least one."""
    max_new_tokens: int
    sampling: SamplingConfig = field(default_factory=SamplingConfig)
    stop_ids: tuple[int, ...] = ()
    """Tokens that end the sequence."""
    is_over: StopCondition | None = None
    """Stop condition, checked after every token."""
    num_top: int | None = None
    """Number of top log-probabilities to return per token, beside the chosen token's; None: none at all."""
    allowed: Callable[[Sequence[int]], npt.NDArray[np.bool_] | None] | None = None
    """Mask [V] of the ids that may follow the new tokens so far, one at least; None: all may."""
    score_temperature: float = 1.0
    """Temperature of the returned log-probabilities."""


@dataclass(frozen=True, kw_only=True)
class TokenScore:
    """Log-probabilities at one position, in nats."""

    logprob: float
    """Of the token."""
    top: tuple[tuple[int, float], ...]
    """Ids and log-probabilities of the most probable tokens."""


class SequenceState:
    """State of a ``request`` in a ``Batcher``.

    Attributes:
        ids: generated tokens, without the stop token.
        scores: their log-probabilities, if requested.
        finish_reason: eos_token, stop, length or cancelled; empty until then.
        state: hidden state [H] that produced the last token.
        pages: page table.
        keys: prefix hashes of the full pages.
        num_read: tokens in the KV cache.
        num_switches: LongRoPE switch lengths that it exceeded when it was last admitted.
    """

    def __init__(self, request: TextRequest) -> None:
        self.request = request
        self.ids: list[int] = []
        self.scores: list[TokenScore] = []
        self.finish_reason = ""
        self.state: Tensor | None = None
        self.pages: list[int] = []
        self.keys: list[bytes] = []
        self.num_read = self.num_switches = 0
        self._num_cached_pages = 0

    @property
    def num_tokens(self) -> int:
        """Prompt tokens plus generated tokens."""
        return len(self.request.ids) + len(self.ids)

    @property
    def num_left(self) -> int:
        """Tokens not yet in the KV cache."""
        return self.num_tokens - self.num_read

    def begin(self, pages: list[int], *, num_known: int) -> None:
        """Assign pages, of which the first ``num_known`` come from the prefix cache."""
        self.pages, self.num_read, self._num_cached_pages = pages, num_known * PAGE_SIZE, num_known

    def name_pages(self, pages: Pages) -> None:
        """Add newly filled pages to the prefix cache."""
        for index in range(self._num_cached_pages, self.num_read // PAGE_SIZE):
            if index == len(self.keys):
                before = self.keys[-1] if self.keys else bytes(self.num_switches)
                self.keys.append(next_key(before, self.part(index * PAGE_SIZE, (index + 1) * PAGE_SIZE)))
            pages.name(self.pages[index], self.keys[index])
            self._num_cached_pages = index + 1

    def part(self, start: int, end: int) -> list[int]:
        """Slice of the prompt and generated tokens."""
        prompt = self.request.ids
        return [*prompt[start:end], *self.ids[max(start - len(prompt), 0) : max(end - len(prompt), 0)]]


@dataclass(frozen=True, kw_only=True)
class ScheduledSequence:
    """Sequence scheduled for the next forward pass."""

    text: SequenceState
    end: int
    """Its tokens in the KV cache after the pass, without draft tokens."""
    num_guesses: int = 0
    """Maximum draft tokens after them."""

    @property
    def is_complete(self) -> bool:
        """Whether the sequence gets a new token."""
        return self.end == self.text.num_tokens

    def model_input(self, guesses: DraftTokens) -> SequenceInput:
        """Scheduled tokens, followed by the draft tokens."""
        sequence = self.text
        return SequenceInput(
            pages=sequence.pages,
            start=sequence.num_read,
            ids=[*sequence.part(sequence.num_read, self.end), *guesses.ids],
            num_scored=len(guesses.ids) + 1 if self.is_complete else 0,
            parents=guesses.parents,
            text_len=sequence.num_tokens,
        )


class Draft(Protocol):
    """Proposer of draft tokens for speculative decoding.

    Attributes:
        num_tokens: maximum draft tokens per step.
        switch_len: optional; that of a draft model's ``TransformerConfig``.
    """

    num_tokens: int

    def begin(self, num_pages: int, vocab_size: int) -> None:
        """Prepare for the target model's number of pages and vocabulary."""

    def guess(self, planned: Sequence[ScheduledSequence]) -> list[DraftTokens]:
        """Draft tokens for each sequence; none for those that get no new token."""


def check_speculation(engine: Engine) -> None:
    """Raise ConfigError for a model that cannot roll back a rejected draft token."""
    if engine.model.config.mamba is not None:
        raise ConfigError(
            "speculative decoding with Mamba-2, whose state cannot be rolled back",
            where="--draft",
            expected="a model and a draft whose blocks all attend",
            fix="leave out --draft",
        )


class Batcher:
    """Continuous batching scheduler of one model.

    Args:
        max_rows: maximum running sequences.
        draft: proposer for speculative decoding; None: one token per sequence and step.
        cache_range: minimum and maximum tokens of the KV cache; the minimum wins.

    Raises:
        ConfigError: there is a draft for a model with Mamba-2.

    Attributes:
        max_tokens: maximum length of a sequence, prompt included.
        num_preempted: preemptions, each of which costs a new prefill.
        num_steps: sampling steps, summed over sequences.
        num_guessed: accepted draft tokens.
    """

    def __init__(
        self,
        engine: Engine,
        *,
        max_rows: int = MAX_ROWS,
        draft: Draft | None = None,
        cache_range: tuple[int, int] | None = None,
    ) -> None:
        if draft is not None:
            check_speculation(engine)
        self._caches_prefixes = engine.model.config.mamba is None  # pages hold no Mamba state
        self.engine, self._max_rows, self._draft = engine, max_rows, draft
        self.num_preempted = self.num_steps = self.num_guessed = 0
        least, most = cache_range or (0, engine.cache_tokens)
        num_pages = -(-max(least, min(engine.cache_tokens, most)) // PAGE_SIZE)
        self.max_tokens = min(engine.seq_len, num_pages * PAGE_SIZE)
        self._pages, self._model = Pages(num_pages), PagedModel(engine, num_pages)
        switches = {engine.model.config.switch_len}
        if draft is not None:
            draft.begin(num_pages, engine.vocab_size)
            switches.add(getattr(draft, "switch_len", 0))
        self._switches = sorted(switches - {0})
        self._waiting: deque[SequenceState] = deque()
        self._running: list[SequenceState] = []

    @property
    def num_waiting(self) -> int:
        """Sequences that are not yet admitted, or preempted."""
        return len(self._waiting)

    @property
    def num_growing(self) -> int:
        """Sequences in prefill or decode."""
        return len(self._running)

    def check(self, request: TextRequest) -> None:
        """Validate a request.

        Raises:
            ConfigError: a value of the sampling is invalid.
            InputError: the prompt is empty, too long, or holds an id outside the vocabulary.
        """
        request.sampling.check()
        self.engine.check_prompt(request.name, request.ids)
        if len(request.ids) >= self.max_tokens:
            raise InputError(
                "a prompt does not fit into the KV cache",
                where=request.name,
                expected=f"at most {self.max_tokens - 1} tokens",
                got=f"{len(request.ids)} tokens",
                fix="shorten the prompt, or raise cache_tokens",
            )
        if request.max_new_tokens < 1:
            raise InputError("no new token is asked for", where="max_new_tokens", expected="1 or more")

    def add(self, request: TextRequest) -> SequenceState:
        """Queue a request for the next calls of ``step``; raises what ``check`` raises."""
        self.check(request)
        sequence = SequenceState(request)
        self.add_text(sequence)
        return sequence

    def add_text(self, text: SequenceState) -> None:
        """Queue a sequence whose request was already checked."""
        self._waiting.append(text)

    def cancel(self, text: SequenceState) -> None:
        """Abort a sequence."""
        if not text.finish_reason:
            text.finish_reason = "cancelled"
            self._remove(text)
            if text in self._waiting:
                self._waiting.remove(text)

    @torch.inference_mode()
    def step(self) -> list[SequenceState]:
        """Run one forward pass; returns the sequences that got new tokens or finished."""
        scheduled = self._schedule()
        if not scheduled:
            return []
        guesses = [DraftTokens()] * len(scheduled)
        if self._draft is not None:
            scheduled = [self._reserve_draft_slots(each, self._draft.num_tokens) for each in scheduled]
            guesses = self._draft.guess(scheduled)
        scores = self._model.read(
            [each.model_input(draft) for each, draft in zip(scheduled, guesses, strict=True)]
        )
        complete = [each.text for each in scheduled if each.is_complete]
        for each, draft, output in zip(scheduled, guesses, scores, strict=True):
            sequence = each.text
            sequence.num_read = each.end
            if each.is_complete:
                self._sample(sequence, draft, output)
                sequence.num_read = max(each.end, sequence.num_tokens - 1)  # accepted drafts are cached
            if self._caches_prefixes:
                sequence.name_pages(self._pages)
            if sequence.finish_reason:
                self._remove(sequence)
        return complete

    def _schedule(self) -> list[ScheduledSequence]:
        """Schedule all decodes, then fill the remaining token budget with prefill chunks."""
        for row in [row for row in self._running if row.num_switches != self._num_switches(row)]:
            self._preempt(row)
        decoding = [row for row in self._running if row.num_left == 1]
        scheduled = [
            ScheduledSequence(text=sequence, end=sequence.num_tokens)
            for sequence in decoding
            if sequence in self._running and self._reserve_page(sequence)
        ]
        num_decoded = len(scheduled) * (1 + (self._draft.num_tokens if self._draft else 0))
        budget = max(self.engine.batch_tokens - num_decoded, PAGE_SIZE)
        self._admit()
        for sequence in [row for row in self._running if row.num_left > 1]:
            length = min(sequence.num_left, budget)
            if length:
                scheduled.append(ScheduledSequence(text=sequence, end=sequence.num_read + length))
                budget -= length
        return scheduled

    def _reserve_draft_slots(self, scheduled: ScheduledSequence, limit: int) -> ScheduledSequence:
        """Allow as many draft tokens as the length limits and the free pages do."""
        sequence = scheduled.text
        if not scheduled.is_complete:
            return scheduled
        limit = min(
            limit,
            sequence.request.max_new_tokens - len(sequence.ids) - 1,
            self.max_tokens - sequence.num_tokens - 1,
        )
        for switch in self._switches[sequence.num_switches :]:  # tokens beyond it need other RoPE factors
            limit = min(limit, switch - sequence.num_tokens)
        while (
            len(sequence.pages) * PAGE_SIZE < sequence.num_tokens + limit
            and (page := self._pages.take()) is not None
        ):
            sequence.pages.append(page)
        return replace(
            scheduled, num_guesses=min(limit, len(sequence.pages) * PAGE_SIZE - sequence.num_tokens)
        )

    def _reserve_page(self, sequence: SequenceState) -> bool:
        """Allocate a page if needed, preempting the newest sequences; False if this one was preempted."""
        while len(sequence.pages) * PAGE_SIZE < sequence.num_tokens:
            page = self._pages.take()
            if page is not None:
                sequence.pages.append(page)
                continue
            last = self._running[-1]
            self._preempt(last)
            if last is sequence:
                return False
        return True

    def _preempt(self, sequence: SequenceState) -> None:
        """Free a sequence's pages and put it at the front of the queue."""
        self._remove(sequence)
        sequence.begin([], num_known=0)
        self._waiting.appendleft(sequence)
        self.num_preempted += 1

    def _num_switches(self, sequence: SequenceState) -> int:
        """Number of LongRoPE switch lengths that a sequence exceeds."""
        return sum(sequence.num_tokens > switch for switch in self._switches)

    def _admit(self) -> None:
        """Admit waiting sequences in order, while there are pages for their prompts."""
        in_flight = {key for row in self._running for key in row.keys[row.num_read // PAGE_SIZE :]}
        while self._waiting and len(self._running) < self._max_rows:
            sequence = self._waiting[0]
            sequence.num_switches = self._num_switches(sequence)
            salt = bytes(sequence.num_switches)  # pages are shared only under the same RoPE factors
            if self._caches_prefixes:  # the last token is always computed, for its logits
                sequence.keys = page_keys(sequence.part(0, sequence.num_tokens - 1), salt)
            cached = self._pages.find(sequence.keys)
            num_new = -(-sequence.num_tokens // PAGE_SIZE) - len(cached)
            awaits_prefix = len(cached) < len(sequence.keys) and sequence.keys[len(cached)] in in_flight
            if awaits_prefix or num_new > self._pages.num_free:
                self._pages.release(cached)
                return
            taken = [self._pages.take() for _ in range(num_new)]
            sequence.begin([*cached, *(page for page in taken if page is not None)], num_known=len(cached))
            in_flight.update(sequence.keys[len(cached) :])
            self._running.append(self._waiting.popleft())

    def _sample(self, sequence: SequenceState, guesses: DraftTokens, output: SequenceOutput) -> None:
        """Sample a sequence's next tokens, verifying its draft tokens."""
        request = sequence.request

        def logits_of(node: int) -> Array:
            row = output.logits[node].cpu()
            # a conversion by torch would wake its other threads
            logits_v = (row if row.dtype == torch.float32 else row.double()).numpy()
            mask = request.allowed(sequence.ids) if request.allowed else None
            return logits_v if mask is None else np.where(mask, logits_v, -np.inf)

        path, end, sampling = list[int](), sequence.num_tokens, request.sampling
        if sampling.temperature:
            draws = SeededSampler(seed=sampling.seed, name=request.name)
            tokens = new_tokens(
                lambda at: distribution(logits_of(at), sampling), guesses, len(sequence.ids), draws
            )
        else:
            tokens = greedy_tokens(logits_of, guesses)
        for node, token in tokens:
            path.append(node)
            self._add_token(sequence, token, output.logits[node])
            if sequence.finish_reason:
                break
        sequence.state = output.states[path[-1]]
        self._model.keep(sequence.pages, end, path[1:])
        self.num_steps += 1
        self.num_guessed += len(path) - 1

    def _add_token(self, sequence: SequenceState, token: int, logits_v: Tensor) -> None:
        """Append a token, and set the finish reason if it ends the sequence."""
        request = sequence.request
        if token in request.stop_ids:
            sequence.finish_reason = "eos_token"
            return
        if request.num_top is not None:
            logprobs = (logits_v.double() / request.score_temperature).log_softmax(dim=-1)
            values, ids = logprobs.topk(request.num_top)
            top = tuple(zip(ids.tolist(), values.tolist(), strict=True))
            sequence.scores.append(TokenScore(logprob=float(logprobs[token]), top=top))
        sequence.ids.append(token)
        if request.is_over is not None and request.is_over(sequence.ids):
            sequence.finish_reason = "stop"
        elif len(sequence.ids) >= request.max_new_tokens or sequence.num_tokens >= self.max_tokens:
            sequence.finish_reason = "length"

    def _remove(self, sequence: SequenceState) -> None:
        """Take a sequence out of the batch and free its pages."""
        self._pages.release(sequence.pages)
        self._model.forget(sequence.pages)
        sequence.pages = []
        self._running = [row for row in self._running if row is not sequence]
