"""The routes of the OpenAI API: chat completions, completions, responses and models.

``inference.api`` parses the requests and formats the responses. This module connects them to the ``Service``
and to HTTP, with or without streaming.

Source: OpenAI's API reference (platform.openai.com/docs/api-reference).
"""

import contextlib
import time
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any

from fastapi import APIRouter, Request
from fastapi.responses import Response, StreamingResponse
from starlette.exceptions import HTTPException

from tokenmill.errors import EndpointError
from tokenmill.inference.api.bodies import ChatRequest, CompletionRequest
from tokenmill.inference.api.completions import ApiModel, Completions
from tokenmill.inference.api.reading import read_body
from tokenmill.inference.api.responses import ResponseEvents, ResponsesRequest
from tokenmill.inference.api.sampling_defaults import SamplingDefaults, read_sampling_defaults
from tokenmill.inference.generation.sequences import TokenScore
from tokenmill.inference.pinned_models import fingerprint_model
from tokenmill.serving import tgi_chat
from tokenmill.serving.protocol import (
    OPENAI_ERRORS,
    STREAMS,
    body_schema,
    event,
    json_response,
    openai_error,
    parse_json,
)
from tokenmill.serving.service import Service, TextDelta
from tokenmill.tokens.chat.defaults import PromptDefaults

_Update = tuple[int, str, Sequence[int], Sequence[TokenScore], str]
"""The arguments of ``Completions.delta``: sequence index, text, token ids, scores and finish reason."""


class _Call:
    """One completion request that runs on a ``Service``.

    The constructor tokenizes the prompts, so call it in a worker thread.
    """

    def __init__(
        self,
        service: Service,
        model: ApiModel,
        body: ChatRequest | CompletionRequest,
        *,
        is_tgi: bool = False,
    ) -> None:
        self._is_tgi = is_tgi
        service.check_size(body.num_sequences, body.stops)
        self._service = service
        self.completions = Completions(body, model)
        self._requests = self.completions.requests
        service.check(self._requests)

    async def begin(self) -> None:
        """Compile the constraint and score the prompts, which may fail, before a response is started."""
        service = self._service
        completions = self.completions
        self._requests = await service.with_constraint(self._requests, completions.rule)
        for prompt_index, ids in enumerate(completions.scored_prompts):
            scores = await service.score(ids, completions.body.num_top or 0)
            await service.offload(completions.add_prompt_scores, prompt_index, scores)

    async def _updates(self) -> AsyncGenerator[tuple[int, TextDelta], None]:
        """Yield each new piece of text together with the index of its sequence."""
        if not self.completions.generates:
            for index in range(len(self._requests)):
                yield index, TextDelta(text="", finish_reason="length")
            return
        async for update in self._service.answers(self._requests, self.completions.body.stops):
            yield update

    async def whole(self) -> list[dict[str, Any]]:
        """Generate all sequences to the end, and return the finished choices."""
        deltas: list[list[TextDelta]] = [[] for _ in self._requests]
        async for index, delta in self._updates():
            deltas[index].append(delta)
        choices = await self._service.offload(
            lambda: [self.completions.choice(*_joined(index, parts)) for index, parts in enumerate(deltas)]
        )
        self._service.reply_problems.update(self.completions.problems)
        return choices

    async def deltas(self) -> AsyncIterator[dict[str, Any]]:
        """Yield the choices for a streamed response, skipping updates with nothing new to send."""
        async with contextlib.aclosing(self._updates()) as updates:
            async for index, delta in updates:
                choice = self.completions.delta(*_joined(index, [delta]))
                has_content = choice.get("text") or any(choice.get("delta", {}).values())
                if has_content or delta.finish_reason or delta.scores:
                    yield choice
        self._service.reply_problems.update(self.completions.problems)

    async def response(self) -> Response:
        """Return the HTTP response: the whole answer, or a stream of deltas if the request asks for one."""
        await self.begin()
        if self.completions.body.stream:
            return StreamingResponse(self._events(), media_type="text/event-stream")
        content = self.completions.response(await self.whole())
        if self._is_tgi:
            content |= tgi_chat.FINGERPRINT
        return await self._service.offload(json_response, content)

    def _encode(self, delta: Mapping[str, Any]) -> bytes:
        """Encode one streamed choice as server-sent events, adapted for TGI's client if it is the caller."""
        chunk = self.completions.chunk(delta)
        return b"".join(map(event, tgi_chat.convert_chunk(chunk))) if self._is_tgi else event(chunk)

    async def _events(self) -> AsyncIterator[bytes]:
        """Yield the server-sent events of a streamed response."""
        completions = self.completions
        for delta in completions.first_deltas():
            yield self._encode(delta)
        try:
            async for delta in self.deltas():
                yield self._encode(delta)
        except EndpointError as error:  # the HTTP status is already sent, so report it as an event
            yield event(openai_error(500, str(error)))
            return
        if completions.body.counts_usage:
            yield event(completions.chunk(None))
        if not self._is_tgi:
            yield b"data: [DONE]\n\n"


