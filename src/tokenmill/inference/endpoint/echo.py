"""Compute the score of a continuation from the prompt tokens that a server echoes.

Only the server has the tokenizer, so ``Endpoint`` sends context and continuation as one string, and this
module finds the boundary among the echoed tokens. The request asks for one new token, which is dropped,
because some servers take 0 new tokens to mean no limit.

``text_offset`` is not used: vLLM counts the BOS token in it, and SGLang returns -1. The token strings are
concatenated instead. They may not reproduce the prompt, if decoding lost spaces or partial characters. The
context is then also sent alone, and the tokens that both responses start with count as context.
"""

import bisect
import itertools
import math
import operator
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.errors import InputError
from tokenmill.inference.endpoint.texts import TextScore


@dataclass(frozen=True)
class EchoedPrompt:
    """Echoed prompt, as the server tokenised it."""

    where: str
    tokens: list[str]
    logprobs: list[float | None]
    tops: list[dict[str, float] | None]
    """Top log-probabilities at each position."""

    def score(self, first: int, is_straddling: bool) -> TextScore:
        """Return the score of the tokens from index ``first`` on."""
        logprobs = [math.nan if value is None else value for value in self.logprobs[first:]]
        for index, logprob in enumerate(logprobs, start=first):
            # The very first token has no log-probability, unless the server puts a BOS token before it.
            fix = (
                "check the served model" if index else "begin the context with the token that ends documents"
            )
            if not math.isfinite(logprob):
                raise InputError(
                    "the endpoint returned no log-probability for a token",
                    where=self.where,
                    got=f"{self.logprobs[index]} for token {index}, {self.tokens[index]!r}",
                    fix=fix,
                )
        best_logprobs = [max(top.values()) for top in self.tops[first:] if top]
        has_all_tops = len(best_logprobs) == len(logprobs)
        return TextScore(
            logprob=math.fsum(logprobs),
            is_greedy=all(map(operator.ge, logprobs, best_logprobs)) if has_all_tops else None,
            num_tokens=len(logprobs),
            is_straddling=is_straddling,
        )


def read_echo(where: str, text: str, choice: Mapping[str, Any], num_new: int) -> EchoedPrompt:
    """Extract the echoed prompt ``text`` from a choice, dropping its ``num_new`` generated tokens.

    Raises:
        InputError: the choice does not contain the prompt with its log-probabilities.
    """
    echoed = choice.get("logprobs") or {}
    tokens = echoed.get("tokens") or []
    logprobs = echoed.get("token_logprobs") or []
    num_prompt_tokens = len(tokens) - num_new
    if num_prompt_tokens < 1 or len(logprobs) != len(tokens) or not str(choice.get("text")).startswith(text):
        raise unscorable(where, "a response without the prompt and its log-probabilities")
    tops = echoed.get("top_logprobs") or [None] * num_prompt_tokens
    return EchoedPrompt(
        where, tokens[:num_prompt_tokens], logprobs[:num_prompt_tokens], tops[:num_prompt_tokens]
    )


def unscorable(where: str, got: str) -> InputError:
    """Return the error for a server that cannot score a prompt."""
    return InputError(
        "the endpoint does not return the log-probabilities of a prompt",
        where=where,
        expected="support for echo together with logprobs, as in vLLM and SGLang",
        got=got,
        fix="use this endpoint for generative tasks only",
    )


def find_boundary(tokens: Sequence[str], text: str, border: int) -> tuple[int, bool] | None:
    """Find the first token that extends past the character offset ``border``.

    Returns:
        The token's index, and whether the token starts before the offset. None if the tokens, apart from
        a possible BOS token, do not reproduce the text.

    >>> find_boundary(["<s>", "a", " b", "c"], "a bc", border=1)
    (2, False)
    >>> find_boundary(["a b", "c"], "a bc", border=1)
    (0, True)
    """
    for num_bos in (0, 1):
        if "".join(tokens[num_bos:]) == text:
            token_starts = [0, *itertools.accumulate(map(len, tokens[num_bos:]))]
            index = bisect.bisect_left(token_starts, border)
            is_straddling = token_starts[index] > border
            first = index - 1 if is_straddling else index
            return num_bos + first, is_straddling
    return None


def find_boundary_after(tokens: Sequence[str], before: Sequence[str]) -> tuple[int, bool]:
    """Find the first token that differs from ``before``, the tokens of the context alone.

    Returns the token's index, and whether the token replaces one of the context's tokens.

    >>> find_boundary_after(["Is", "it", "true"], before=["Is", "i"])
    (1, True)
    """
    shared = itertools.takewhile(lambda pair: pair[0] == pair[1], zip(tokens, before, strict=False))
    first = min(sum(1 for _ in shared), len(tokens) - 1)
    return first, first < len(before)
