"""Run a model in one thread that batches all requests of a server.

The HTTP handlers run in the event loop. They put sequences into a queue, the model's thread generates tokens
for all of them in a batch, and it wakes each handler after a step::

    handlers (event loop) ──queue──▶ thread: Batcher.step() ──▶ each request's own event ──▶ handlers

Each admitted HTTP request holds a *slot*, and may have many sequences.

An error in sampling a sequence ends only its request. A failed forward pass ends all open requests. The
service is permanently *broken* if the model then also fails on a single token, as it does after a GPU fault
or the loss of a rank, or if a forward pass never returns.
"""

import asyncio
import contextlib
import functools
import logging
import queue
import threading
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import CancelledError, Future, InvalidStateError, ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

import torch

from tokenmill.errors import EndpointError, InputError, TokenmillError
from tokenmill.inference.api.grammars import Grammars, OutputConstraint
from tokenmill.inference.api.scores import check_scores, score_between_steps
from tokenmill.inference.generation.batching import Batcher, Draft
from tokenmill.inference.generation.detokenise import TextStream
from tokenmill.inference.generation.paged_model import uses_gpu
from tokenmill.inference.generation.sequences import SequenceState, TextRequest, TokenScore
from tokenmill.inference.loading import LoadedModel
from tokenmill.inference.ranks.lockstep import LeadingBatcher
from tokenmill.serving.masks import MaskGuard

T = TypeVar("T")

MAX_SILENCE_SECONDS = 60.0
"""The seconds without a finished step after which a busy server reports itself as unhealthy."""
MAX_HANG_SECONDS = 600.0
"""The seconds after which a forward pass counts as hung, which breaks the service permanently."""
MAX_SEQUENCES = 4096
"""The maximum number of sequences in one HTTP request: prompts times samples per prompt."""
MAX_STOP_STRINGS = 64
MAX_STOP_CHARS = 1024
LARGE_BODY_BYTES = 1 << 16
"""The body size above which requests share one worker thread, so that small ones never wait for them."""
_NUM_WORKERS = 4
_MAX_DELTA_TOKENS = 64
"""The most tokens of a sequence that the event loop detokenizes at once, even if a client lags behind."""
_WATCH_SECONDS = 5.0
"""The interval at which the watchdog checks whether the model's thread hangs."""
_PROBE = TextRequest(name="probe", ids=(0,), max_new_tokens=1)
"""The request that tests whether the model still works after a failed step."""
_log = logging.getLogger(__name__)


class OverloadedError(TokenmillError):
    """The server has reached its limit of open requests."""


@dataclass(frozen=True, kw_only=True)
class TextDelta:
    """The text and tokens that were generated for a sequence since its previous delta."""

    text: str
    """Empty if the new tokens are an incomplete character or may start a stop sequence."""
    ids: tuple[int, ...] = ()
    """New tokens."""
    scores: tuple[TokenScore, ...] = ()
    """The log-probabilities of the new tokens, if they were requested."""
    finish_reason: str = ""
    """In a sequence's last delta: eos_token, stop, length or error. Otherwise empty."""
    error: str = ""
    """The error message if ``finish_reason`` is error."""


@dataclass(eq=False)
class _Client:
    """One sequence being generated, with the callback that wakes its handler."""

    text: SequenceState
    """The sequence's tokens and state in the batcher."""
    notify: Callable[[], None]
    progress: tuple[int, str] = (0, "")
    """The token count and finish reason after the last step. One tuple, so that threads see both at once."""
    error: str = ""
    """Reason why the request has failed."""
    masks: MaskGuard = field(default_factory=MaskGuard)
    """The guard of the token masks, which all sequences of an HTTP request share."""
    num_sent: int = 0
    """The number of tokens that the handler has already taken."""


@dataclass
class _Slot:
    """An admitted HTTP request."""

    is_large: bool = False
    clients: set[_Client] = field(default_factory=set)
    """The request's unfinished sequences."""


_SLOT: ContextVar[_Slot] = ContextVar("slot")
"""The slot of the HTTP request that the current asyncio task is handling."""


@dataclass
class _Scoring:
    """A prompt whose tokens are scored."""

    ids: tuple[int, ...]
    num_top: int
    result: Future[tuple[TokenScore, ...]]
    is_left: bool = False
    """Whether the handler has stopped waiting for the result."""


