"""The routes of the Text Generation Inference (TGI) API, such as ``/generate``.

They translate TGI's requests into sequences for the ``Service``, and its deltas into TGI's responses.

Source: huggingface/text-generation-inference, docs/openapi.json.
"""

from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any, Literal, Self

from fastapi import APIRouter
from fastapi.responses import Response, StreamingResponse
from pydantic import BaseModel, ConfigDict, Field

import tokenmill
from tokenmill.errors import EndpointError, InputError
from tokenmill.inference.api.bodies import random_seed
from tokenmill.inference.api.grammars import OutputConstraint
from tokenmill.inference.api.prompts import check_context, raw_ids
from tokenmill.inference.api.reading import check_neutral
from tokenmill.inference.generation.detokenise import TextStream, new_text, stop_condition
from tokenmill.inference.generation.sampling import Penalties, SamplingConfig
from tokenmill.inference.generation.sequences import TextRequest, TokenScore
from tokenmill.serving.guard import GuardedRoute
from tokenmill.serving.protocol import PLAIN_ERRORS, STREAMS, RequestBody, event, json_response
from tokenmill.serving.service import Service, TextDelta

MAX_TRUNCATED_TOKENS = 1 << 19
"""The prompt length in tokens up to which a request with ``truncate`` is always accepted."""
_TGI_FINISH_REASONS = {"stop": "stop_sequence"}
_Token = tuple[dict[str, Any], list[dict[str, Any]]]
"""A generated token, and the most probable alternatives at its position."""


class Grammar(BaseModel):
    """Constraint on the generated text."""

    type: Literal["json", "json_schema", "regex"]
    value: Any

    def rule(self) -> OutputConstraint:
        """Convert the grammar to the server's ``OutputConstraint``."""
        if self.type == "regex":
            return OutputConstraint(kind="regex", value=self.value)
        # The type json_schema wraps the schema in an object, under the key "schema".
        is_wrapped = self.type == "json_schema" and isinstance(self.value, dict)
        schema = self.value.get("schema") if is_wrapped else self.value
        return OutputConstraint(kind="json_schema", value=schema)


class Parameters(RequestBody):
    """TGI's generation options. Any other option is rejected, unless its value has no effect."""

    model_config = ConfigDict(extra="allow", allow_inf_nan=False)

    max_new_tokens: int = Field(default=100, ge=1)
    do_sample: bool = False
    temperature: float | None = Field(default=None, gt=0)
    top_k: int | None = Field(default=None, gt=0)
    top_p: float | None = Field(default=None, gt=0, le=1)
    repetition_penalty: float = Field(default=1.0, ge=0.01, le=100)
    frequency_penalty: float = Field(default=0.0, ge=-2, le=2)
    seed: int | None = Field(default=None, ge=-(1 << 63), le=(1 << 64) - 1)
    stop: list[str] = Field(default_factory=list, fail_fast=True)
    truncate: int | None = Field(default=None, ge=1)
    """The number of tokens to keep from the end of the prompt."""
    details: bool = False
    decoder_input_details: bool = False
    top_n_tokens: int = Field(default=0, ge=0, le=20)
    return_full_text: bool | None = None
    grammar: Grammar | None = None

    def sampling(self, seed: int) -> SamplingConfig:
        """Return the sampling config. Setting temperature, top_k or top_p implies ``do_sample``."""
        is_sampled = self.do_sample or any((self.temperature, self.top_k, self.top_p))
        return SamplingConfig(
            temperature=(self.temperature or 1.0) if is_sampled else 0.0,
            top_k=self.top_k or 0,
            top_p=self.top_p or 1.0,
            seed=seed,
        )


class GenerateRequest(RequestBody):
    """Body of ``/generate``."""

    inputs: str
    parameters: Parameters = Field(default_factory=Parameters)
    stream: bool = False


