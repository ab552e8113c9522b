"""Continuous batching: texts begin and end at any time, and every forward pass serves all that are there.

    waiting ──pages free──▶ reading its prompt, part by part ──▶ growing, a token a pass ──▶ over
       ▲                                                            │
       └──────────────── pages are needed by older texts ◀──────────┘

A text depends on its request alone: its draws are seeded by its name and the number of its
tokens, and no text sees another. A draft, see ``speculation``, guesses further tokens, which are read in the
same pass. A model with LongRoPE reads a text anew where it becomes longer than its original sequences.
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
from tokenmill.inference.decoding import IsOver
from tokenmill.inference.engine import Engine
from tokenmill.inference.paged_model import PagedModel, Reading, Scores
from tokenmill.inference.pages import PAGE_SIZE, Pages, next_key, page_keys
from tokenmill.inference.sampling import Array, SamplingConfig, distribution
from tokenmill.inference.speculation import Draws, Guesses, greedy_tokens, new_tokens

MAX_ROWS = 256
"""Texts that grow at once."""


@dataclass(frozen=True, kw_only=True)
class TextRequest:
    """A text to go on with."""

    name: str
    """Name that seeds the draws."""
    ids: tuple[int, ...]
    """Token ids, at least one."""
    max_new_tokens: int
    """Most new tokens."""
    sampling: SamplingConfig = field(default_factory=SamplingConfig)
    """Choice of the next token."""
    stop_ids: tuple[int, ...] = ()
    """Tokens that end the text."""
    is_over: IsOver | None = None
    """Asked after every token."""
    num_top: int | None = None
    """Most probable tokens whose log-probabilities are wanted at every place, beside that of the chosen one;
    None: no log-probabilities."""
    allowed: Callable[[Sequence[int]], npt.NDArray[np.bool_] | None] | None = None
    """Mask [V] of the ids that may follow the new tokens so far, one at least; None: all may."""
    score_temperature: float = 1.0
    """Divides the logits of which log-probabilities are made."""


@dataclass(frozen=True, kw_only=True)
class TokenScore:
    """Log-probabilities at the place of a token, in nats."""

    logprob: float
    """Of the token."""
    top: tuple[tuple[int, float], ...]
    """Ids and log-probabilities of the most probable tokens."""


class GrowingText:
    """A text that a ``Batcher`` continues.

    Args:
        request: what was asked.

    Attributes:
        request: what was asked.
        ids: its new tokens so far, the stopping token not included.
        scores: for each of them what was asked of log-probabilities.
        finish_reason: eos_token, stop, length or cancelled; empty while it grows.
        state: state [H] of the model that gave the last token; None at the beginning.
        num_switches: lengths at which texts are read anew that it had passed when it was last begun.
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
        self._num_named = 0

    @property
    def num_tokens(self) -> int:
        """Tokens of the prompt and the text so far."""
        return len(self.request.ids) + len(self.ids)

    @property
    def num_left(self) -> int:
        """Tokens that the model has not read."""
        return self.num_tokens - self.num_read

    def begin(self, pages: list[int], *, num_known: int) -> None:
        """Take pages, the first of which hold what the model has read of them before."""
        self.pages, self.num_read, self._num_named = pages, num_known * PAGE_SIZE, num_known

    def name_pages(self, pages: Pages) -> None:
        """Make pages known that have been read to their end."""
        for place in range(self._num_named, self.num_read // PAGE_SIZE):
            if place == len(self.keys):
                before = self.keys[-1] if self.keys else bytes(self.num_switches)
                self.keys.append(next_key(before, self.part(place * PAGE_SIZE, (place + 1) * PAGE_SIZE)))
            pages.name(self.pages[place], self.keys[place])
            self._num_named = place + 1

    def part(self, start: int, end: int) -> list[int]:
        """Some tokens of the prompt and the text."""
        prompt = self.request.ids
        return [*prompt[start:end], *self.ids[max(start - len(prompt), 0) : max(end - len(prompt), 0)]]


@dataclass(frozen=True, kw_only=True)
class Planned:
    """A text in the next pass."""

    text: GrowingText
    """The text."""
    end: int
    """Number of its tokens that are then read."""
    num_guesses: int = 0
    """Most guesses that are read behind them."""

    @property
    def is_complete(self) -> bool:
        """Whether the text gets a new token."""
        return self.end == self.text.num_tokens


class Draft(Protocol):
    """Guesses tokens.

    Attributes:
        num_tokens: most tokens that are guessed at once.
        switch_len: as in ``TransformerConfig``, where a model guesses; others lack it.
    """

    num_tokens: int

    def begin(self, num_pages: int, vocab_size: int) -> None:
        """Prepare for texts in so many pages, and for a model with so many ids."""

    def guess(self, planned: Sequence[Planned]) -> list[Guesses]:
        """Guesses for every text, none for those that get no new token."""


def check_speculation(engine: Engine) -> None:
    """Refuse a model that cannot take back a wrong guess; raises ConfigError."""
    if engine.model.config.mamba is not None:
        raise ConfigError(
            "speculative decoding with Mamba-2, whose state cannot forget a wrong guess",
            where="--draft",
            expected="a model and a draft whose blocks all attend",
            fix="leave out --draft",
        )


class Batcher:
    """Texts of one model that grow together.

    Args:
        engine: the model.
        max_rows: most texts at once.
        draft: guesses tokens; None: every pass gives a text one token.

    Raises:
        ConfigError: there is a draft for a model with Mamba-2.

    Attributes:
        max_tokens: most tokens of a prompt and its text.
        num_preempted: how often a text lost its pages and was read again.
        num_steps: how often a text got new tokens.
        num_guessed: tokens that texts got beyond one a step.
    """

    def __init__(self, engine: Engine, *, max_rows: int = MAX_ROWS, draft: Draft | None = None) -> None:
        if draft is not None:
            check_speculation(engine)
        self._shares = engine.model.config.mamba is None  # pages do not hold the state behind a beginning
        self.engine, self._max_rows, self._draft = engine, max_rows, draft
        self.num_preempted = self.num_steps = self.num_guessed = 0
        num_pages = -(-engine.cache_tokens // PAGE_SIZE)
        self.max_tokens = min(engine.seq_len, num_pages * PAGE_SIZE)
        self._pages, self._model = Pages(num_pages), PagedModel(engine, num_pages)
        switches = {engine.model.config.switch_len}
        if draft is not None:
            draft.begin(num_pages, engine.vocab_size)
            switches.add(getattr(draft, "switch_len", 0))
        self._switches = sorted(switches - {0})
        self._waiting: deque[GrowingText] = deque()
        self._rows: list[GrowingText] = []

    @property
    def num_waiting(self) -> int:
        """Texts that have not begun, or lost their pages."""
        return len(self._waiting)

    @property
    def num_growing(self) -> int:
        """Texts that are read or grow."""
        return len(self._rows)

    def check(self, request: TextRequest) -> None:
        """Refuse a request that cannot be answered.

        Raises:
            ConfigError: a value of the sampling has no meaning.
            InputError: the prompt is empty, too long, or holds an id that the model does not know.
        """
        request.sampling.check()
        self.engine.check_prompt(request.name, request.ids)
        if len(request.ids) >= self.max_tokens:
            raise InputError(
                "a prompt does not fit into the memory for keys and values",
                where=request.name,
                expected=f"at most {self.max_tokens - 1} tokens",
                got=f"{len(request.ids)} tokens",
                fix="shorten the prompt, or raise cache_tokens",
            )
        if request.max_new_tokens < 1:
            raise InputError("no new token is asked for", where="max_new_tokens", expected="1 or more")

    def add(self, request: TextRequest) -> GrowingText:
        """Take a request; its text grows with the next calls of ``step``. Raises what ``check`` raises."""
        self.check(request)
        text = GrowingText(request)
        self.add_text(text)
        return text

    def add_text(self, text: GrowingText) -> None:
        """Take a text whose request was checked."""
        self._waiting.append(text)

    def cancel(self, text: GrowingText) -> None:
        """End a text that nobody waits for."""
        if not text.finish_reason:
            text.finish_reason = "cancelled"
            self._remove(text)
            if text in self._waiting:
                self._waiting.remove(text)

    @torch.inference_mode()
    def step(self) -> list[GrowingText]:
        """Run the model once; returns the texts that have new tokens or are over."""
        planned = self._plan()
        if not planned:
            return []
        guesses = [Guesses()] * len(planned)
        if self._draft is not None:
            planned = [self._with_guesses(each, self._draft.num_tokens) for each in planned]
            guesses = self._draft.guess(planned)
        scores = self._model.read([_reading(*each) for each in zip(planned, guesses, strict=True)])
        complete = [each.text for each in planned if each.is_complete]
        for each, guessed, scored in zip(planned, guesses, scores, strict=True):
            text = each.text
            text.num_read = each.end
            if each.is_complete:
                self._grow(text, guessed, scored)
                text.num_read = max(each.end, text.num_tokens - 1)  # guesses that stay have been read
            if self._shares:
                text.name_pages(self._pages)
            if text.finish_reason:
                self._remove(text)
        return complete

    def _plan(self) -> list[Planned]:
        """Texts of the next pass.

        First those that grow, which wait for nothing; what is left of a pass goes to prompts.
        """
        for row in [row for row in self._rows if row.num_switches != self._num_switches(row)]:
            self._put_back(row)
        growing = [row for row in self._rows if row.num_left == 1]
        planned = [
            Planned(text=text, end=text.num_tokens)
            for text in growing
            if text in self._rows and self._has_room(text)
        ]
        num_read = len(planned) * (1 + (self._draft.num_tokens if self._draft else 0))
        budget = max(self.engine.batch_tokens - num_read, PAGE_SIZE)
        self._admit()
        for text in [row for row in self._rows if row.num_left > 1]:
            length = min(text.num_left, budget)
            if length:
                planned.append(Planned(text=text, end=text.num_read + length))
                budget -= length
        return planned

    def _with_guesses(self, planned: Planned, most: int) -> Planned:
        """Let tokens be guessed as far as the text may grow and free pages reach."""
        text = planned.text
        if not planned.is_complete:
            return planned
        most = min(
            most, text.request.max_new_tokens - len(text.ids) - 1, self.max_tokens - text.num_tokens - 1
        )
        for switch in self._switches[text.num_switches :]:  # guesses beyond it would be read otherwise
            most = min(most, switch - text.num_tokens)
        while (
            len(text.pages) * PAGE_SIZE < text.num_tokens + most and (page := self._pages.take()) is not None
        ):
            text.pages.append(page)
        return replace(planned, num_guesses=min(most, len(text.pages) * PAGE_SIZE - text.num_tokens))

    def _has_room(self, text: GrowingText) -> bool:
        """Give a growing text a page where it needs one, if need be those of the text that came last."""
        while len(text.pages) * PAGE_SIZE < text.num_tokens:
            page = self._pages.take()
            if page is not None:
                text.pages.append(page)
                continue
            last = self._rows[-1]
            self._put_back(last)
            if last is text:
                return False
        return True

    def _put_back(self, text: GrowingText) -> None:
        """Let a text wait, which is then read again."""
        self._pages.release(text.pages)
        self._model.forget(text.pages)
        text.begin([], num_known=0)
        self._rows.remove(text)
        self._waiting.appendleft(text)
        self.num_preempted += 1

    def _num_switches(self, text: GrowingText) -> int:
        """Lengths at which texts are read anew that a text has passed."""
        return sum(text.num_tokens > switch for switch in self._switches)

    def _admit(self) -> None:
        """Let waiting texts begin, in their order, as long as there is memory for their prompts."""
        read = {key for row in self._rows for key in row.keys[row.num_read // PAGE_SIZE :]}
        while self._waiting and len(self._rows) < self._max_rows:
            text = self._waiting[0]
            text.num_switches = self._num_switches(text)
            first = bytes(text.num_switches)  # so that no text takes pages that were read otherwise
            if self._shares:  # the last token is always read
                text.keys = page_keys(text.part(0, text.num_tokens - 1), first)
            known = self._pages.find(text.keys)
            num_new = -(-text.num_tokens // PAGE_SIZE) - len(known)
            is_being_read = len(known) < len(text.keys) and text.keys[len(known)] in read
            if is_being_read or num_new > self._pages.num_free:
                self._pages.release(known)
                return
            taken = [self._pages.take() for _ in range(num_new)]
            text.begin([*known, *(page for page in taken if page is not None)], num_known=len(known))
            read.update(text.keys[len(known) :])
            self._rows.append(self._waiting.popleft())

    def _grow(self, text: GrowingText, guesses: Guesses, scores: Scores) -> None:
        """Choose the next tokens of a text, until it is over."""
        request = text.request

        def logits_of(place: int) -> Array:
            found = scores.logits[place].cpu()
            # a conversion by torch would wake its other threads
            logits_v = (found if found.dtype == torch.float32 else found.double()).numpy()
            mask = request.allowed(text.ids) if request.allowed else None
            return logits_v if mask is None else np.where(mask, logits_v, -np.inf)

        path, end, sampling = list[int](), text.num_tokens, request.sampling
        if sampling.temperature:
            draws = Draws(seed=sampling.seed, name=request.name)
            tokens = new_tokens(
                lambda at: distribution(logits_of(at), sampling), guesses, len(text.ids), draws
            )
        else:
            tokens = greedy_tokens(logits_of, guesses)
        for place, token in tokens:
            path.append(place)
            self._add_token(text, token, scores.logits[place])
            if text.finish_reason:
                break
        text.state = scores.states[path[-1]]
        self._model.keep(text.pages, end, path[1:])
        self.num_steps += 1
        self.num_guessed += len(path) - 1

    def _add_token(self, text: GrowingText, token: int, logits_v: Tensor) -> None:
        """Add the next token of a text, and say why the text is over if it is."""
        request = text.request
        if token in request.stop_ids:
            text.finish_reason = "eos_token"
            return
        if request.num_top is not None:
            logprobs = (logits_v.double() / request.score_temperature).log_softmax(dim=-1)
            values, places = logprobs.topk(request.num_top)
            top = tuple(zip(places.tolist(), values.tolist(), strict=True))
            text.scores.append(TokenScore(logprob=float(logprobs[token]), top=top))
        text.ids.append(token)
        if request.is_over is not None and request.is_over(text.ids):
            text.finish_reason = "stop"
        elif len(text.ids) >= request.max_new_tokens or text.num_tokens >= self.max_tokens:
            text.finish_reason = "length"

    def _remove(self, text: GrowingText) -> None:
        """Let go of a text that is over."""
        self._pages.release(text.pages)
        self._model.forget(text.pages)
        text.pages = []
        self._rows = [row for row in self._rows if row is not text]


def _reading(planned: Planned, guesses: Guesses) -> Reading:
    """Tokens of a text that the model reads next."""
    text, num_guesses = planned.text, len(guesses.ids)
    return Reading(
        pages=text.pages,
        start=text.num_read,
        ids=[*text.part(text.num_read, planned.end), *guesses.ids],
        num_scored=num_guesses + 1 if planned.is_complete else 0,
        parents=guesses.parents,
        text_len=text.num_tokens,
    )