class Service:
    """Runs a model for many concurrent requests, with continuous batching.

    Args:
        model: the loaded model.
        max_requests: the maximum number of admitted HTTP requests. Further ones are rejected.
        draft: the draft for speculative decoding.
        batcher: a batcher for the model, which has its own draft. If None, one is created.

    Attributes:
        num_tokens: the number of tokens generated so far.
        num_requests: the number of sequences started so far.
        num_admitted: the number of HTTP requests that hold a slot.
        reply_problems: the number of chat replies with each problem in ``Reply.problems``.
        failure: a future that is set to the error which has broken the service permanently.
    """

    def __init__(
        self,
        model: LoadedModel,
        *,
        max_requests: int,
        draft: Draft | None = None,
        batcher: Batcher | None = None,
    ) -> None:
        self.model = model
        self._max_requests = max_requests
        self.num_tokens = 0
        self.num_requests = 0
        self.num_admitted = 0
        self.reply_problems = Counter[str]()
        self.failure: Future[BaseException] = Future()
        self._batcher = batcher or Batcher(model.engine, draft=draft)
        self._grammars = Grammars(model.tokenizer, model.engine.vocab_size)
        # The messages to the model's thread: a new sequence, a prompt to score, the state of a sequence to
        # cancel, or None to stop.
        self._inbox: queue.SimpleQueue[_Client | _Scoring | SequenceState | None] = queue.SimpleQueue()
        # The model's thread owns these two: the unfinished sequences, and the prompts that wait for scores.
        self._clients: list[_Client] = []
        self._scorings: deque[_Scoring] = deque()
        self._num_open = 0  # the sequences and scorings that handlers are waiting for
        self._ticked = time.monotonic()  # the time of the model thread's last heartbeat
        self._error = ""  # why the service is permanently broken, if it is
        self._is_open = True  # False once the model's thread has received the message to stop
        if isinstance(batcher, LeadingBatcher):
            batcher.ranks.on_loss(self._break)
        self._thread = threading.Thread(target=self._run, name="model", daemon=True)
        self._thread.start()
        self._workers = ThreadPoolExecutor(_NUM_WORKERS, "request")
        self._grammar_workers = ThreadPoolExecutor(_NUM_WORKERS, "grammar")
        self._large_worker = ThreadPoolExecutor(1, "large-request")
        threading.Thread(target=self._watch, name="watchdog", daemon=True).start()

    @property
    def max_tokens(self) -> int:
        """Maximum tokens of prompt plus completion."""
        return self._batcher.max_tokens

    @property
    def draft_counts(self) -> dict[str, int]:
        """The counters of speculative decoding, by name. The paused steps are summed over sequences."""
        batcher = self._batcher
        return {
            "draft_tokens": batcher.num_proposed,
            "accepted_draft_tokens": batcher.num_guessed,
            "paused_draft_steps": batcher.num_paused,
        }

    @property
    def num_open(self) -> int:
        """The number of sequences that are running or queued."""
        return self._num_open

    @property
    def problem(self) -> str:
        """The reason why the service is unhealthy, or an empty string if it is healthy."""
        if self._error:
            return self._error
        silence = self._silence_seconds
        return f"the model has not responded for {silence:.0f} s" if silence > MAX_SILENCE_SECONDS else ""

    @property
    def _is_busy(self) -> bool:
        return bool(self._num_open or self._clients or self._scorings)

    @property
    def _silence_seconds(self) -> float:
        """The seconds since the model thread's last heartbeat, or 0 if it has no work."""
        return time.monotonic() - self._ticked if self._is_busy else 0.0

    def close(self) -> None:
        """Wait for the open requests to finish, and stop the threads."""
        self._inbox.put(None)
        self._thread.join()
        for workers in (self._workers, self._grammar_workers, self._large_worker):
            workers.shutdown(wait=False)

    @contextlib.contextmanager
    def admit(self, num_bytes: int) -> Iterator[None]:
        """Count an HTTP request against ``max_requests`` for the duration of the ``with`` block.

        ``num_bytes`` is the size of its body. Sequences that are started in the block are cancelled when it
        ends.

        Raises:
            OverloadedError: the server already has its maximum number of requests.
        """
        if self.num_admitted >= self._max_requests:
            raise OverloadedError(
                "the server is busy",
                expected=f"at most {self._max_requests} requests at once",
                got=str(self.num_admitted + 1),
                fix="try again later",
            )
        slot = _Slot(is_large=num_bytes > LARGE_BODY_BYTES)
        context_token = _SLOT.set(slot)
        self.num_admitted += 1
        try:
            yield
        finally:
            self.num_admitted -= 1
            # Cancel them here, since an abandoned generator cleans up only when it is garbage-collected.
            for client in list(slot.clients):
                self._end_sequence(client, slot)
            _SLOT.reset(context_token)

    async def offload(self, function: Callable[..., T], *arguments: Any) -> T:
        """Run ``function(*arguments)`` in a worker thread.

        Use it for work that grows with a request's size.
        """
        workers = self._large_worker if _SLOT.get(_Slot()).is_large else self._workers
        return await asyncio.get_running_loop().run_in_executor(workers, function, *arguments)

    def check_size(self, num_sequences: int, stops: Sequence[str] = ()) -> None:
        """Raise ``InputError`` for too many sequences or stop strings. Call it before building sequences."""
        if num_sequences > MAX_SEQUENCES:
            raise InputError(
                "the request asks for too many completions",
                where="prompt, n",
                expected=f"at most {MAX_SEQUENCES:,} (number of prompts times n)",
                got=f"{num_sequences:,}",
                fix="split it into several requests",
            )
        if len(stops) > MAX_STOP_STRINGS or any(len(stop) > MAX_STOP_CHARS for stop in stops):
            raise InputError(
                "the request has too many stop strings, or one is too long",
                where="stop",
                expected=f"at most {MAX_STOP_STRINGS}, of up to {MAX_STOP_CHARS:,} characters",
                got=f"{len(stops):,}, of up to {max(map(len, stops)):,} characters",
                fix="send fewer or shorter stop strings",
            )

    def check(self, requests: Sequence[TextRequest]) -> None:
        """Raise an error for requests that the model cannot answer.

        Raises:
            ConfigError: a sampling option is invalid.
            InputError: there are too many, or a prompt is empty, too long, or holds an unknown id.
        """
        self.check_size(len(requests))
        for request in requests:
            self._batcher.check(request)

    def _enter(self) -> None:
        """Count a new open sequence or scoring, and restart the heartbeat if the model's thread was idle."""
        if not self._is_busy:
            self._ticked = time.monotonic()
        self._num_open += 1

    async def with_constraint(
        self, requests: Sequence[TextRequest], rule: OutputConstraint | None
    ) -> list[TextRequest]:
        """Return the requests with an output constraint attached. Raises as ``Grammars.matchers`` does."""
        if rule is None:
            return list(requests)
        build = functools.partial(self._grammars.matchers, rule, len(requests))
        matchers = await asyncio.get_running_loop().run_in_executor(self._grammar_workers, build)
        return [
            replace(request, allowed=matcher) for request, matcher in zip(requests, matchers, strict=True)
        ]

    async def score(self, ids: Sequence[int], num_top: int) -> tuple[TokenScore, ...]:
        """Return the log-probabilities of a prompt's tokens, except the first.

        The prompt must have passed ``check``.

        Raises:
            EndpointError: the model fails.
        """
        scoring = _Scoring(tuple(ids), num_top, Future())
        self._enter()
        self._inbox.put(scoring)
        try:
            return await asyncio.wrap_future(scoring.result)
        finally:
            scoring.is_left = True
            self._num_open -= 1

    def _start_sequence(
        self, request: TextRequest, slot: _Slot, notify: Callable[[], None], masks: MaskGuard
    ) -> _Client:
        """Hand a sequence to the model's thread."""
        allowed = None if request.allowed is None else functools.partial(masks.mask, request.allowed)
        client = _Client(
            SequenceState(replace(request, allowed=allowed, is_isolated=True)), notify, masks=masks
        )
        self._enter()
        self.num_requests += 1
        slot.clients.add(client)
        self._inbox.put(client)
        return client

    def _end_sequence(self, client: _Client, slot: _Slot) -> None:
        """Detach a sequence from its HTTP request, and cancel it if it is unfinished.

        A second call does nothing.
        """
        if client in slot.clients:
            slot.clients.remove(client)
            self._num_open -= 1
            _, finish_reason = client.progress
            if not finish_reason:
                self._inbox.put(client.text)

    def _deltas(
        self, running: dict[_Client, tuple[int, TextStream]], slot: _Slot
    ) -> Iterator[tuple[int, TextDelta]]:
        """Yield the index and delta of each sequence with new output. Finished ones leave ``running``."""
        for client, (index, stream) in list(running.items()):
            delta = self._next_delta(client, stream)
            if delta is None:
                continue
            if delta.finish_reason:
                del running[client]
                self._end_sequence(client, slot)
            yield index, delta

    def _next_delta(self, client: _Client, stream: TextStream) -> TextDelta | None:
        """Return a sequence's next delta, or None if nothing is new.

        Raises ``EndpointError`` if generating the sequence has failed.
        """
        num_tokens, finish_reason = client.progress
        start = client.num_sent
        if finish_reason == "error":
            raise client.masks.error or EndpointError("the model failed", got=client.error)
        if num_tokens == start and not finish_reason:
            return None
        end = min(num_tokens, start + _MAX_DELTA_TOKENS)
        client.num_sent = end
        if end < num_tokens:  # more tokens are waiting, so wake the handler again for them
            finish_reason = ""
            client.notify()
        ids = tuple(client.text.ids[start:end])
        stop_ids = self.model.tokenizer.special.stop_ids
        new_text = "".join(stream.add(token) for token in ids if token not in stop_ids)
        return TextDelta(
            text=new_text + (stream.finish() if finish_reason else ""),
            ids=ids,
            scores=tuple(client.text.scores[start:end]),
            finish_reason=finish_reason,
        )

    async def answers(
        self, requests: Sequence[TextRequest], stops: Sequence[str]
    ) -> AsyncIterator[tuple[int, TextDelta]]:
        """Generate text for several requests concurrently, and yield each delta with its request's index.

        Only a limited number of the requests run at a time, which leaves room in the batch for other clients.

        Args:
            requests: the requests, which must have passed ``check``.
            stops: the stop sequences. They are not part of the output.

        Raises:
            EndpointError: the model fails.
        """
        loop = asyncio.get_running_loop()
        changed = asyncio.Event()
        slot = _SLOT.get(_Slot())
        waiting = deque(enumerate(requests))
        running = dict[_Client, tuple[int, TextStream]]()
        masks = MaskGuard()

        def notify() -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed: no handler waits
                loop.call_soon_threadsafe(changed.set)

        try:
            while waiting or running:
                # The admitted HTTP requests share the batch equally, and one alone gets half of it.
                max_running = max(self._max_requests // max(self.num_admitted, 2), 1)
                while waiting and len(running) < max_running:
                    index, request = waiting.popleft()
                    stream = TextStream(self.model.tokenizer, stops)
                    running[self._start_sequence(request, slot, notify, masks)] = index, stream
                await changed.wait()
                changed.clear()
                for update in self._deltas(running, slot):
                    yield update
        finally:
            for client in running:
                self._end_sequence(client, slot)

    def _watch(self) -> None:
        """Mark the service as permanently broken if the model's thread hangs."""
        while self._thread.is_alive() and not self._error:
            silence = self._silence_seconds
            if silence > MAX_HANG_SECONDS:
                self._break(TimeoutError(f"a forward pass has not returned for {silence:.0f} s"))
            self._thread.join(_WATCH_SECONDS)

    def _run(self) -> None:
        """Run the model's thread. An error that escapes its loop makes the service permanently broken."""
        try:
            self._serve()
        except BaseException as error:  # a panic in a Rust extension is not an Exception
            _log.exception("the model's thread has failed")
            self._break(error)
            # Fail the open requests, and then every later one, so that no handler waits forever.
            for pending in list[_Client | _Scoring]([*self._clients, *self._scorings]):
                _fail_pending(pending, self._error)
            while self._is_open:
                message = self._inbox.get()
                if message is None:
                    break
                _fail_pending(message, self._error)

    def _serve(self) -> None:
        """Run the model while there are requests, and otherwise wait for one, until the service is closed."""
        if self.model.engine.stage.device.type == "cuda":  # every new thread starts on GPU 0
            torch.cuda.set_device(self.model.engine.stage.device)
        while self._is_open or self._clients or self._scorings:
            self._drain_inbox(wait=not self._clients and not self._scorings)
            if self._scorings:  # only one per step, so that generation is not starved
                self._score(self._scorings[0])
                self._scorings.popleft()
            self._notify_handlers(set(self._step()))

    def _notify_handlers(self, changed: set[SequenceState]) -> None:
        """Notify the handlers of the sequences that a step has changed."""
        self.num_tokens = self._batcher.num_steps + self._batcher.num_guessed
        for client in self._clients:
            if client.text not in changed:
                continue
            if error := client.error or client.text.error or str(client.masks.error or ""):
                self._batcher.cancel(client.text)
                _fail_pending(client, error)
            else:
                client.progress = len(client.text.ids), client.text.finish_reason
                client.notify()
        self._clients = [client for client in self._clients if not client.text.finish_reason]

    def _step(self) -> list[SequenceState]:
        """Run one step of the model, and return the changed sequences. An error ends all open sequences."""
        reason = self._error
        if not reason:
            try:
                return self._batcher.step()
            except Exception as error:  # report the failure instead of hanging
                _log.error("a generation step failed", exc_info=not isinstance(error, TokenmillError))
                reason = _reason(error)
        for client in self._clients:
            client.error = reason
            client.text.finish_reason = ""  # it may have finished, but still hold pages of the KV cache
            self._batcher.cancel(client.text)
        # Probe outside the except block, whose traceback holds on to the failed step's tensors.
        if not self._error:
            self._probe()
        return [client.text for client in self._clients]

    def _probe(self) -> None:
        """Mark the service as permanently broken unless the model can generate one token."""
        try:
            self._batcher.add(_PROBE)
            self._batcher.step()
        except Exception as error:
            self._break(error)

    def _break(self, error: BaseException) -> None:
        """Mark the service as permanently broken by ``error``."""
        self._error = self._error or _reason(error)
        with contextlib.suppress(InvalidStateError):  # the first error is the cause
            self.failure.set_result(error)

    def _score(self, scoring: _Scoring) -> None:
        """Compute the log-probabilities of a prompt in the model's thread, and set the scoring's future."""
        if not scoring.result.set_running_or_notify_cancel():
            return
        try:
            if isinstance(self._batcher, LeadingBatcher):
                scores = self._batcher.call(score_between_steps, scoring.ids, scoring.num_top)
            else:
                between = functools.partial(self._between_chunks, scoring)
                scores = score_between_steps(self._batcher, scoring.ids, scoring.num_top, between)
            scoring.result.set_result(check_scores(scores))
        except Exception as error:  # report it instead of hanging; on one rank, generations are unaffected
            scoring.result.set_exception(EndpointError("the model failed", got=_reason(error)))

    def _between_chunks(self, scoring: _Scoring) -> None:
        """Serve the other requests between two chunks of a long prompt that is being scored.

        Raises ``CancelledError`` if the client that asked for the scores has left.
        """
        if scoring.is_left:
            raise CancelledError
        self._drain_inbox(wait=False)
        if not uses_gpu(self.model.engine):  # on a GPU, the scoring has borrowed their KV cache pages
            self._notify_handlers(set(self._step()))

    def _drain_inbox(self, *, wait: bool) -> None:
        """Process queued messages, and record a heartbeat."""
        with contextlib.suppress(queue.Empty):
            while True:
                message = self._inbox.get(block=wait)
                wait = False
                if message is None:
                    self._is_open = False
                elif isinstance(message, SequenceState):
                    self._batcher.cancel(message)
                elif isinstance(message, _Scoring):
                    self._scorings.append(message)
                else:
                    self._clients.append(message)
                    self._add(message)
        self._ticked = time.monotonic()

    def _add(self, client: _Client) -> None:
        """Add a sequence to the batcher, or end it with an error if that fails."""
        try:
            self._batcher.add_text(client.text)
        except Exception as error:  # the thread must survive, or every handler would wait forever
            _fail_pending(client, _reason(error))


def _fail_pending(pending: _Client | _Scoring | SequenceState, reason: str) -> None:
    """End a sequence or a scoring with an error. A cancellation (``SequenceState``) needs no answer."""
    if isinstance(pending, _Client):
        pending.error = reason
        pending.text.finish_reason = "error"
        pending.progress = 0, "error"
        pending.notify()
    elif isinstance(pending, _Scoring):
        with contextlib.suppress(InvalidStateError):  # the scoring was cancelled
            pending.result.set_exception(EndpointError("the model failed", got=reason))


def _reason(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"
