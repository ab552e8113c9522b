"""The routes that tokenize and detokenize text, compatible with vLLM and TGI.

With them, a client needs no tokenizer of its own.

Sources: vLLM, ``vllm/entrypoints/serve/tokenize``; TGI, ``router/src/server.rs``.
"""

from typing import Any

import numpy as np
from fastapi import APIRouter
from fastapi.responses import Response
from pydantic import ConfigDict, Field

from tokenmill.errors import InputError
from tokenmill.inference.api.prompts import check_token_ids, encode_raw_spans, raw_ids
from tokenmill.serving.guard import MAX_BODY_VALUES, GuardedRoute
from tokenmill.serving.protocol import PLAIN_ERRORS, RequestBody, json_response
from tokenmill.serving.service import Service
from tokenmill.tokens.tokenizer import Tokenizer

_MAX_TGI_TOKENS = MAX_BODY_VALUES // 4  # a token is four values of the response


class TokenizeRequest(RequestBody):
    """Body of ``/tokenize``. With ``prompt`` it is answered as vLLM would, with ``inputs`` as TGI would."""

    model_config = ConfigDict(extra="ignore")

    prompt: str | None = None
    add_special_tokens: bool = True
    inputs: str | None = None


class DetokenizeRequest(RequestBody):
    """Body of ``/detokenize``."""

    model_config = ConfigDict(extra="ignore")

    tokens: list[int] = Field(fail_fast=True)


def _list_tgi_tokens(tokenizer: Tokenizer, text: str, *, adds_begin: bool) -> list[dict[str, Any]]:
    """Return the tokens of a text with their ranges, which TGI counts in UTF-8 bytes."""
    spans = [(token, (0, 0)) for token in tokenizer.special.begin if adds_begin]
    spans += encode_raw_spans(tokenizer, text, _MAX_TGI_TOKENS)
    # Map character offsets to byte offsets. Every byte but 10xxxxxx starts a character, and the added space
    # gives the end of the text.
    utf8 = np.frombuffer(text.encode() + b" ", np.uint8)
    offsets = np.flatnonzero(utf8 >> 6 != 0b10)
    return [
        {"id": token, "text": text[start:stop], "start": int(offsets[start]), "stop": int(offsets[stop])}
        for token, (start, stop) in spans
    ]


def routes(service: Service) -> APIRouter:
    """Return the routes ``/tokenize``, ``/detokenize`` and ``/tokenizer_info``."""
    router = APIRouter(route_class=GuardedRoute, responses=PLAIN_ERRORS)
    tokenizer = service.model.tokenizer

    def encode(body: TokenizeRequest) -> Response:
        if body.prompt is None:
            if body.inputs is None:
                raise InputError(
                    "the text to tokenize is missing from the request",
                    where="body",
                    expected="prompt or inputs",
                )
            return json_response(_list_tgi_tokens(tokenizer, body.inputs, adds_begin=body.add_special_tokens))
        ids = raw_ids(tokenizer, body.prompt, MAX_BODY_VALUES // 2, adds_begin=body.add_special_tokens)
        return json_response({"tokens": ids, "count": len(ids), "max_model_len": service.max_tokens})

    def decode(body: DetokenizeRequest) -> Response:
        check_token_ids(body.tokens, tokenizer.vocab_size, "tokens")
        return json_response({"prompt": tokenizer.decode(body.tokens)})

    @router.post("/tokenize")
    async def tokenize(body: TokenizeRequest) -> Response:
        """Return the token ids of a text."""
        return await service.offload(encode, body)

    @router.post("/detokenize")
    async def detokenize(body: DetokenizeRequest) -> Response:
        """Return the text of a list of token ids."""
        return await service.offload(decode, body)

    @router.get("/tokenizer_info")
    def tokenizer_info() -> dict[str, Any]:
        """Return the tokenizer's special tokens and its chat template."""
        special = tokenizer.special
        begin = None if special.begin_id is None else tokenizer.token(special.begin_id)
        return {
            "eos_token": tokenizer.token(special.end_id),
            "bos_token": begin,
            "chat_template": special.chat_template or None,
        }

    return router
