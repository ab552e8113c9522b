"""``Endpoint``, the client class that scores and generates text with a served model.

This module builds the requests and parses the responses. ``sender`` delivers and retries them.
"""

import copy
import itertools
import json
import logging
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, Self, TypeVar

from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError, InputError
from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.endpoint.echo import (
    EchoedPrompt,
    find_boundary,
    find_boundary_after,
    read_echo,
    unscorable,
)
from tokenmill.inference.endpoint.faults import (
    REFUSES_REQUEST,
    EndpointFault,
    list_choices,
)
from tokenmill.inference.endpoint.fields import (
    MAX_STOPS,
    AdaptedFields,
    adapt_body,
    add_extra_body,
    apply_dropped_stops,
    cut_at_stop,
    describe_adaptations,
    find_adaptations,
    find_lost_fields,
    sampling_fields,
)
from tokenmill.inference.endpoint.sender import SYSTEM_CLOCK, Clock, RequestSender
from tokenmill.inference.endpoint.texts import REFUSED, GeneratedText, TextPrompt, TextScore, TextScoreRequest
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.tokens.chat.openai_form import openai_request

InputT = TypeVar("InputT")
ResultT = TypeVar("ResultT")

_log = logging.getLogger("tokenmill.endpoint")


class Endpoint:
    """A client for a served model. Close it after use, with ``close`` or a ``with`` block.

    It sends ``key`` as the API key unless the config has a ``key_variable``.

    Attributes:
        counters: the counters under ``endpoint/``: ``requests`` sent, ``retries`` among them,
            ``waited_seconds`` before retries, ``prompt_tokens`` and ``completion_tokens`` as billed, and
            ``straddling``, the continuations whose first token starts in the context.
        adapted_fields: the request fields that the server has rejected so far. A caller that opens several
            endpoints in turn passes the same dictionary to each.

    Raises:
        ConfigError: a value of the config is invalid, or the API key is missing.
    """

    def __init__(
        self,
        config: EndpointConfig,
        clock: Clock = SYSTEM_CLOCK,
        *,
        key: str = "",
        adapted_fields: AdaptedFields | None = None,
    ) -> None:
        self._sender = RequestSender(config, clock, key)
        self._extra_body = config.extra_body or {}
        self._lock = threading.Lock()
        self.config = config
        self.counters = self._sender.counters
        self.adapted_fields = {} if adapted_fields is None else adapted_fields

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections. A later request opens new ones."""
        self._sender.close()

    def loglikelihood(self, requests: Sequence[TextScoreRequest]) -> list[tuple[TextScore, ...]]:
        """Return the scores of each request's continuations, in the order given.

        The continuations of one context are sent in turn, to benefit from the server's prefix cache.

        Raises:
            ConfigError: the API is chat, or the server refuses the key or the model.
            InputError: the server rejects a text, or returns no log-probabilities.
            EndpointError: the server does not answer.
        """
        if self.config.api != "completions":
            raise ConfigError(
                "a chat API does not return the log-probabilities of a prompt",
                where="api",
                expected="completions",
                got=self.config.api,
                fix="use this endpoint for generative tasks only",
            )
        named = [(request.name or f"request {index}", request) for index, request in enumerate(requests)]
        for name, request in named:
            if not all(request.continuations):
                raise InputError("a continuation to score is empty", where=name)
        scores = self._map(self._scores, named)
        self._sender.count("straddling", sum(score.is_straddling for group in scores for score in group))
        return scores

    def _scores(self, named: tuple[str, TextScoreRequest]) -> tuple[TextScore, ...]:
        """Score the continuations of one request, with one echo request for each."""
        name, request = named
        context = request.context
        scores = []
        context_tokens: list[str] | None = None
        for index, continuation in enumerate(request.continuations):
            echo = self._echo(f"{name}, continuation {index}", context + continuation)
            boundary = find_boundary(echo.tokens, context + continuation, len(context))
            if boundary is None:  # the tokens do not reproduce the text, so compare with the context's tokens
                if context_tokens is None:
                    context_tokens = self._echo(f"{name}, context", context).tokens if context else []
                boundary = find_boundary_after(echo.tokens, context_tokens)
            first_token, is_straddling = boundary
            scores.append(echo.score(first_token, is_straddling))
        return tuple(scores)

    def _echo(self, name: str, text: str) -> EchoedPrompt:
        """Ask the server for the tokens and log-probabilities of a text."""
        body = {"prompt": text, "max_tokens": 1, "temperature": 0, "echo": True, "logprobs": 1}
        where = f"{self._sender.url}, {name}"
        result = self._send(name, body)
        if isinstance(result, EndpointFault) and result.rejects_echo:
            raise unscorable(where, result.message)
        response = self._require_response(name, result)
        num_new = (response.get("usage") or {}).get("completion_tokens")
        return read_echo(where, text, self._only_choice(name, response), 1 if num_new is None else num_new)

    def generate(
        self,
        prompts: Sequence[TextPrompt],
        *,
        max_new_tokens: int,
        sampling: SamplingConfig,
        num_samples: int = 1,
        stops: Sequence[str] = (),
        chat_template_kwargs: Mapping[str, Any] | None = None,
        may_refuse: bool = False,
    ) -> list[tuple[GeneratedText, ...]]:
        """Generate continuations of each prompt, and return them in the order of the prompts.

        A server may apply its own penalties and limits (see ``without_sampling_defaults``).

        Args:
            prompts: texts to continue.
            max_new_tokens: maximum tokens of a continuation.
            sampling: sampling options. Not every server honours the seed.
            num_samples: continuations per prompt. Each is a separate request, because not every server
                returns several at once. At temperature 0 one is requested and repeated.
            stops: stop strings.
            chat_template_kwargs: variables of the server's chat template.
            may_refuse: if the server refuses or filters a prompt, return an empty text with the reason
                instead of raising.

        Raises:
            ConfigError: a value is out of range, or the server refuses the key or the model.
            InputError: the server refuses a prompt, or its answer holds no text.
            EndpointError: the server does not answer.
        """
        sampling.check()
        check_range({"max_new_tokens": max_new_tokens, "num_samples": num_samples}, above=0)
        num_requested = num_samples if sampling.temperature else 1
        body: dict[str, Any] = {"max_tokens": max_new_tokens, "temperature": sampling.temperature}
        if stops:
            body["stop"] = list(stops[:MAX_STOPS])
        if chat_template_kwargs:
            body["chat_template_kwargs"] = dict(chat_template_kwargs)

        def generate_one(item: tuple[TextPrompt, int]) -> GeneratedText:
            prompt, sample = item
            name = f"{prompt.name}/{sample}"
            result = self.ask(name, self._with_prompt(body, prompt) | sampling_fields(sampling, name))
            if may_refuse and isinstance(result, EndpointFault):
                return GeneratedText(
                    text="",
                    finish_reason=REFUSED,
                    refusal=result.message,
                    is_too_long=result.is_too_long,
                    is_server_error=result.may_be_of_prompt,
                )
            choice = self._only_choice(name, self._require_response(name, result))
            return _apply_stops(self._parse_choice(name, choice), stops)

        texts = self._map(generate_one, list(itertools.product(prompts, range(num_requested))))
        num_repeats = num_samples // num_requested  # more than 1 only at temperature 0
        starts = range(0, len(texts), num_requested)
        return [tuple(texts[start : start + num_requested]) * num_repeats for start in starts]

    def fetch_model_card(self) -> dict[str, Any] | None:
        """Return the model's entry in ``/models``, which may be empty, or None without a connection."""
        return self._sender.fetch_model_card()

    def without_sampling_defaults(self, sampling: SamplingConfig) -> Self:
        """Return a view of this endpoint whose requests turn off the server's own penalty, top-k and min-p.

        vLLM and ``tokenmill serve`` take these from the model's ``generation_config.json``. For any other
        server the endpoint itself is returned, since hosted APIs reject these fields.
        """
        card = self.fetch_model_card() or {}
        if card.get("owned_by") != "vllm" and not card.get("sampling_defaults"):
            return self
        # Requests state temperature and top_p themselves. top_k and min_p do not change greedy decoding.
        neutral_values = {"repetition_penalty": 1}
        if sampling.temperature and not sampling.top_k:
            neutral_values["top_k"] = -1
        if sampling.temperature and not sampling.min_p:
            neutral_values["min_p"] = 0
        return self._with_fields(neutral_values)

    def without_trained_prompt(self) -> Self:
        """Return a view of this endpoint whose chat requests turn off the model's trained prompt.

        ``tokenmill serve`` announces in ``/models`` that it adds such a prompt. For any other server the
        endpoint itself is returned, so the extra field is never sent there.
        """
        if self.config.api != "chat" or not (self.fetch_model_card() or {}).get("trained_prompt"):
            return self
        return self._with_fields({"trained_prompt": False})

    def _with_fields(self, fields: Mapping[str, Any]) -> Self:
        """Return a view of this endpoint that also sends ``fields``, unless ``extra_body`` sets them."""
        view = copy.copy(self)
        view._extra_body = {**fields, **self._extra_body}  # noqa: SLF001 - the same class
        return view

    def answer(self, name: str, body: Mapping[str, Any]) -> dict[str, Any]:
        """Send a request body as it is, and return the whole response. Thread-safe.

        Raises the same errors as ``generate``.

        Args:
            name: the request's name in messages.
            body: the request. If it has no ``model``, the config's is used. No field is adapted.
        """
        return self._require_response(name, self._send(name, body))

    def ask(
        self, name: str, body: Mapping[str, Any], *, needs_format: bool = False
    ) -> dict[str, Any] | EndpointFault:
        """Send a request like ``answer``, but rename or drop the fields that the server rejects.

        If the server refuses the prompt, the fault is returned instead of raised. ``needs_format`` says
        that the caller cannot use an answer that ignores ``response_format``.

        Raises:
            ConfigError: the server answers only without a field that changes the answer.
        """
        with self._lock:
            adapted = dict(self.adapted_fields)
        while True:  # each round renames or drops at least one field, so the loop ends
            sent = adapt_body(body, adapted)
            result = self._send(name, sent)
            if not isinstance(result, EndpointFault):
                break
            if result.is_truncation:
                result = {"choices": [{"text": "", "message": {"content": ""}, "finish_reason": "length"}]}
                break
            new_adaptations = find_adaptations(result, sent)
            if not new_adaptations:
                renamed_fields = filter(None, adapted.values())
                self._check_fields(result, renamed_fields)
                return result
            adapted |= new_adaptations
        for field in find_lost_fields(body, adapted, needs_format=needs_format):
            raise self._rejection_error(field, f"an answer only without {field}: {json.dumps(body[field])}")
        # Remember the changes only once they have led to an answer. An error that seems to reject a field may
        # merely quote the prompt.
        with self._lock:
            if adapted.keys() - self.adapted_fields.keys():
                self.adapted_fields.update(adapted)
                _log.warning("%s", describe_adaptations(self.adapted_fields))
        if "stop" in adapted or "stop" in self._extra_body:
            apply_dropped_stops(result, body.get("stop", ()))
        return result

    def _send(self, name: str, body: Mapping[str, Any]) -> dict[str, Any] | EndpointFault:
        sent = add_extra_body({"model": self.config.model, **body}, self._extra_body)
        result = self._sender.post(name, sent)
        if not isinstance(result, dict | EndpointFault):
            raise self._unexpected(name, "one choice", "0 choices", result)
        if isinstance(result, EndpointFault):
            self._check_fields(result, (key for key in self._extra_body if key in sent))
        return result

    def _check_fields(self, fault: EndpointFault, names: Iterable[str]) -> None:
        """Raise ConfigError if the server's error rejects one of the fields ``names``.

        The caller passes fields that are also part of other requests, so those requests would fail too.
        """
        for name in filter(fault.rejects_field, names):
            raise self._rejection_error(name, fault.message)

    def _rejection_error(self, name: str, got: str) -> ConfigError:
        return ConfigError(
            f"the endpoint rejects the field {name}",
            where=self._sender.url,
            got=self._sender.quote(got),
            fix=f"change or drop it: --extra-body '{{{name}: null}}' for tokenmill evaluate, or "
            f"extra_body: {{{name}: null}} in a job's endpoint",
        )

    def _require_response(self, name: str, result: dict[str, Any] | EndpointFault) -> dict[str, Any]:
        """Return the response, or raise InputError for a fault that came without one.

        A filtered reply is returned, since its finish reason shows the filtering.
        """
        if not isinstance(result, EndpointFault):
            return result
        if result.response is None:
            raise InputError(
                REFUSES_REQUEST, where=f"{self._sender.url}, {name}", got=result.message, fix=result.fix
            )
        return result.response

    def give_up(self) -> None:
        """Stop the retries of requests that run in other threads."""
        self._sender.is_cancelled = True

    def _with_prompt(self, body: dict[str, Any], prompt: TextPrompt) -> dict[str, Any]:
        """Return a request body with the prompt added, as a text or as chat messages."""
        if self.config.api != "chat":
            return body | {"prompt": prompt.text}
        if prompt.chat is None:
            return body | {"messages": [{"role": "user", "content": prompt.text}]}
        return body | openai_request(prompt.chat, body.get("chat_template_kwargs", {}))

    def _parse_choice(self, name: str, choice: Mapping[str, Any]) -> GeneratedText:
        message = choice.get("message") if self.config.api == "chat" else choice
        if not isinstance(message, dict):
            raise self._unexpected(name, "a text", "none", choice)
        calls = message.get("tool_calls") or []
        text = message.get("text", message.get("content"))
        # Some servers omit the content of a message with tool calls. Otherwise a missing text is an error.
        is_text_missing = not calls and "text" not in message and "content" not in message
        if is_text_missing or not isinstance(text, str | None):
            raise self._unexpected(name, "a text", "none", choice)
        reasoning = str(message.get("reasoning") or message.get("reasoning_content") or "")
        return GeneratedText(
            text=text or "",
            finish_reason=str(choice.get("finish_reason") or ""),
            reasoning=reasoning,
            tool_calls=tuple(calls) if isinstance(calls, list) else (calls,),
        )

    def _map(self, work: Callable[[InputT], ResultT], items: Sequence[InputT]) -> list[ResultT]:
        """Apply ``work`` to the items in ``num_connections`` threads, and keep their order."""
        self._sender.is_cancelled = False
        with ThreadPoolExecutor(self.config.num_connections) as pool:
            try:
                return list(pool.map(work, items))
            except BaseException:
                self.give_up()  # otherwise an interrupt would wait for the retries of all other requests
                raise

    def _only_choice(self, name: str, response: Mapping[str, Any]) -> dict[str, Any]:
        choices = list_choices(response)
        if len(choices) != 1:
            raise self._unexpected(name, "one choice", f"{len(choices)} choices", response)
        return choices[0]

    def _unexpected(self, name: str, expected: str, got: str, answer: Any) -> InputError:
        return InputError(
            "unexpected response from the endpoint",
            where=f"{self._sender.url}, {name}",
            expected=expected,
            got=f"{got}: {self._sender.quote(json.dumps(answer))}",
        )


def _apply_stops(generated: GeneratedText, stops: Sequence[str]) -> GeneratedText:
    text = cut_at_stop(generated.text, stops)
    return generated if text == generated.text else replace(generated, text=text, finish_reason="stop")
