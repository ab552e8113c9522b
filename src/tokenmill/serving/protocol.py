"""HTTP handling shared by all APIs: validation of bodies, and client disconnects."""

import asyncio
import json
from collections.abc import Coroutine
from typing import Any

from fastapi import Request
from fastapi.responses import Response
from pydantic import BaseModel, model_validator

_CLIENT_CLOSED_REQUEST = 499
"""nginx's status code; it appears only in the log."""


class RequestBody(BaseModel):
    """Request body with valid Unicode; JSON can encode lone surrogates, which no tokenizer accepts."""

    @model_validator(mode="before")
    @classmethod
    def check_characters(cls, value: Any) -> Any:
        """Raise ValueError for a lone surrogate."""
        json.dumps(value, ensure_ascii=False).encode()
        return value


async def cancel_on_disconnect(request: Request, answer: Coroutine[Any, Any, Response]) -> Response:
    """Await a response, and cancel it if the client disconnects. The body must have been read."""
    work, watch = asyncio.create_task(answer), asyncio.create_task(_wait_for_disconnect(request))
    try:
        await asyncio.wait({work, watch}, return_when=asyncio.FIRST_COMPLETED)
        return work.result() if work.done() else Response(status_code=_CLIENT_CLOSED_REQUEST)
    finally:
        work.cancel()
        watch.cancel()
        await asyncio.gather(work, watch, return_exceptions=True)


async def _wait_for_disconnect(request: Request) -> None:
    while (await request.receive())["type"] != "http.disconnect":
        pass