class _Generation:
    """One generation request in TGI's format.

    The constructor tokenizes the prompt, and raises the errors of ``Service.check``.
    """

    def __init__(self, service: Service, body: GenerateRequest) -> None:
        options = body.parameters
        tokenizer = service.model.tokenizer
        self._service = service
        self._body = body
        self._options = options
        self._tokenizer = tokenizer
        for name, value in (options.model_extra or {}).items():
            if value is not None:
                check_neutral(name, value)
        service.check_size(1, options.stop)
        self._stops = [stop for stop in options.stop if stop]
        penalties = Penalties(repetition=options.repetition_penalty, frequency=options.frequency_penalty)
        self._request = TextRequest(
            name="0/0",
            ids=self._prompt(),
            max_new_tokens=options.max_new_tokens,
            sampling=options.sampling(random_seed() if options.seed is None else options.seed),
            penalties=penalties or None,
            stop_ids=tokenizer.special.stop_ids,
            is_over=stop_condition(tokenizer, self._stops),
            num_top=options.top_n_tokens,
        )
        service.check([self._request])
        self._stream = TextStream(tokenizer, self._stops)
        self._unsent = list[_Token]()
        self._num_tokens = 0
        self._reason = ""

    def _prompt(self) -> tuple[int, ...]:
        """Tokenize the prompt, and truncate it from the left if requested, keeping its begin tokens."""
        special = self._tokenizer.special
        num_kept = self._options.truncate
        context_limit = self._service.max_tokens
        max_prompt_tokens = max(context_limit, MAX_TRUNCATED_TOKENS) if num_kept else context_limit
        ids = raw_ids(self._tokenizer, self._body.inputs, max_prompt_tokens)
        if num_kept and len(ids) > num_kept:
            begin_ids = special.begin[: num_kept - 1]  # leave room for at least one token of the text
            num_from_end = num_kept - len(begin_ids)
            ids = (*begin_ids, *ids[-num_from_end:])
        check_context(len(ids), context_limit, "inputs")
        return ids or special.prefix

    @classmethod
    async def begin(cls, service: Service, body: GenerateRequest) -> Self:
        """Create a generation and attach its grammar.

        Raises the errors of ``Service.check`` and ``Service.with_constraint``.
        """
        generation = await service.offload(cls, service, body)
        grammar = body.parameters.grammar
        constraint = grammar and grammar.rule()
        [generation._request] = await service.with_constraint([generation._request], constraint)
        return generation

    async def whole(self, *, as_list: bool = False) -> Response:
        """Generate the whole completion, and return the response of ``/generate``."""
        service = self._service
        request = self._request
        prefill = None
        if self._options.decoder_input_details:
            prefill = await service.score(request.ids, 0)
        deltas = [delta async for _, delta in service.answers([request], self._stops)]
        content = await service.offload(self._content, deltas, prefill)
        return await service.offload(json_response, [content] if as_list else content)

    def _content(self, deltas: Sequence[TextDelta], prefill: Sequence[TokenScore] | None) -> dict[str, Any]:
        """Build the response's JSON from all deltas, and from the prompt's scores if they were requested."""
        tokens = [token for delta in deltas for token in self._tokens(delta)]
        content: dict[str, Any] = {"generated_text": self._text()}
        if self._options.details or prefill is not None:
            content["details"] = {**self._details(), "prefill": [], "tokens": [token for token, _ in tokens]}
            if self._options.top_n_tokens:
                content["details"]["top_tokens"] = [top for _, top in tokens]
        if prefill is not None:
            stream = TextStream(self._tokenizer)
            logprobs = [None, *(score.logprob for score in prefill)]
            content["details"]["prefill"] = [
                {"id": token, "text": stream.add(token), "logprob": logprob}
                for token, logprob in zip(self._request.ids, logprobs, strict=True)
            ]
        return content

    async def events(self) -> AsyncIterator[bytes]:
        """Yield the events of ``/generate_stream``, one per token. The last one has the whole text."""
        index = 0
        try:
            async for _, delta in self._service.answers([self._request], self._stops):
                for value in self._values(delta):
                    index += 1
                    yield event({"index": index, **value})
        except EndpointError as error:  # the HTTP status is already sent, so report it as an event
            yield event({"error": str(error), "error_type": "generation"})

    def _values(self, delta: TextDelta) -> Iterator[dict[str, Any]]:
        """Yield the content of the stream events for one delta."""
        tokens = self._tokens(delta)
        # The last event needs a token to carry the whole text, so the end token is sent as one.
        if delta.finish_reason == "eos_token" or (delta.finish_reason and not tokens):
            end_token = {**_token(self._tokenizer.end_id, "", 0.0), "special": True}
            tokens.append((end_token, []))
        for number, (token, top) in enumerate(tokens, start=1):
            is_last = bool(delta.finish_reason) and number == len(tokens)
            yield {
                "token": token,
                **({"top_tokens": top} if top else {}),
                "generated_text": self._text() if is_last else None,
                "details": self._details() if is_last else None,
            }

    def _text(self) -> str:
        """Return the text generated so far, after the prompt if ``return_full_text`` is set."""
        return (self._body.inputs if self._options.return_full_text else "") + self._stream.text

    def _details(self) -> dict[str, Any]:
        sampling = self._request.sampling
        return {
            "finish_reason": _TGI_FINISH_REASONS.get(self._reason, self._reason),
            "generated_tokens": self._num_tokens,
            "input_length": len(self._request.ids),
            "seed": sampling.seed if sampling.temperature else None,
        }

    def _tokens(self, delta: TextDelta) -> list[_Token]:
        """Return the tokens of a delta that are ready to send. Their texts add up to the generated text.

        While the detokenizer holds back text, the last token is held back too. It gets that text if no other
        token follows.
        """
        self._num_tokens += len(delta.ids)
        self._reason = delta.finish_reason
        tokens = self._unsent
        for token, score in zip(delta.ids, delta.scores, strict=True):
            top = [
                _token(top_id, new_text(self._tokenizer, [top_id]), logprob) for top_id, logprob in score.top
            ]
            tokens.append((_token(token, self._stream.add(token), score.logprob), top))
        if delta.finish_reason and tokens:
            last_token, _ = tokens[-1]
            last_token["text"] += self._stream.finish()
        self._unsent = [tokens.pop()] if self._stream.is_holding and not delta.finish_reason else []
        return tokens


