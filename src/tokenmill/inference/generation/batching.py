"""Continuous batching: sequences join and leave at any step, and each forward pass serves all running ones.

    waiting ──pages free──▶ chunked prefill ──▶ decode, one token per step ──▶ finished
       ▲                                                  │
       └──── preempted: older sequences need its pages ◀──┘

The server, batch jobs, rollouts and the Python API generate text by adding requests to a ``Batcher`` and
calling ``step`` in a loop. A *page* is a fixed-size block of the KV cache.

Apart from rounding, a sequence's output depends only on its request: sampling is seeded by the request's name
and the token index, and no sequence attends to another. Draft tokens (see ``speculation``) are verified in
the same forward pass, and drafting pauses while it is slower than plain decoding (see ``throttle``). With
LongRoPE, a sequence is prefilled again when it outgrows the model's original context length.
"""

import contextlib
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Protocol, Self

import torch
from torch import Tensor

from tokenmill.errors import ConfigError, ContextLengthError, GangError, InputError
from tokenmill.inference.engine_protocol import EngineLike
from tokenmill.inference.generation.next_tokens import SequenceStep, sample_on_device, sample_on_host
from tokenmill.inference.generation.paged_model import PagedModel, SequenceInput, uses_gpu
from tokenmill.inference.generation.pages import MAX_ROWS, PAGE_SIZE, Pages
from tokenmill.inference.generation.sequences import SequenceState, TextRequest
from tokenmill.inference.gpu.cache import fitting_tokens
from tokenmill.inference.gpu.sizes import pass_tokens
from tokenmill.inference.prefix import PagedPrefix
from tokenmill.inference.speculative.speculation import DraftTokens
from tokenmill.inference.speculative.throttle import Clock, DraftThrottle, StepTiming


