"""Continuous batching on tensor parallel ranks: every rank has a ``Batcher``, and all get the same calls.

    rank 0    add, cancel ──▶ one message a step ──▶ step ◀─┐ collectives of the model
    others                          └──▶ add, cancel, step ◀─┘

The server, the batch job and the Python API use a ``LeadingBatcher`` on rank 0, while the other ranks run
``follow``. Scheduling depends only on these calls, so all ranks schedule alike. Each rank searches for stop
strings itself. Only rank 0 runs the grammars of structured outputs, and it sends their masks to the others.
Rank 0 alone times the steps, and sends the others its decision whether to draft.
The ranks compare a digest of each step, to detect if they ever diverge.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import numpy as np
import numpy.typing as npt

from tokenmill.errors import GangError
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher, Draft
from tokenmill.inference.generation.detokenise import StopStrings
from tokenmill.inference.generation.sequences import SequenceState, TextRequest
from tokenmill.inference.loading import LoadedModel
from tokenmill.inference.ranks.rank_processes import LeaderLink, RankProcesses
from tokenmill.inference.speculative.throttle import Clock

T = TypeVar("T")
_Mask = npt.NDArray[np.bool_] | None
_NOTICE_SECONDS = 5.0
"""Time to wait for a failed rank's process to exit, since a collective may fail before it does."""


@dataclass(frozen=True)
class _Add:
    """The message that adds a sequence on the other ranks."""

    number: int
    request: TextRequest
    """The request without its callbacks ``is_over`` and ``allowed``, which are not sent."""
    stops: tuple[tuple[str, ...], tuple[int, ...]]
    """The stop strings and the last ids from which to rebuild the request's ``StopStrings``."""
    is_masked: bool


@dataclass(frozen=True)
class _Cancel:
    """The message that aborts the sequence with this number on the other ranks."""

    number: int


@dataclass(frozen=True)
class _Step:
    """The message that makes the other ranks run one step."""

    digest: int
    """Rank 0's digest of the previous step, which each rank compares with its own."""
    is_drafting: bool


@dataclass(frozen=True)
class _Call:
    """The message that makes the other ranks call ``function(batcher, *arguments)``."""

    function: Callable[..., object]
    arguments: tuple[Any, ...]


@contextlib.contextmanager
def naming_lost_rank(ranks: RankProcesses) -> Iterator[None]:
    """If a rank dies during the block, raise an error that names it instead of the resulting error."""
    try:
        yield
    except (GangError, RuntimeError) as error:
        ranks.check(_NOTICE_SECONDS if isinstance(error, GangError) else 0.0)
        raise
    ranks.check()  # an aborted collective raises nothing, and leaves wrong values


