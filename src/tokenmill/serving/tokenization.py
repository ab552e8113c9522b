"""Text to token ids and back, as vLLM's server offers it: clients then need no tokenizer of their own.

Source: vLLM, ``vllm/entrypoints/serve/tokenize``.
"""

import functools
from typing import Any

from fastapi import APIRouter
from pydantic import ConfigDict

from tokenmill.errors import InputError
from tokenmill.serving.protocol import RequestBody
from tokenmill.serving.service import Service


class TokenizeRequest(RequestBody):
    """Body of ``/tokenize``."""

    model_config = ConfigDict(extra="ignore")

    prompt: str
    add_special_tokens: bool = True


class DetokenizeRequest(RequestBody):
    """Body of ``/detokenize``."""

    model_config = ConfigDict(extra="ignore")

    tokens: list[int]


def routes(service: Service) -> APIRouter:
    """The routes ``/tokenize``, ``/detokenize`` and ``/tokenizer_info``."""
    router, tokenizer = APIRouter(), service.model.tokenizer

    @functools.cache
    def encoder() -> Any:
        """Encoder that parses special tokens in the text, unlike ``Tokenizer.encode``."""
        import tokenizers

        return tokenizers.Tokenizer.from_str(tokenizer.data.decode())

    @router.post("/tokenize")
    def tokenize(body: TokenizeRequest) -> dict[str, Any]:
        """Ids of a text."""
        ids = encoder().encode(body.prompt, add_special_tokens=False).ids
        ids = [*tokenizer.special.begin, *ids] if body.add_special_tokens else ids
        return {"tokens": ids, "count": len(ids), "max_model_len": service.max_tokens}

    @router.post("/detokenize")
    def detokenize(body: DetokenizeRequest) -> dict[str, str]:
        """Text of ids."""
        if any(not 0 <= token < tokenizer.vocab_size for token in body.tokens):
            raise InputError(
                "a token id is not in the vocabulary",
                where="tokens",
                expected=f"from 0 to {tokenizer.vocab_size - 1}",
            )
        return {"prompt": tokenizer.decode(body.tokens)}

    @router.get("/tokenizer_info")
    def tokenizer_info() -> dict[str, Any]:
        """Names of the special tokens, and the chat template."""
        special = tokenizer.special
        begin = None if special.begin_id is None else tokenizer.token(special.begin_id)
        return {
            "eos_token": tokenizer.token(special.end_id),
            "bos_token": begin,
            "chat_template": special.chat_template or None,
        }

    return router