@dataclass(frozen=True, kw_only=True)
class ScheduledSequence:
    """Sequence scheduled for the next forward pass."""

    text: SequenceState
    end: int
    """The number of the sequence's tokens in the KV cache after the pass, not counting draft tokens."""
    num_guesses: int = 0
    """The maximum number of draft tokens that may follow the scheduled tokens."""
    is_paused: bool = False
    """Whether drafting is paused. ``num_guesses`` is then 0, and the draft should do as little as it can."""

    @property
    def is_complete(self) -> bool:
        """Whether the pass reaches the end of the sequence, which then gets a new token."""
        return self.end == self.text.num_tokens

    def model_input(self, guesses: DraftTokens) -> SequenceInput:
        """Return the scheduled tokens, followed by the draft tokens."""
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
        switch_len: optional. The length at which a draft model's LongRoPE switches to its long factors.
        engine: optional. The engine of a draft model, whose KV cache shares the GPU's memory.
        engines: optional. Further engines with a KV cache, such as those of MTP layers.
        observe: optional. A method that gets the hidden states of each pass, as in ``PagedModel``.
        state_bytes: optional. The bytes of hidden states that the draft stores for each cached token.
        lookahead: optional. The number of later tokens on which the draft's KV cache depends at a position.
            Sequences share a page only if these tokens are equal too.
        close: optional. A method that frees the draft model's KV cache.
        is_typical: optional. Whether the draft uses typical acceptance. Drafting is then never paused for a
            request that samples, because the output for its seed would depend on timing.
    """

    num_tokens: int

    def begin(self, num_pages: int, vocab_size: int) -> None:
        """Prepare for a target model with this many KV cache pages and this vocabulary size."""

    def guess(self, planned: Sequence[ScheduledSequence]) -> list[DraftTokens]:
        """Propose draft tokens for each sequence. A sequence that gets no new token gets no drafts."""


def check_speculation(engine: EngineLike) -> None:
    """Raise ConfigError for a model that cannot roll back a rejected draft token."""
    if (mixer := engine.model.config.recurrent) is not None:
        raise ConfigError(
            f"speculative decoding does not work with {mixer.title}, whose state cannot be rolled back",
            where="--draft",
            expected="a model and a draft model without recurrent layers",
            fix="omit --draft",
        )


@contextlib.contextmanager
def _isolating(sequence: SequenceState, kind: type[Exception]) -> Iterator[None]:
    """Turn an exception in the block into a failure of this one sequence, if its request is isolated.

    For other requests, and for a GangError, the exception propagates.
    """
    try:
        yield
    except kind as error:
        if not sequence.request.is_isolated or isinstance(error, GangError):
            raise
        sequence.finish_reason = "error"
        sequence.error = f"{type(error).__name__}: {error}"


def _choose_clock(engine: EngineLike, clock: Clock) -> Callable[[], float] | None:
    """Replace the clock auto by the thread's CPU time if that covers a step, and otherwise by wall time.

    On a CPU, the calling thread works during the whole step, and its CPU time leaves out other processes.
    """
    if clock != "auto":
        return clock
    waits = engine.stage.device.type != "cpu" or engine.model.layout.model.size > 1
    return time.perf_counter if waits else time.thread_time


def _describe_step(steps: Sequence[SequenceStep], seconds: float) -> StepTiming:
    """Count the draft tokens of a finished step. A sequence whose sampling failed has an empty path."""
    return StepTiming(
        seconds=seconds,
        num_sequences=len(steps),
        num_proposed=sum(len(step.guesses.ids) for step in steps),
        num_accepted=sum(len(step.path[1:]) for step in steps),
    )


class Batcher:
    """The continuous batching scheduler of one model. As a context manager, it closes itself.

    On a GPU with ``cache_tokens: 0``, the KV cache takes all free memory. Each rank of a sharded model has
    its own batcher, and all make the same calls in the same order. The weights must not change or move while
    the batcher is open.

    Args:
        max_rows: maximum number of running sequences.
        draft: proposer for speculative decoding. With None, each sequence gets one token per step.
        cache_range: minimum and maximum size of the KV cache in tokens, with 0 for no bound. If they
            conflict, the minimum wins.
        clock: returns the time in seconds, by which drafting is compared with plain decoding. With None,
            drafting is never paused. With auto, the clock suits the device. The ranks of a sharded model
            must agree on the pauses, so only a ``LeadingBatcher`` uses the clock there.

    Raises:
        ConfigError: there is a draft for a recurrent model, or the KV cache does not fit into the GPU.

    Attributes:
        batch_tokens: maximum number of tokens in one forward pass.
        cache_tokens: capacity of the KV cache, in tokens.
        max_tokens: maximum length of a sequence, prompt included.
        num_preempted: number of preemptions, each of which costs a new prefill.
        num_steps: number of sampling steps, summed over sequences.
        num_proposed: number of draft tokens that the model has verified.
        num_guessed: number of accepted draft tokens.
        num_paused: number of those ``num_steps`` in which drafting was paused.
        is_drafting: whether the next step uses draft tokens.
    """

    _leads_ranks = False

    def __init__(
        self,
        engine: EngineLike,
        *,
        max_rows: int = MAX_ROWS,
        draft: Draft | None = None,
        cache_range: tuple[int, int] | None = None,
        clock: Clock = "auto",
    ) -> None:
        if draft is not None:
            check_speculation(engine)
        # Prefix caching does not work for recurrent models, because pages do not hold recurrent states.
        self._caches_prefixes = engine.model.config.recurrent is None
        self.engine = engine
        self._max_rows = max_rows
        self._draft = draft
        self.num_preempted = 0
        self.num_steps = 0
        self.num_proposed = 0
        self.num_guessed = 0
        self.num_paused = 0
        self.is_drafting = draft is not None
        decides_pauses = draft is not None and (self._leads_ranks or engine.model.layout.model.size == 1)
        self._clock = _choose_clock(engine, clock) if decides_pauses else None
        self._throttle = DraftThrottle()
        self.batch_tokens = engine.batch_tokens
        self._is_closed = False
        if engine.stage.device.type == "cuda" and not engine.config.batch_tokens:
            self.batch_tokens = pass_tokens(engine.model.config, engine.stage.dtype.itemsize)
        draft_engine = getattr(draft, "engine", None)
        engines = [engine] if draft_engine is None else [engine, draft_engine]
        engines += getattr(draft, "engines", ())
        self._lookahead: int = getattr(draft, "lookahead", 0)
        for model_engine in engines:  # run the check before the KV cache takes all free memory
            model_engine.check_first_step()
        with self._on_device():
            min_tokens, max_tokens = cache_range or (0, 0)
            num_pages = -(-self._cache_size(engines, min_tokens, max_tokens) // PAGE_SIZE)
            self._pages = Pages(num_pages)
            self._model = PagedModel(engine, num_pages, observe=getattr(draft, "observe", None))
            if draft is not None:
                draft.begin(num_pages, engine.vocab_size)
        self.cache_tokens = num_pages * PAGE_SIZE
        self.max_tokens = min(engine.seq_len, self.cache_tokens)
        # The sequence lengths at which LongRoPE switches to its long factors, in the model or its draft
        # model.
        self._switches = sorted({engine.model.config.switch_len, getattr(draft, "switch_len", 0)} - {0})
        self._waiting: deque[SequenceState] = deque()
        self._running: list[SequenceState] = []

    def _cache_size(self, engines: Sequence[EngineLike], minimum: int, maximum: int) -> int:
        """Choose the capacity of the KV cache, in tokens."""
        engine = self.engine
        draft = self._draft
        size = engine.cache_tokens
        if engine.stage.device.type == "cuda" and not engine.config.cache_tokens:
            size = fitting_tokens(
                engines,
                num_tokens=self.batch_tokens,
                num_rows=self._max_rows,
                num_drafts=draft.num_tokens if draft else 0,
                minimum=minimum,
                extra_token_bytes=getattr(draft, "state_bytes", 0),
            )
        return max(min(size, maximum or size), minimum)

    def _on_device(self) -> contextlib.AbstractContextManager[object]:
        """Return a context in which the model's GPU is current, since each thread has its own setting."""
        device = self.engine.stage.device
        return torch.cuda.device(device) if device.type == "cuda" else contextlib.nullcontext()

    def close(self) -> None:
        """Cancel all sequences, and free the KV caches and CUDA graphs.

        The ranks of a sharded model must call this before they disconnect.
        """
        for sequence in (*self._running, *self._waiting):
            sequence.finish_reason = "cancelled"
            sequence.pages = []
            sequence.state = None
        self._running = []
        self._waiting = deque()
        self._is_closed = True
        self._model.close()
        if close_draft := getattr(self._draft, "close", None):
            close_draft()
        # Freeing memory waits for the GPU, which after an error may itself wait for another rank.
        may_block = sys.exception() is not None and self.engine.model.layout.everyone.size > 1
        if self.engine.stage.device.type == "cuda" and not may_block:
            torch.cuda.empty_cache()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def num_waiting(self) -> int:
        """The number of queued sequences, which are new or were preempted."""
        return len(self._waiting)

    @property
    def num_growing(self) -> int:
        """The number of running sequences, in prefill or decode."""
        return len(self._running)

    @property
    def acceptance_rate(self) -> float | None:
        """The share of the verified draft tokens that were accepted, or None if there were none."""
        return self.num_guessed / self.num_proposed if self.num_proposed else None

    def check(self, request: TextRequest) -> None:
        """Validate a request.

        Raises:
            ConfigError: a value of the sampling is invalid.
            InputError: the prompt is empty, too long, or holds an id outside the vocabulary.
        """
        request.sampling.check()
        if len(request.ids) >= self.max_tokens:
            is_cache_too_small = len(request.ids) < self.engine.seq_len
            raise ContextLengthError(
                "a prompt does not fit into the KV cache"
                if is_cache_too_small
                else "a prompt is longer than the model's limit, or leaves no room for a new token",
                where=request.name,
                expected=f"at most {self.max_tokens - 1} tokens",
                got=f"{len(request.ids)} tokens",
                fix="shorten the prompt, or raise cache_tokens"
                if is_cache_too_small
                else "shorten the prompt",
            )
        self.engine.check_prompt(request.name, request.ids)
        if request.max_new_tokens < 1:
            raise InputError(
                "the request asks for no new tokens", where="max_new_tokens", expected="1 or more"
            )

    def add(self, request: TextRequest) -> SequenceState:
        """Validate a request with ``check``, queue it, and return the state of its sequence."""
        self.check(request)
        sequence = SequenceState(request)
        self.add_text(sequence)
        return sequence

    def add_text(self, text: SequenceState) -> None:
        """Queue a sequence whose request was already checked."""
        if self._is_closed:
            raise InputError("the batcher is closed", where=text.request.name, fix="make a new Batcher")
        self._waiting.append(text)

    def cancel(self, text: SequenceState) -> None:
        """Abort a sequence."""
        if not text.finish_reason:
            text.finish_reason = "cancelled"
            self._remove(text)
            if text in self._waiting:
                self._waiting.remove(text)

    @contextlib.contextmanager
    def scratch(self, num_tokens: int) -> Iterator[PagedPrefix]:
        """Provide a KV cache for prefilling one sequence between two steps, for example to score it.

        A GPU has no memory for a second KV cache. There the pages are borrowed from the batcher's cache,
        which may preempt running sequences.
        """
        num_pages = -(-num_tokens // PAGE_SIZE)
        pages = list[int]()
        borrows = uses_gpu(self.engine) and num_tokens <= self.cache_tokens
        while borrows and len(pages) < num_pages:
            if (page := self._pages.take()) is None:
                self._preempt(self._running[-1])
            else:
                pages.append(page)
        try:
            with self._on_device(), torch.inference_mode():
                borrowed = (self._model.settled_memory(), pages) if borrows else None
                yield PagedPrefix(self.engine.stage, num_tokens, borrowed)
        finally:
            self._pages.release(pages)
            self._model.forget(pages)

    @torch.inference_mode()
    def step(self) -> list[SequenceState]:
        """Run one forward pass, and return the sequences that got new tokens or finished."""
        scheduled = self._schedule()
        if not scheduled:
            return []
        has_prefill = any(entry.text.num_left > 1 for entry in scheduled)
        began = self._clock() if self._clock else 0.0
        with self._on_device():
            drafts = [DraftTokens()] * len(scheduled)
            if self._draft is not None:
                scheduled = [self._plan_drafts(entry, self._draft) for entry in scheduled]
                drafts = self._draft.guess(scheduled)
            pairs = list(zip(scheduled, drafts, strict=True))
            logits_rv, states_rh = self._model.forward([entry.model_input(draft) for entry, draft in pairs])
            to_sample = [(entry.text, draft) for entry, draft in pairs if entry.is_complete]
            steps = SequenceStep.of(to_sample, self.max_tokens)
            self._sample(steps, logits_rv, states_rh)
        if self._clock:  # sampling has waited for the GPU, so the time covers the whole pass
            self._throttle.record(None if has_prefill else _describe_step(steps, self._clock() - began))
            self.is_drafting = self._throttle.is_drafting
        # Record what is now in the KV cache, offer it to the prefix cache, and retire finished sequences.
        for entry in scheduled:
            sequence = entry.text
            sequence.num_read = max(sequence.num_read, entry.end)
            if self._caches_prefixes:
                sequence.name_pages(self._pages, self._lookahead)
            if sequence.finish_reason:
                self._remove(sequence)
        return [sequence for sequence, _ in to_sample]

    def _sample(self, steps: Sequence[SequenceStep], logits_rv: Tensor, states_rh: Tensor) -> None:
        """Sample the sequences' next tokens, verifying their draft tokens."""
        if uses_gpu(self.engine):
            self._sample_on_device(steps, logits_rv)
        else:
            for step in steps:
                with _isolating(step.sequence, Exception):
                    sample_on_host([step], logits_rv)
        states = states_rh.unbind()
        for step in steps:
            if step.sequence.error:
                continue
            step.sequence.state = states[step.first_row + step.path[-1]]
            self._model.keep(step.sequence.pages, step.end, step.path[1:])
            # Accepted draft tokens are in the KV cache already, so only the newest token is left to read.
            step.sequence.num_read = step.sequence.num_tokens - 1
            self.num_steps += 1
            self.num_proposed += len(step.guesses.ids)
            self.num_guessed += len(step.path) - 1

    def _sample_on_device(self, steps: Sequence[SequenceStep], logits_rv: Tensor) -> None:
        """Sample all sequences at once on the GPU.

        If that fails for one sequence, the unfinished sequences are sampled one by one to isolate the
        failure.
        """
        group = self.engine.model.layout.model
        try:
            sample_on_device(steps, logits_rv, group)
        except InputError:
            unfinished = [step for step in steps if step.node is not None]
            for step in unfinished:
                with _isolating(step.sequence, InputError):
                    sample_on_device([step], logits_rv, group)

    def _schedule(self) -> list[ScheduledSequence]:
        """Schedule all decodes, then fill the remaining token budget with prefill chunks."""
        # A sequence that has crossed a LongRoPE switch length must be prefilled again with other factors.
        switched = [row for row in self._running if row.num_switches != self._num_switches(row)]
        for sequence in switched:
            self._preempt(sequence)
        decoding = [row for row in self._running if row.num_left == 1]
        # Reserving a page may preempt a later sequence of the list, so check that each is still running.
        scheduled = [
            ScheduledSequence(text=sequence, end=sequence.num_tokens)
            for sequence in decoding
            if sequence in self._running and self._reserve_page(sequence)
        ]
        num_decode_tokens = len(scheduled) * (1 + (self._draft.num_tokens if self._draft else 0))
        budget = max(self.batch_tokens - num_decode_tokens, PAGE_SIZE)
        self._admit()
        pause_positions = {} if self._caches_prefixes else self._fork_prompts()
        prefilling = [row for row in self._running if row.num_left > 1]
        for sequence in prefilling:
            prefill_end = pause_positions.get(sequence, sequence.num_tokens)
            length = min(prefill_end - sequence.num_read, budget)
            if length:
                scheduled.append(ScheduledSequence(text=sequence, end=sequence.num_read + length))
                budget -= length
        return scheduled

    def _fork_prompts(self) -> dict[SequenceState, int]:
        """Prefill identical prompts only once, for a model that has no prefix cache.

        The first sequence with a prompt pauses before its last token. The other sequences wait, and then copy
        its cache.

        Returns:
            The position at which the prefill of each waiting or pausing sequence must stop.
        """
        first_by_prompt = dict[tuple[int, ...], SequenceState]()
        pauses = dict[SequenceState, int]()
        without_output = [row for row in self._running if not row.ids and row.num_tokens > 1]
        for sequence in without_output:
            first = first_by_prompt.setdefault(sequence.request.ids, sequence)
            if first is sequence or sequence.num_read:
                continue
            if first.num_left == 1:
                self._model.fork(first.pages, sequence.pages, first.num_read)
                sequence.num_read = first.num_read
            else:
                pauses[first] = first.num_tokens - 1
                pauses[sequence] = 0
        return pauses

    def _plan_drafts(self, scheduled: ScheduledSequence, draft: Draft) -> ScheduledSequence:
        """Allow a sequence its draft tokens, or mark it as paused."""
        needs_drafts = getattr(draft, "is_typical", False) and scheduled.text.request.sampling.temperature
        if self.is_drafting or needs_drafts:
            return self._reserve_draft_slots(scheduled, draft.num_tokens)
        if scheduled.is_complete:
            self.num_paused += 1
        return ScheduledSequence(text=scheduled.text, end=scheduled.end, is_paused=True)

    def _reserve_draft_slots(self, scheduled: ScheduledSequence, limit: int) -> ScheduledSequence:
        """Reserve slots for up to ``limit`` draft tokens, as length limits and free pages allow."""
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
        while len(sequence.pages) * PAGE_SIZE < sequence.num_tokens + limit:
            page = self._pages.take()
            if page is None:
                break
            sequence.pages.append(page)
        return replace(
            scheduled, num_guesses=min(limit, len(sequence.pages) * PAGE_SIZE - sequence.num_tokens)
        )

    def _reserve_page(self, sequence: SequenceState) -> bool:
        """Allocate a page for a sequence's next token if needed, preempting the newest sequences.

        Returns False if the sequence itself had to be preempted.
        """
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
        """Count the LongRoPE switch lengths that a sequence exceeds."""
        return sum(sequence.num_tokens > switch for switch in self._switches)

    def _admit(self) -> None:
        """Admit waiting sequences in order, while there are pages for their prompts.

        A sequence is skipped for now if another one is still computing its prefix, so that it can reuse that
        prefix later. It keeps its place in the queue, and counts toward ``max_rows``.
        """
        if not self._waiting:
            return
        # The prefix cache keys of the pages that running sequences have not finished computing.
        in_flight = {key for row in self._running for key in row.keys[row.num_read // PAGE_SIZE :]}
        skipped: list[SequenceState] = []
        while self._waiting and len(self._running) + len(skipped) < self._max_rows:
            sequence = self._waiting[0]
            sequence.num_switches = self._num_switches(sequence)
            if self._caches_prefixes:
                sequence.hash_pages(self._lookahead)
            cached_pages = self._pages.find(sequence.keys)
            if len(cached_pages) < len(sequence.keys) and sequence.keys[len(cached_pages)] in in_flight:
                self._pages.release(cached_pages)
                skipped.append(self._waiting.popleft())
                continue
            num_new = -(-sequence.num_tokens // PAGE_SIZE) - len(cached_pages)
            if num_new > self._pages.num_free:
                self._pages.release(cached_pages)
                break
            taken = [self._pages.take() for _ in range(num_new)]
            sequence.begin(
                [*cached_pages, *(page for page in taken if page is not None)], num_known=len(cached_pages)
            )
            in_flight.update(sequence.keys[len(cached_pages) :])
            self._running.append(self._waiting.popleft())
        self._waiting.extendleft(reversed(skipped))

    def _remove(self, sequence: SequenceState) -> None:
        """Take a sequence out of the batch and free its pages."""
        self._pages.release(sequence.pages)
        self._model.forget(sequence.pages)
        sequence.pages = []
        self._running = [row for row in self._running if row is not sequence]