class LeadingBatcher(Batcher):
    """The batcher of rank 0, whose calls the other ranks repeat in ``follow``.

    A request's ``is_over`` must be a ``StopStrings``. After any error in ``step`` or ``call``, the ranks are
    permanently out of sync, and both methods raise that error again.

    Attributes:
        ranks: the processes of the other ranks.
        failure: the error that put the ranks out of sync, or None.
    """

    _leads_ranks = True

    def __init__(
        self,
        engine: Engine,
        ranks: RankProcesses,
        *,
        max_rows: int,
        draft: Draft | None,
        clock: Clock = "auto",
    ) -> None:
        self.ranks = ranks
        self.failure: BaseException | None = None
        self._numbers: dict[SequenceState, int] = {}  # the number by which all ranks refer to a sequence
        self._unsent: list[_Add | _Cancel] = []
        self._num_added = 0
        self._digest = 0
        super().__init__(engine, max_rows=max_rows, draft=draft, clock=clock)

    def add_text(self, text: SequenceState) -> None:
        """Queue a sequence here, and on the other ranks with the next step."""
        request = text.request
        assert request.is_over is None or isinstance(request.is_over, StopStrings)
        self._num_added += 1
        self._numbers[text] = self._num_added
        stops = (request.is_over.stops, request.is_over.last_ids) if request.is_over else ((), ())
        without_callbacks = replace(request, is_over=None, allowed=None)
        self._unsent.append(
            _Add(self._num_added, without_callbacks, stops, is_masked=request.allowed is not None)
        )
        if request.allowed is not None:
            text.request = replace(request, allowed=self._sending(request.allowed))
        super().add_text(text)

    def _sending(self, allowed: Callable[[Sequence[int]], _Mask]) -> Callable[[Sequence[int]], _Mask]:
        """Wrap a mask function so that each mask it computes is also sent to the other ranks."""

        def mask_of(ids: Sequence[int]) -> _Mask:
            mask = allowed(ids)
            self.ranks.send(None if mask is None else (len(mask), np.packbits(mask).tobytes()))
            return mask

        return mask_of

    def cancel(self, text: SequenceState) -> None:
        """Abort a sequence here, and on the other ranks with the next step."""
        if text in self._numbers:
            self._unsent.append(_Cancel(self._numbers.pop(text)))
        super().cancel(text)

    def step(self) -> list[SequenceState]:
        """Run ``Batcher.step`` on all ranks. Raises GangError if a rank is lost."""
        with self._together(_Step(self._digest, self.is_drafting)):
            changed = super().step()
        self._digest = _digest(changed, self._numbers)
        for sequence in changed:
            if sequence.finish_reason:
                del self._numbers[sequence]
        return changed

    def call(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call ``function(batcher, *arguments)`` on all ranks, and return rank 0's result.

        The function must be defined at module level. Raises GangError if a rank is lost.
        """
        with self._together(_Call(function, arguments)):
            return function(self, *arguments)

    @contextlib.contextmanager
    def _together(self, action: _Step | _Call) -> Iterator[None]:
        """Send the pending messages and ``action`` to the other ranks, while the block runs it here."""
        if self.failure is not None:
            raise self.failure
        try:
            self.ranks.check()
            self.ranks.send([*self._unsent, action])
            self._unsent = []
            with naming_lost_rank(self.ranks):
                yield
        except BaseException as error:
            self.failure = error
            raise


def follow(batcher: Batcher, model: LoadedModel, link: LeaderLink) -> None:
    """Repeat the calls of rank 0's ``LeadingBatcher`` until it sends None.

    Raises:
        GangError: this rank has generated other tokens than rank 0.
    """
    follower = _Follower(batcher, model, link)
    while (actions := link.receive()) is not None:
        for action in actions:
            follower.repeat(action)


class _Follower:
    """Applies the messages of rank 0 to the batcher of another rank."""

    def __init__(self, batcher: Batcher, model: LoadedModel, link: LeaderLink) -> None:
        self._batcher = batcher
        self._model = model
        self._link = link
        self._sequences: dict[int, SequenceState] = {}
        self._numbers: dict[SequenceState, int] = {}
        self._digest = 0

    def repeat(self, action: _Add | _Cancel | _Step | _Call) -> None:
        if isinstance(action, _Add):
            is_over = StopStrings(self._model.tokenizer, *action.stops)
            allowed = self._receive_mask if action.is_masked else None
            sequence = SequenceState(replace(action.request, is_over=is_over, allowed=allowed))
            self._sequences[action.number] = sequence
            self._numbers[sequence] = action.number
            self._batcher.add_text(sequence)
        elif isinstance(action, _Cancel):
            sequence = self._sequences.pop(action.number)
            del self._numbers[sequence]
            self._batcher.cancel(sequence)
        elif isinstance(action, _Call):
            action.function(self._batcher, *action.arguments)
        else:
            self._batcher.is_drafting = action.is_drafting
            self._step(action.digest)

    def _step(self, digest: int) -> None:
        if digest != self._digest:
            raise GangError(
                "this rank generated different tokens than rank 0",
                where=f"rank {self._link.rank}",
                fix="test this machine's GPUs with tokenmill doctor",
            )
        changed = self._batcher.step()
        self._digest = _digest(changed, self._numbers)
        for sequence in changed:
            if sequence.finish_reason:
                del self._sequences[self._numbers.pop(sequence)]

    def _receive_mask(self, _: Sequence[int]) -> _Mask:
        if (message := self._link.receive()) is None:
            return None
        size, bits = message
        return np.unpackbits(np.frombuffer(bits, np.uint8), count=size).view(np.bool_)


def _digest(changed: Sequence[SequenceState], numbers: Mapping[SequenceState, int]) -> int:
    """Hash the result of a step. Only integers are hashed, since they hash alike in every process."""
    return hash(
        tuple(
            (numbers[sequence], len(sequence.ids), *sequence.ids[-1:], len(sequence.finish_reason))
            for sequence in changed
        )
    )
