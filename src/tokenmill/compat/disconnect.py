"""Cancellation of one request's work when its client disconnects.

Deprecated: use ``tokenmill.serving.guard.RequestGuard``, which cancels the handlers of all routes.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any

from fastapi import Request
from fastapi.responses import Response

_CLIENT_CLOSED_REQUEST = 499
"""The status with which nginx logs a request whose client has disconnected."""


async def cancel_on_disconnect(request: Request, answer: Coroutine[Any, Any, Response]) -> Response:
    """Await a response, and cancel it if the client disconnects. The body must have been read."""
    work = asyncio.create_task(answer)
    watch = asyncio.create_task(_wait_for_disconnect(request))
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
