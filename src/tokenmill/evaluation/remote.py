"""Evaluate a served model through its API. ``backend`` calls this module for an endpoint.

The functions mirror those of ``scoring`` and ``generation``, but send texts instead of token ids.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import TypeVar

from tokenmill.errors import InputError
from tokenmill.evaluation.answer_records import GenerateFn
from tokenmill.evaluation.evaluate_config import GenerativeConfig
from tokenmill.evaluation.generation import group_by_limits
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
from tokenmill.inference.endpoint import Endpoint, GeneratedText, TextPrompt, TextScoreRequest
from tokenmill.inference.endpoint.texts import REFUSED
from tokenmill.inference.engine import Score
from tokenmill.tokens.chat.formats import REASONING_MARKS

T = TypeVar("T")
_Replies = dict[TextPrompt, list[GeneratedText]]
_BATCH_PER_CONNECTION = 8
"""Questions per connection that are sent, and then journaled, as one batch."""


def score_remotely(endpoint: Endpoint, items: Sequence[Item]) -> Iterator[Record]:
    """Score multiple-choice items at the endpoint, and yield their records in order.

    Trailing spaces of a query move to the choices, as for local models.

    Raises:
        InputError: an item has a single choice, and the server does not report the greedy token.
    """
    for batch in _batches(endpoint, items):
        yield from _score_batch(endpoint, batch)


def _batches(endpoint: Endpoint, values: Sequence[T]) -> Iterator[Sequence[T]]:
    size = _BATCH_PER_CONNECTION * endpoint.config.num_connections
    return (values[start : start + size] for start in range(0, len(values), size))


def _score_batch(endpoint: Endpoint, items: Sequence[Item]) -> Iterator[Record]:
    """Score one batch of items. An item with a ``bare_query`` needs a second, unconditional request."""
    requests = []
    for item in items:
        requests.append(_build_request(item, item.prefix + item.query, item.openings))
        if item.bare_query is not None:
            requests.append(_build_request(item, item.bare_query))

    results = iter(endpoint.loglikelihood(requests))  # in the order of the requests
    for item in items:
        text_scores = next(results)
        if len(text_scores) == 1 and text_scores[0].is_greedy is None:
            raise InputError(
                "the endpoint does not report which token is the most probable",
                where=f"{item.task}, item {item.id}",
                expected="top_logprobs of every token, as vLLM and SGLang give them",
                fix="omit tasks with a single choice, such as lambada",
            )
        num_tokens = [score.num_tokens for score in text_scores[: len(item.choices)]]
        scores = [Score(logprob=score.logprob, is_greedy=bool(score.is_greedy)) for score in text_scores]
        record = choice_record(item, scores, num_tokens)
        if item.bare_query is not None:
            record["bare_logprobs"] = [score.logprob for score in next(results)]
        yield record


def _build_request(item: Item, query: str, openings: Sequence[str] = ()) -> TextScoreRequest:
    """Build the request that scores an item's choices, and then the ``openings``, after ``query``."""
    context = query.rstrip()
    trailing_spaces = query[len(context) :]
    return TextScoreRequest(
        name=f"{item.task}, item {item.id}",
        context=context,
        continuations=tuple(trailing_spaces + text for text in (*item.choices, *openings)),
    )


def remote_generator(endpoint: Endpoint, config: GenerativeConfig) -> GenerateFn:
    """Return a function that generates answers through an endpoint.

    Whether the model reasons shows only in its reply. If reasoning was cut off, the problem is therefore sent
    again, without stop strings and with the higher token limit for reasoning. A chat API never gets stop
    strings, which are applied to its replies here instead.
    """
    is_chat = endpoint.config.api == "chat"
    endpoint = endpoint.without_sampling_defaults(config.sampling)

    def generate(problems: Sequence[Problem]) -> Iterator[tuple[int, ModelResponse]]:
        limits = [reply_limits(problem, config.max_new_tokens, is_chat=is_chat) for problem in problems]
        problems_with_limits = [
            replace(problem, stops=limit.stops, max_new_tokens=limit.answer_tokens)
            for problem, limit in zip(problems, limits, strict=True)
        ]
        for group_indices in group_by_limits(problems_with_limits).values():
            for batch_indices in _batches(endpoint, group_indices):
                batch = [problems[index] for index in batch_indices]
                responses = _generate_batch(endpoint, batch, limits[batch_indices[0]], config)
                adapted_fields = tuple(sorted(endpoint.adapted_fields.items()))
                for index, response in zip(batch_indices, responses, strict=True):
                    yield index, replace(response, adapted_fields=adapted_fields)

    return generate


