"""Evaluation of a served model: like ``scoring`` and ``generation``, on texts instead of tokens."""

import functools
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import TypeVar

from tokenmill.errors import InputError
from tokenmill.evaluation.evaluate_config import GenerativeConfig
from tokenmill.evaluation.generation import GenerateFn, group_by_limits
from tokenmill.evaluation.grading.replies import (
    ModelResponse,
    ReplyLimits,
    cut_reply,
    has_reasoning,
    opened_reasoning,
    reply_limits,
)
from tokenmill.evaluation.grading.tool_calls import dump_value, parse_served
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.scoring import choice_record
from tokenmill.evaluation.tasks.items import Item, Problem
from tokenmill.inference.endpoint import REFUSED, Endpoint, GeneratedText, TextPrompt, TextScoreRequest
from tokenmill.inference.engine import Score
from tokenmill.tokens.chat.formats import REASONING_MARKS

__all__: list[str] = []

T = TypeVar("T")
_Replies = dict[TextPrompt, list[GeneratedText]]
_BATCH_PER_CONNECTION = 8
"""Questions per connection that are sent, and then journaled, as one batch."""


def score_remotely(endpoint: Endpoint, items: Sequence[Item]) -> Iterator[Record]:
    """Records of multiple choice items, in order.

    Trailing spaces of a query move to the choices, as for local models.

    Raises:
        InputError: an item has a single choice, and the server does not report the greedy token.
    """
    for part in _batches(endpoint, items):
        yield from _records(endpoint, part)


def _batches(endpoint: Endpoint, values: Sequence[T]) -> Iterator[Sequence[T]]:
    size = _BATCH_PER_CONNECTION * endpoint.config.num_connections
    return (values[start : start + size] for start in range(0, len(values), size))


def _records(endpoint: Endpoint, items: Sequence[Item]) -> Iterator[Record]:
    by_item = [
        [_request(item, item.prefix + item.query, item.openings)]
        + ([] if item.bare_query is None else [_request(item, item.bare_query)])
        for item in items
    ]
    scores = iter(endpoint.loglikelihood([request for requests in by_item for request in requests]))
    for item, requests in zip(items, by_item, strict=True):
        conditional, *bare = [next(scores) for _ in requests]
        if len(conditional) == 1 and conditional[0].is_greedy is None:
            raise InputError(
                "the endpoint does not report which token is the most probable",
                where=f"{item.task}, item {item.id}",
                expected="top_logprobs of every token, as vLLM and SGLang give them",
                fix="leave out tasks with a single choice, such as lambada",
            )
        num_tokens = [one.num_tokens for one in conditional[: len(item.choices)]]
        converted = [Score(logprob=one.logprob, is_greedy=bool(one.is_greedy)) for one in conditional]
        record = choice_record(item, converted, num_tokens)
        if bare:
            record["bare_logprobs"] = [one.logprob for one in bare[0]]
        yield record


def _request(item: Item, query: str, openings: Sequence[str] = ()) -> TextScoreRequest:
    stripped = query.rstrip()
    spaces = query[len(stripped) :]
    return TextScoreRequest(
        name=f"{item.task}, item {item.id}",
        context=stripped,
        continuations=tuple(spaces + text for text in (*item.choices, *openings)),
    )


def remote_generator(endpoint: Endpoint, config: GenerativeConfig) -> GenerateFn:
    """Generation function backed by an endpoint.

    Only a reply shows that the model reasons, so a problem whose reasoning was cut is sent again, without
    stop strings and with the limit for reasoning. A chat API never gets stop strings: they are applied here.
    """
    is_chat = endpoint.config.api == "chat"

    def generate(problems: Sequence[Problem]) -> Iterator[tuple[int, ModelResponse]]:
        limits = [reply_limits(one, config.max_new_tokens, is_chat=is_chat) for one in problems]
        limited = [
            replace(one, stops=own.stops, max_new_tokens=own.answer_tokens)
            for one, own in zip(problems, limits, strict=True)
        ]
        for indices in group_by_limits(limited).values():
            for batch in _batches(endpoint, indices):
                responses = _responses(endpoint, [problems[one] for one in batch], limits[batch[0]], config)
                yield from zip(batch, responses, strict=True)

    return generate


