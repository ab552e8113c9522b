"""Protect the server from single HTTP requests, with checks before a handler and cleanup after it.

``app`` installs ``RequestGuard`` as middleware. A *slot* is one of the limited places for concurrent
requests. A request passes these steps::

    key or account, Host ──▶ body, within its limits ──▶ slot ──▶ parsing ──▶ handler ──▶ slot freed

A handler is cancelled when its client disconnects. However it ends, the sequences that it is generating end
with it.

JSON parsers and validators hold the GIL, so a worker thread alone does not protect other requests from a body
with millions of values. The values of a large body are therefore counted before it is parsed.
"""

import asyncio
import contextlib
import hmac
import ipaddress
import json
import logging
import os
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

import numpy as np
from fastapi import Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import Response
from fastapi.routing import APIRoute
from pydantic import BaseModel, ValidationError
from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from tokenmill.serving.peers import find_peer_uid
from tokenmill.serving.service import LARGE_BODY_BYTES, OverloadedError, Service

MAX_BODY_BYTES = 16 << 20
MAX_BODY_VALUES = 1 << 20
"""The maximum number of JSON values in a request body, such as token ids."""
MAX_BODY_CONTAINERS = 1 << 16
"""The maximum number of JSON arrays and objects in a request body."""
MAX_HELD_BYTES = 256 << 20
"""The maximum bytes of memory for all large request bodies together."""
MAX_STALL_SECONDS = 120.0
"""Longest wait for a client to send more of its body, or to read more of its response."""
OPEN_PATHS = ("/", "/health")
"""The paths that a GET reaches without a key. The chat page must load in order to ask for one."""
_VALUE_BYTES = 64
"""The approximate bytes of memory that one parsed JSON value takes."""
_CLIENT_CLOSED_REQUEST = 499
"""nginx's status code for a client that has disconnected. It appears only in the log."""
_log = logging.getLogger(__name__)


