"""The requests that a ``Batcher`` takes, and the state that it keeps for each sequence."""

from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt
from torch import Tensor

from tokenmill.inference.generation.decoding import StopCondition
from tokenmill.inference.generation.pages import PAGE_SIZE, Pages, next_key, page_keys
from tokenmill.inference.generation.sampling import Penalties, SamplingConfig


@dataclass(frozen=True, kw_only=True)
class TextRequest:
    """A request to a ``Batcher`` to generate one sequence."""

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
    """The number of top log-probabilities to return per token, in addition to the chosen token's.

    With None, no log-probabilities are returned at all.
    """
    allowed: Callable[[Sequence[int]], npt.NDArray[np.bool_] | None] | None = None
    """A function from the generated ids to the mask [V] of the tokens that may come next.

    The mask must allow at least one token. If the function or its result is None, all tokens are allowed.
    """
    score_temperature: float = 1.0
    """Temperature of the returned log-probabilities."""
    penalties: Penalties | None = None
    """Penalties and logit bias. They affect which token is chosen, but not the returned log-probabilities."""
    is_isolated: bool = False
    """Whether a sampling error ends only this sequence. Otherwise ``Batcher.step`` raises the error."""


@dataclass(frozen=True, kw_only=True)
class TokenScore:
    """Log-probabilities at one position, in nats."""

    logprob: float
    """The log-probability of the token at this position."""
    top: tuple[tuple[int, float], ...]
    """Ids and log-probabilities of the most probable tokens."""


class SequenceState:
    """The state of one request's sequence in a ``Batcher``.

    Attributes:
        ids: generated tokens, without the stop token.
        scores: their log-probabilities, if requested.
        finish_reason: eos_token, stop, length, cancelled or error. Empty while the sequence is unfinished.
        error: the error's description, if the finish reason is ``error``.
        state: hidden state [H] that produced the last token.
        pages: page table.
        keys: prefix hashes of the full pages.
        num_read: number of tokens in the KV cache.
        num_switches: number of LongRoPE switch lengths that the sequence exceeded when it was last admitted.
    """

    def __init__(self, request: TextRequest) -> None:
        self.request = request
        self.ids: list[int] = []
        self.scores: list[TokenScore] = []
        self.finish_reason = ""
        self.error = ""
        self.state: Tensor | None = None
        self.pages: list[int] = []
        self.keys: list[bytes] = []
        self.num_read = 0
        self.num_switches = 0
        self._num_cached_pages = 0
        self._hashed = (0, 0)  # num_tokens and num_switches when hash_pages last computed the keys
        self._all_ids = array("q")

    @property
    def num_tokens(self) -> int:
        """The number of prompt tokens plus generated tokens."""
        return len(self.request.ids) + len(self.ids)

    @property
    def num_left(self) -> int:
        """The number of tokens that are not yet in the KV cache."""
        return self.num_tokens - self.num_read

    def begin(self, pages: list[int], *, num_known: int) -> None:
        """Assign pages, of which the first ``num_known`` come from the prefix cache."""
        self.pages = pages
        self.num_read = num_known * PAGE_SIZE
        self._num_cached_pages = num_known

    def name_pages(self, pages: Pages, lookahead: int = 0) -> None:
        """Add newly filled pages to the prefix cache. ``lookahead`` is as in ``page_keys``."""
        num_final = min(self.num_read, self.num_tokens - lookahead)
        for index in range(self._num_cached_pages, num_final // PAGE_SIZE):
            if index == len(self.keys):
                previous_key = self.keys[-1] if self.keys else bytes(self.num_switches)
                ids = self.part(index * PAGE_SIZE, (index + 1) * PAGE_SIZE + lookahead)
                self.keys.append(next_key(previous_key, ids))
            pages.name(self.pages[index], self.keys[index])
            self._num_cached_pages = index + 1

    def part(self, start: int, end: int) -> list[int]:
        """Return the tokens from ``start`` to ``end`` of the prompt followed by the generated tokens."""
        prompt = self.request.ids
        return [*prompt[start:end], *self.ids[max(start - len(prompt), 0) : max(end - len(prompt), 0)]]

    def all_ids(self) -> "array[int]":
        """Return all prompt and generated tokens in an array that is reused, and must not be modified."""
        self._all_ids.extend(self.part(len(self._all_ids), self.num_tokens))
        return self._all_ids

    def hash_pages(self, lookahead: int = 0) -> None:
        """Compute the prefix hashes ``keys`` for admission, unless they are up to date.

        The last token's page is left out, because that token must go through the model to produce logits.
        ``lookahead`` is as in ``page_keys``.
        """
        if self._hashed != (self.num_tokens, self.num_switches):
            self._hashed = self.num_tokens, self.num_switches
            salt = bytes(self.num_switches)  # pages are shared only under the same RoPE factors
            end = self.num_tokens if lookahead else self.num_tokens - 1
            self.keys = page_keys(self.part(0, end), salt, lookahead)

    def append(self, token: int, score: TokenScore | None, max_tokens: int) -> None:
        """Append a token, and set the finish reason if it ends the sequence."""
        request = self.request
        if token in request.stop_ids:
            self.finish_reason = "eos_token"
            return
        if score is not None:
            self.scores.append(score)
        self.ids.append(token)
        if request.is_over is not None and request.is_over(self.ids):
            self.finish_reason = "stop"
        elif len(self.ids) >= request.max_new_tokens or self.num_tokens >= max_tokens:
            self.finish_reason = "length"