def _token(token: int, text: str, logprob: float) -> dict[str, Any]:
    return {"id": token, "text": text, "logprob": logprob, "special": False}


def routes(service: Service) -> APIRouter:
    """Return the routes ``/generate``, ``/generate_stream``, ``/info`` and ``POST /``."""
    router = APIRouter(route_class=GuardedRoute, responses=PLAIN_ERRORS)

    @router.post("/generate")
    async def generate(body: GenerateRequest) -> Response:
        """Complete a prompt."""
        generation = await _Generation.begin(service, body)
        return await generation.whole()

    @router.post("/generate_stream", responses=STREAMS)
    async def generate_stream(body: GenerateRequest) -> Response:
        """Stream a completion token by token."""
        if body.parameters.decoder_input_details:
            raise InputError(
                "a streamed response cannot include the details of the prompt's tokens (prefill)",
                where="decoder_input_details",
                fix="use /generate",
            )
        generation = await _Generation.begin(service, body)
        return StreamingResponse(generation.events(), media_type="text/event-stream")

    @router.post("/", responses=STREAMS)
    async def either(body: GenerateRequest) -> Response:
        """Complete a prompt, as a stream if the body sets ``stream``."""
        if body.stream:
            return await generate_stream(body)
        generation = await _Generation.begin(service, body)
        return await generation.whole(as_list=True)

    @router.get("/info")
    def info() -> dict[str, Any]:
        """Return the model's name and its token limits."""
        return {
            "model_id": service.model.name,
            "model_device_type": str(service.model.engine.stage.device),
            "max_total_tokens": service.max_tokens,
            "max_input_tokens": service.max_tokens - 1,
            "version": tokenmill.__version__,
        }

    return router