class RequestGuard:
    """ASGI middleware that admits requests, and cancels those whose clients have disconnected.

    Args:
        app: the application with the handlers.
        service: owns the slots for concurrent requests.
        key: the API key. Without one, a request must come from this process's account, and be addressed to
            one of this machine's own names.
        hosts: further host names to answer to. ``*`` allows all.
        refusal: builds the error response from a path, a status and a message.
    """

    def __init__(
        self,
        app: ASGIApp,
        *,
        service: Service,
        key: str,
        hosts: Sequence[str],
        refusal: Callable[[str, int, str], Response],
    ) -> None:
        self._app = app
        self._service = service
        self._key = key
        self._refusal = refusal
        self._hosts = {"localhost", *map(_host_name, hosts)}
        self._held_bytes = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        exchange = _Exchange(receive, send)
        try:
            await self._answer(scope, exchange)
            return
        except ClientDisconnect:
            status = _CLIENT_CLOSED_REQUEST
            message = "the client disconnected"
        except HTTPException as error:
            status = error.status_code
            message = error.detail
        except OverloadedError as error:
            status = 429
            message = str(error)
        except Exception as error:  # if it escaped, the connection would close without the CORS headers
            _log.exception("a request failed")
            status = 500
            message = f"{type(error).__name__}: {error}"
        if not exchange.has_begun:  # once a response has started, no error response can be sent
            response = self._refusal(scope["path"], status, message)
            if status == 429:
                response.headers["Retry-After"] = "1"
            await response(scope, receive, send)

    async def _answer(self, scope: Scope, exchange: "_Exchange") -> None:
        """Check a request, read its body within the limits, and run its handler while holding a slot."""
        headers = Headers(scope=scope)
        self._check_access(scope, headers)
        if not self._key and scope.get("client"):  # a caller in this process has no address
            await _check_account(scope)
        if scope["method"] != "POST":
            await self._app(scope, exchange.receive, exchange.send)
            return
        _check_headers(headers)
        if problem := self._service.problem:
            raise HTTPException(503, problem)
        # The request's slot and its reserved memory are freed when the stack closes.
        with contextlib.ExitStack() as reservations:
            body = await self._read(exchange, reservations)
            reservations.enter_context(self._service.admit(len(body)))
            if len(body) > LARGE_BODY_BYTES:
                num_values = await self._service.offload(_count_values, body)
                self._hold(_VALUE_BYTES * num_values, reservations)
            await exchange.run(self._app, scope, body)

    def _check_access(self, scope: Scope, headers: Headers) -> None:
        """Raise ``HTTPException`` unless the request has the key or, without a key, an allowed Host."""
        if self._key:
            token = headers.get("authorization", "").removeprefix("Bearer ")
            needs_no_key = scope["method"] == "GET" and scope["path"] in OPEN_PATHS
            if not needs_no_key and not hmac.compare_digest(token.encode(), self._key.encode()):
                raise HTTPException(401, "the API key is missing or wrong; send Authorization: Bearer KEY")
            return
        # With DNS rebinding, a web page can make its own name resolve to this machine. But it cannot change
        # the Host header, so checking that header stops it.
        name = _host_name(headers.get("host", "localhost"))
        server_host = (scope.get("server") or ("",))[0]
        is_listed = name in self._hosts or "*" in self._hosts
        if not (is_listed or name == server_host or name.endswith(".localhost") or _is_address(name)):
            raise HTTPException(
                403,
                "a server without an API key answers only to localhost and IP addresses, not to "
                f"{name[:100]!r}: start it with --allowed-hosts NAME, or with --api-key-file FILE",
            )

    async def _read(self, exchange: "_Exchange", reservations: contextlib.ExitStack) -> bytes:
        """Read the whole request body, enforcing the size limits even without a Content-Length."""
        body = bytearray()
        has_more = True
        while has_more:
            try:
                async with asyncio.timeout(MAX_STALL_SECONDS):
                    message = await exchange.receive()
            except TimeoutError as error:
                message_text = f"the client stopped sending the request body for {MAX_STALL_SECONDS:.0f} s"
                raise HTTPException(408, message_text) from error
            if message["type"] == "http.disconnect":
                raise ClientDisconnect
            chunk = message.get("body", b"")
            has_more = message.get("more_body", False)
            _check_length(len(body) + len(chunk))
            if len(body) + len(chunk) > LARGE_BODY_BYTES:
                self._hold(2 * len(chunk), reservations)  # once as bytes, and once parsed
            body += chunk
        return bytes(body)

    def _hold(self, num_bytes: int, reservations: contextlib.ExitStack) -> None:
        """Reserve memory for a large body until the request ends, or raise ``OverloadedError``."""
        if self._held_bytes + num_bytes > MAX_HELD_BYTES:
            raise OverloadedError("the server is busy with large requests", fix="try again later")
        self._held_bytes += num_bytes
        reservations.callback(self._release, num_bytes)

    def _release(self, num_bytes: int) -> None:
        self._held_bytes -= num_bytes