def _joined(index: int, deltas: Sequence[TextDelta]) -> _Update:
    """Merge consecutive deltas of one sequence into the arguments of ``Completions.delta``."""
    ids = [token for delta in deltas for token in delta.ids]
    scores = [score for delta in deltas for score in delta.scores]
    return index, "".join(delta.text for delta in deltas), ids, scores, deltas[-1].finish_reason


def _read_call(
    service: Service,
    model: ApiModel,
    defaults: SamplingDefaults,
    kind: type[ChatRequest | CompletionRequest],
    data: bytes,
) -> _Call:
    """Parse and validate a request body, and tokenize its prompts."""
    fields = parse_json(data)
    body = read_body(kind, defaults.fill(fields))
    is_tgi = kind is ChatRequest and tgi_chat.is_from_tgi_client(fields)
    return _Call(service, model, body, is_tgi=is_tgi)


async def _respond(service: Service, model: ApiModel, defaults: SamplingDefaults, data: bytes) -> Response:
    """Answer a request of the Responses API as a chat completion."""
    body = await service.offload(lambda: read_body(ResponsesRequest, defaults.fill(parse_json(data))))
    call = await service.offload(lambda: _Call(service, model, body.as_chat()))
    await call.begin()
    events = ResponseEvents(body, call.completions)
    if body.stream:
        return StreamingResponse(_response_events(service, call, events), media_type="text/event-stream")
    [choice] = await call.whole()
    return await service.offload(lambda: json_response(events.whole(choice)))


async def _response_events(service: Service, call: _Call, events: ResponseEvents) -> AsyncIterator[bytes]:
    """Yield the server-sent events of a streamed response of the Responses API."""
    try:
        for payload in events.begin():
            yield event(payload, payload["type"])
        async for delta in call.deltas():
            for payload in events.add(delta):
                yield event(payload, payload["type"])
        last_payload = await service.offload(events.end)
    except EndpointError as error:  # the HTTP status is already sent, so report it as an event
        last_payload = events.end(str(error))
    yield event(last_payload, last_payload["type"])


def routes(
    service: Service,
    template_options: Mapping[str, Any] = MappingProxyType({}),
    sampling_defaults: SamplingDefaults | None = None,
    trained_prompt: PromptDefaults | None = None,
) -> APIRouter:
    """Return the routes below ``/v1``.

    A request can override ``template_options`` and ``sampling_defaults``. If ``sampling_defaults`` is None,
    the model's own generation config is used.
    """
    defaults = sampling_defaults or read_sampling_defaults(service.model.generation_config)
    router = APIRouter(prefix="/v1", responses=OPENAI_ERRORS)
    name = service.model.name
    model_card = {"id": name, "object": "model", "created": int(time.time()), "owned_by": "tokenmill"}
    model_card["max_model_len"] = service.max_tokens
    if defaults.values:
        model_card["sampling_defaults"] = dict(defaults.values)
    if trained_prompt:
        model_card["trained_prompt"] = True
    # `tokenmill evaluate --endpoint` learns from this whether its stored scores are those of this model.
    fingerprint = fingerprint_model(service.model, dict(template_options), defaults.values, trained_prompt)
    if fingerprint:
        model_card["fingerprint"] = fingerprint
    model = ApiModel(
        name=name,
        tokenizer=service.model.tokenizer,
        vocab_size=service.model.engine.vocab_size,
        max_tokens=service.max_tokens,
        template_options=template_options,
        trained_prompt=trained_prompt or PromptDefaults(),
    )

    async def answer(kind: type[ChatRequest | CompletionRequest], request: Request) -> Response:
        data = await request.body()
        call = await service.offload(lambda: _read_call(service, model, defaults, kind, data))
        return await call.response()

    @router.get("/models")
    async def models() -> dict[str, Any]:
        """List the one model that this server has."""
        return {"object": "list", "data": [model_card]}

    @router.get("/models/{model:path}")
    async def one_model(model: str) -> dict[str, Any]:
        """Return the model with this name."""
        if model not in (name, ""):
            raise HTTPException(404, f"the model {model[:100]!r} does not exist; this server has {name!r}")
        return model_card if model else await models()

    @router.post("/chat/completions", responses=STREAMS, openapi_extra=body_schema(ChatRequest))
    async def chat(request: Request) -> Response:
        """Answer a conversation."""
        return await answer(ChatRequest, request)

    @router.post("/completions", responses=STREAMS, openapi_extra=body_schema(CompletionRequest))
    async def complete(request: Request) -> Response:
        """Complete prompts."""
        return await answer(CompletionRequest, request)

    @router.post("/responses", responses=STREAMS, openapi_extra=body_schema(ResponsesRequest))
    async def respond(request: Request) -> Response:
        """Answer a request of the Responses API. The response is not stored."""
        return await _respond(service, model, defaults, await request.body())

    return router
