"""Compute the log-probabilities of prompt tokens, and format log-probabilities for the OpenAI API.

The server and the batch job score a prompt when a completion request sets both ``echo`` and ``logprobs``.
"""

import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from tokenmill.errors import InputError
from tokenmill.inference.engine_protocol import EngineLike
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.detokenise import TextStream, token_bytes
from tokenmill.inference.generation.sequences import TokenScore
from tokenmill.inference.prefix import PagedPrefix
from tokenmill.tokens.tokenizer import Tokenizer

_LOGIT_VALUES = 1 << 22
"""Maximum number of logits in memory at once."""


@torch.inference_mode()
def score_prompt(engine: EngineLike, ids: Sequence[int], num_top: int) -> tuple[TokenScore, ...]:
    """Return the log-probability and ``num_top`` alternatives of each prompt token except the first.

    Raises:
        InputError: a log-probability is not finite.
    """
    engine.check_first_step()
    return check_scores(
        _score(engine, PagedPrefix(engine.stage, len(ids)), engine.batch_tokens, ids, num_top)
    )


def check_scores(scores: tuple[TokenScore, ...], where: str = "") -> tuple[TokenScore, ...]:
    """Return a prompt's scores unchanged, or raise InputError if one is not finite."""
    for position, score in enumerate(scores, start=1):
        if not math.isfinite(score.logprob):
            raise InputError(
                "the model returned a log-probability that is not finite",
                where=where,
                got=f"{score.logprob} for token {position} of the prompt",
                fix="use an earlier checkpoint if training has diverged, or try --dtype float32",
            )
    return scores


def score_between_steps(
    batcher: Batcher, ids: Sequence[int], num_top: int, between: Callable[[], None] | None = None
) -> tuple[TokenScore, ...]:
    """Score a prompt between two decoding steps, borrowing pages of the batcher's KV cache.

    ``between`` is called between two chunks of the prompt.

    The caller must pass the result to ``check_scores``. The check is not made here because this function may
    run on all ranks of a model, where an error would end every rank and not just one request.
    """
    with batcher.scratch(len(ids)) as cache:
        return _score(batcher.engine, cache, batcher.batch_tokens, ids, num_top, between)


def _score(
    engine: EngineLike,
    cache: PagedPrefix,
    batch_tokens: int,
    ids: Sequence[int],
    num_top: int,
    between: Callable[[], None] | None = None,
) -> tuple[TokenScore, ...]:
    """Prefill a prompt in chunks of ``batch_tokens``, and score each token after the first."""
    ids_s = torch.tensor(ids, device=engine.stage.device)
    scores = list[TokenScore]()
    for start in range(0, len(ids) - 1, batch_tokens):
        if start and between:
            between()
        chunk = ids[start : start + batch_tokens]
        hidden_bsh = cache.extend(chunk, text_len=len(ids))
        assert hidden_bsh is not None
        next_t = ids_s[start + 1 : start + 1 + len(chunk)]
        logit_rows = max(_LOGIT_VALUES // engine.vocab_size, 1)
        for states, targets in zip(
            torch.split(hidden_bsh[0, : len(next_t)], logit_rows),
            torch.split(next_t, logit_rows),
            strict=True,
        ):
            scores += _scores(engine.stage.logits(states), targets, num_top)
    return tuple(scores)


def _scores(logits_tv: Tensor, targets_t: Tensor, num_top: int) -> Iterable[TokenScore]:
    logprobs_tv = logits_tv.double().log_softmax(dim=-1)
    chosen = logprobs_tv.gather(1, targets_t[:, None])[:, 0].tolist()
    values, indices = (tensor.tolist() for tensor in logprobs_tv.topk(num_top))
    for logprob, top_ids, top_values in zip(chosen, indices, values, strict=True):
        yield TokenScore(logprob=logprob, top=tuple(zip(top_ids, top_values, strict=True)))


def chat_scores(tokenizer: Tokenizer, ids: Sequence[int], scores: Sequence[TokenScore]) -> dict[str, Any]:
    """Format the ``logprobs`` of a chat completion."""

    def entry(token_id: int, value: float) -> dict[str, Any]:
        data = token_bytes(tokenizer, token_id)
        return {"token": data.decode(errors="backslashreplace"), "logprob": value, "bytes": list(data)}

    return {
        "content": [
            {
                **entry(token, score.logprob),
                "top_logprobs": [entry(*alternative) for alternative in score.top],
            }
            for token, score in zip(ids, scores, strict=False)
        ],
        "refusal": None,
    }


class CompletionScores:
    """Formats the ``logprobs`` object of a text completion, whose tokens may arrive in several calls."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer = tokenizer
        self._text = TextStream(tokenizer)

    def add(
        self, ids: Sequence[int], scores: Sequence[TokenScore | None], *, num_hidden: int = 0
    ) -> dict[str, Any]:
        """Return the ``logprobs`` object for the next tokens.

        Args:
            ids: token ids.
            scores: the score of each token, or None for a token that nothing predicts.
            num_hidden: number of leading tokens that are not part of the client's text.
        """
        offsets = []
        for index, token in enumerate(ids):
            offsets.append(len(self._text.text))
            if index >= num_hidden:
                self._text.add(token)
        return {
            "tokens": [self._name(token) for token in ids],
            "token_logprobs": [score and score.logprob for score in scores],
            "top_logprobs": [
                score and self._top(token, score) for token, score in zip(ids, scores, strict=True)
            ],
            "text_offset": offsets,
        }

    def _top(self, token: int, score: TokenScore) -> dict[str, float]:
        """Return the log-probabilities of the top tokens and the actual token, by token text.

        If two tokens have the same text, the more probable one is kept.
        """
        top: dict[str, float] = {}
        for token_id, value in itertools.chain(score.top, [(token, score.logprob)]):
            top.setdefault(self._name(token_id), value)
        return top

    def _name(self, token: int) -> str:
        """Return the text of a token, or its escaped bytes if it is not valid UTF-8, as OpenAI does."""
        data = token_bytes(self._tokenizer, token)
        try:
            return data.decode()
        except UnicodeDecodeError:
            return "bytes:" + "".join(f"\\x{byte:02x}" for byte in data)