class _Exchange:
    """The ASGI channels of one request, with a timeout for sending and detection of disconnects."""

    def __init__(self, receive: Receive, send: Send) -> None:
        self.receive = receive
        self._send = send
        self.has_begun = False

    async def send(self, message: Message) -> None:
        self.has_begun = True
        try:
            async with asyncio.timeout(MAX_STALL_SECONDS):
                await self._send(message)
        except (TimeoutError, OSError) as error:
            raise ClientDisconnect from error

    async def run(self, app: ASGIApp, scope: Scope, body: bytes) -> None:
        """Run a handler on a body that was already read. Raises ``ClientDisconnect`` if the client leaves."""
        # The handler gets the stored body from a queue. The real channel is watched for a disconnect.
        unread: asyncio.Queue[Message] = asyncio.Queue()
        unread.put_nowait({"type": "http.request", "body": body})
        handler = asyncio.ensure_future(app(scope, unread.get, self.send))
        disconnect = asyncio.create_task(self._wait_for_disconnect())
        try:
            await asyncio.wait({handler, disconnect}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            handler.cancel()
            disconnect.cancel()
            await asyncio.gather(handler, disconnect, return_exceptions=True)
        if handler.cancelled():
            raise ClientDisconnect
        handler.result()

    async def _wait_for_disconnect(self) -> None:
        while (await self.receive())["type"] != "http.disconnect":
            pass


class GuardedRoute(APIRoute):
    """A route whose parameter ``body`` is parsed and validated in a worker thread."""

    def get_route_handler(self) -> Callable[[Request], Coroutine[Any, Any, Response]]:
        """Wrap FastAPI's handler so that it receives a body that is already validated."""
        handle: Callable[[Request], Coroutine[Any, Any, Response]] = super().get_route_handler()
        model = self.endpoint.__annotations__.get("body")
        if model is None:
            return handle

        async def handle_parsed(request: Request) -> Response:
            data = await request.body()
            parsed = await request.app.state.service.offload(_parse, model, data)
            return await handle(_ParsedRequest(request, parsed))

        return handle_parsed


class _ParsedRequest(Request):
    """A request whose ``json()`` returns an already validated model, so that FastAPI need not parse it."""

    def __init__(self, request: Request, parsed: BaseModel) -> None:
        super().__init__(request.scope, request.receive)
        self._request = request
        self._parsed = parsed

    async def body(self) -> bytes:
        return bytes(await self._request.body())

    async def json(self) -> BaseModel:
        return self._parsed


def _parse(model: type[BaseModel], data: bytes) -> BaseModel:
    try:
        return model.model_validate(json.loads(data))
    except ValidationError as error:
        details = error.errors(include_url=False, include_input=False)[:100]
        raise RequestValidationError(
            [{**detail, "loc": ("body", *detail["loc"])} for detail in details]
        ) from None
    except ValueError as error:
        raise HTTPException(400, f"the body is not valid JSON: {error}") from None
    except RecursionError:
        raise HTTPException(400, "the body is nested too deeply") from None


def _count_values(body: bytes) -> int:
    r"""Estimate the number of values in a JSON text without parsing it.

    Raises ``HTTPException`` if the body exceeds the limits on values or containers.

    >>> _count_values(rb'{"a": [1, 2, 3], "b": "x, \"[y], z\\"}')
    5
    """
    # Remove the escaped backslashes and quotes, so that the remaining quotes delimit strings. Then count the
    # brackets and commas outside of strings.
    codes = np.frombuffer(body.replace(b"\\\\", b"").replace(b'\\"', b""), np.uint8)
    outside_strings = codes[~np.logical_xor.accumulate(codes == ord('"'))]
    num_containers = sum(int(np.count_nonzero(outside_strings == code)) for code in b"[{")
    num_values = num_containers + int(np.count_nonzero(outside_strings == ord(",")))
    if num_values > MAX_BODY_VALUES or num_containers > MAX_BODY_CONTAINERS:
        raise HTTPException(
            413,
            f"the request has {num_values:,} JSON values and {num_containers:,} arrays and objects, but the "
            f"limits are {MAX_BODY_VALUES:,} and {MAX_BODY_CONTAINERS:,}: split it into smaller requests",
        )
    return num_values


async def _check_account(scope: Scope) -> None:
    """Raise ``HTTPException`` unless the client runs under this process's account."""
    uid = await asyncio.to_thread(find_peer_uid, scope["client"], scope["server"])
    if uid != os.geteuid():
        raise HTTPException(
            403,
            "a server without an API key answers only the account that has started it: "
            "start it with --api-key-file FILE, and give the key to the other accounts",
        )


def _check_headers(headers: Headers) -> None:
    """Reject a request by its Content-Length and Content-Type, before reading the body."""
    _check_length(int(headers.get("content-length", 0)))
    # A web page can post other types to any server without a CORS preflight.
    media_type = headers.get("content-type", "").partition(";")[0].strip().lower()
    if not (media_type.startswith("application/") and media_type.endswith(("/json", "+json"))):
        raise HTTPException(415, "the request is not declared as JSON; send Content-Type: application/json")


def _check_length(num_bytes: int) -> None:
    if num_bytes > MAX_BODY_BYTES:
        raise HTTPException(413, f"the request body has more than {MAX_BODY_BYTES:,} bytes")


def _host_name(host: str) -> str:
    """Return the lower-case host name in a Host header, without its port.

    >>> _host_name("[::1]:8000"), _host_name("LocalHost.:80")
    ('::1', 'localhost')
    """
    name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
    return name.lower().removesuffix(".")


def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