def _responses(
    endpoint: Endpoint, problems: Sequence[Problem], limits: ReplyLimits, config: GenerativeConfig
) -> list[ModelResponse]:
    is_chat = endpoint.config.api == "chat"
    prompts = [
        TextPrompt(name=f"{one.task}/{one.id}", text=one.prefix + one.query, chat=one.chat)
        for one in problems
    ]

    def ask(prompts: Sequence[TextPrompt], num_tokens: int, stops: Sequence[str] = ()) -> _Replies:
        outputs = endpoint.generate(
            prompts,
            max_new_tokens=num_tokens,
            sampling=config.sampling,
            num_samples=config.num_samples,
            stops=stops,
            chat_template_kwargs=config.chat_template_kwargs,
            may_refuse=num_tokens == limits.answer_tokens,  # a larger limit is halved if it is refused
        )
        return {
            prompt: [
                _with_reasoning(one, "" if is_chat else opened_reasoning(prompt.text)) for one in samples
            ]
            for prompt, samples in zip(prompts, outputs, strict=True)
        }

    stops = () if is_chat else limits.stops
    replies = ask(prompts, limits.answer_tokens, stops)
    can_grow = limits.reasoning_tokens > limits.answer_tokens
    again = [
        prompt
        for prompt, samples in replies.items()
        if any(_reasons(one) and (stops or (can_grow and one.finish_reason == "length")) for one in samples)
    ]
    if again:
        replies |= _within_context(functools.partial(ask, again), limits)
    return [
        _with_calls(_response(replies[prompt], limits.stops, is_chat=is_chat), problem, replies[prompt])
        for problem, prompt in zip(problems, prompts, strict=True)
    ]


def _with_calls(response: ModelResponse, problem: Problem, samples: Sequence[GeneratedText]) -> ModelResponse:
    """Return the response with its calls, if they are judged; its texts show them too, for the details."""
    if problem.chat is None or not problem.checks_calls:
        return response
    return replace(
        response,
        texts=tuple(one.text + (dump_value(one.tool_calls) if one.tool_calls else "") for one in samples),
        replies=tuple(parse_served(one.text, one.tool_calls, problem.chat.tools) for one in samples),
    )


def _with_reasoning(generated: GeneratedText, opening: str) -> GeneratedText:
    """The reply with its reasoning in the text, as a local model writes it."""
    if not generated.reasoning:
        return replace(generated, text=opening + generated.text)
    marks = REASONING_MARKS[""]
    answer = marks.closing + generated.text if generated.text or generated.tool_calls else ""
    return replace(generated, text=marks.opening + generated.reasoning + answer)


def _reasons(generated: GeneratedText) -> bool:
    """Whether a reply has reasoning; a server that hides it gives no text before the limit."""
    return has_reasoning(generated.text) or (not generated.text and generated.finish_reason == "length")


def _within_context(ask: Callable[[int], _Replies], limits: ReplyLimits) -> _Replies:
    """Replies at the limit for reasoning, which is halved while the server rejects it for its context."""
    num_tokens = limits.reasoning_tokens
    while num_tokens > limits.answer_tokens:
        try:
            return ask(num_tokens)
        except InputError as error:
            if not re.search("token|length|context", error.got, re.IGNORECASE):
                raise
            num_tokens //= 2
    return ask(limits.answer_tokens)


def _response(samples: Sequence[GeneratedText], stops: Sequence[str], *, is_chat: bool) -> ModelResponse:
    texts = tuple(cut_reply(one.text, stops, is_chat=is_chat) for one in samples)
    reasons = tuple(
        one.finish_reason if one.finish_reason in ("length", REFUSED) and text == one.text else "stop"
        for one, text in zip(samples, texts, strict=True)
    )
    refusal = next((one.refusal for one in samples if one.refusal), "")
    return ModelResponse(texts=texts, num_tokens=0, finish_reasons=reasons, is_chat=is_chat, refusal=refusal)
