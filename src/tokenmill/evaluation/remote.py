"""Evaluation of a served model: like ``scoring`` and ``generation``, on texts instead of tokens."""

from collections.abc import Iterator, Sequence
from typing import TypeVar

from tokenmill.errors import InputError
from tokenmill.evaluation.evaluate_config import GenerativeConfig
from tokenmill.evaluation.generation import GenerateFn, ModelResponse, group_by_limits
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.scoring import choice_record
from tokenmill.evaluation.tasks.items import Item, Problem
from tokenmill.inference.endpoint import Endpoint, TextPrompt, TextScoreRequest
from tokenmill.inference.engine import Score

T = TypeVar("T")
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
    """Generation function backed by an endpoint."""

    def generate(problems: Sequence[Problem]) -> Iterator[tuple[int, ModelResponse]]:
        for (max_new_tokens, stops), indices in group_by_limits(problems).items():
            for batch in _batches(endpoint, indices):
                prompts = [
                    TextPrompt(name=f"{one.task}/{one.id}", text=one.prefix + one.query)
                    for one in (problems[index] for index in batch)
                ]
                outputs = endpoint.generate(
                    prompts,
                    max_new_tokens=max_new_tokens,
                    sampling=config.sampling,
                    num_samples=config.num_samples,
                    stops=stops,
                )
                for index, samples in zip(batch, outputs, strict=True):
                    yield index, ModelResponse(texts=tuple(sample.text for sample in samples), num_tokens=0)

    return generate