def _generate_batch(
    endpoint: Endpoint, problems: Sequence[Problem], limits: ReplyLimits, config: GenerativeConfig
) -> list[ModelResponse]:
    """Generate the responses to a batch of problems that share the same ``limits``."""
    is_chat = endpoint.config.api == "chat"
    prompts = [
        TextPrompt(
            name=f"{problem.task}/{problem.id}", text=problem.prefix + problem.query, chat=problem.chat
        )
        for problem in problems
    ]

    def ask(prompts: Sequence[TextPrompt], num_tokens: int, stops: Sequence[str] = ()) -> _Replies:
        outputs = endpoint.generate(
            prompts,
            max_new_tokens=num_tokens,
            sampling=config.sampling,
            num_samples=config.num_samples,
            stops=stops,
            chat_template_kwargs=config.chat_template_kwargs,
            may_refuse=True,
        )
        samples_by_prompt: _Replies = {}
        for prompt, samples in zip(prompts, outputs, strict=True):
            if config.max_refused_share is None:
                _refuse_server_errors(prompt, samples)
            opening = "" if is_chat else opened_reasoning(prompt.text)
            samples_by_prompt[prompt] = [_with_reasoning(sample, opening) for sample in samples]
        return samples_by_prompt

    # Ask first with the limits for an answer without reasoning.
    server_stops = () if is_chat else limits.stops
    replies = ask(prompts, limits.answer_tokens, server_stops)

    # Ask again where a stop string or the token limit may have cut off the reasoning.
    has_higher_limit = limits.reasoning_tokens > limits.answer_tokens

    def may_be_cut(sample: GeneratedText) -> bool:
        needs_more_tokens = has_higher_limit and sample.finish_reason == "length"
        return _shows_reasoning(sample) and (bool(server_stops) or needs_more_tokens)

    cut_prompts = [prompt for prompt, samples in replies.items() if any(map(may_be_cut, samples))]
    if cut_prompts:
        replies |= _ask_with_reasoning_limit(ask, cut_prompts, limits)

    responses = []
    for problem, prompt in zip(problems, prompts, strict=True):
        response = _build_response(replies[prompt], limits.stops, is_chat=is_chat)
        responses.append(_with_calls(response, problem, replies[prompt]))
    return responses


def _with_calls(response: ModelResponse, problem: Problem, samples: Sequence[GeneratedText]) -> ModelResponse:
    """Add the parsed tool calls to a response, if the problem is graded by its tool calls.

    The calls are also appended to the texts, so that they show in the details file.
    """
    if problem.chat is None or not problem.checks_calls:
        return response
    return replace(
        response,
        texts=tuple(
            sample.text + (dump_value(sample.tool_calls) if sample.tool_calls else "") for sample in samples
        ),
        replies=tuple(parse_served(sample.text, sample.tool_calls, problem.chat.tools) for sample in samples),
    )


def _with_reasoning(generated: GeneratedText, opening: str) -> GeneratedText:
    """Return the reply with its reasoning inside the text, in the form that a local model writes."""
    if not generated.reasoning:
        return replace(generated, text=opening + generated.text)
    marks = REASONING_MARKS[""]
    has_answer = generated.text or generated.tool_calls  # without one, the reasoning is left unclosed
    answer = marks.closing + generated.text if has_answer else ""
    return replace(generated, text=marks.opening + generated.reasoning + answer)


def _shows_reasoning(generated: GeneratedText) -> bool:
    """Return whether a reply contains reasoning.

    An empty reply that hit the token limit counts too, because some servers hide the reasoning.
    """
    return has_reasoning(generated.text) or (not generated.text and generated.finish_reason == "length")


def _ask_with_reasoning_limit(
    ask: Callable[[Sequence[TextPrompt], int], _Replies], prompts: Sequence[TextPrompt], limits: ReplyLimits
) -> _Replies:
    """Ask again with the token limit for reasoning.

    While the server rejects a prompt as too long for its context, the limit is halved and the prompt is
    resent, down to the limit for a plain answer.
    """
    num_tokens = limits.reasoning_tokens
    replies = ask(prompts, max(num_tokens, limits.answer_tokens))
    while prompts and num_tokens > limits.answer_tokens:
        prompts = [prompt for prompt in prompts if any(sample.is_too_long for sample in replies[prompt])]
        num_tokens //= 2
        replies |= ask(prompts, max(num_tokens, limits.answer_tokens))
    return replies


def _refuse_server_errors(prompt: TextPrompt, samples: Sequence[GeneratedText]) -> None:
    """Raise ``InputError`` if the server has failed on a prompt, which would lower the model's score."""
    for sample in samples:
        if sample.is_server_error:
            raise InputError(
                "the server fails on a prompt at every try",
                where=prompt.name,
                got=sample.refusal,
                fix="check the server's log; or count such prompts as empty answers: "
                "--max-refused-share 0.05, or in a job's config writing.max_refused_share=0.05",
            )


def _build_response(
    samples: Sequence[GeneratedText], stops: Sequence[str], *, is_chat: bool
) -> ModelResponse:
    """Cut the samples at their stop strings, and combine them into one response."""
    texts = []
    finish_reasons = []
    for sample in samples:
        text = cut_reply(sample.text, stops, is_chat=is_chat)
        texts.append(text)
        # A reply that was cut here has ended at a stop string, whatever the server reports.
        keeps_server_reason = text == sample.text and sample.finish_reason in ("length", REFUSED)
        finish_reasons.append(sample.finish_reason if keeps_server_reason else "stop")
    refusal = next((sample.refusal for sample in samples if sample.refusal), "")
    return ModelResponse(
        texts=tuple(texts),
        num_tokens=0,
        finish_reasons=tuple(finish_reasons),
        is_chat=is_chat,
        refusal=refusal,
    )
