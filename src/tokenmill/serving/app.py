"""Assemble the FastAPI application of ``tokenmill serve``.

``make_app`` combines the routes of all APIs with the request guard (API key and limits), CORS, the error
handlers, and the endpoints ``/health`` and ``/metrics``.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.middleware.cors import CORSMiddleware
from fastapi.responses import JSONResponse, PlainTextResponse, Response
from starlette.exceptions import HTTPException

from tokenmill.errors import ConfigError, EndpointError, TokenmillError
from tokenmill.inference.api.sampling_defaults import SamplingDefaults
from tokenmill.serving import openai_api, page, text_generation, tokenization
from tokenmill.serving.guard import RequestGuard
from tokenmill.serving.peers import can_identify_peers
from tokenmill.serving.protocol import PLAIN_ERRORS, error_response
from tokenmill.serving.service import OverloadedError, Service
from tokenmill.tokens.chat.defaults import PromptDefaults

LOOPBACK = ("127.0.0.1", "::1", "localhost")


def check_address(host: str, key: str) -> None:
    """Require an API key unless the server listens on loopback only, and can identify who connects.

    Raises:
        ConfigError: there is no key, and other accounts could use the server.
    """
    if host not in LOOPBACK and not key:
        raise ConfigError(
            "a server that is reachable from the network needs an API key",
            where="--host",
            expected=f"{LOOPBACK[0]}, or a key",
            got=host,
            fix="--api-key-file FILE, which is created if it does not exist",
        )
    if not key and not can_identify_peers():
        raise ConfigError(
            "a server needs an API key on this system, which cannot identify the account of a request",
            fix="--api-key-file FILE, which is created if it does not exist",
        )


def make_app(
    service: Service,
    *,
    key: str = "",
    template_options: Mapping[str, Any] | None = None,
    allowed_hosts: Sequence[str] = (),
    allowed_origins: Sequence[str] = (),
    sampling_defaults: SamplingDefaults | None = None,
    trained_prompt: PromptDefaults | None = None,
) -> FastAPI:
    """Build the web application for a model's service.

    Args:
        service: runs the model for all requests.
        key: the API key that clients must send as ``Authorization: Bearer KEY``. If empty, only this
            process's account is answered. The web server must then ignore the header ``X-Forwarded-For``.
        template_options: the defaults of ``chat_template_kwargs``.
        allowed_hosts: the host names, besides localhost, that a server without a key answers to.
        allowed_origins: the origins whose web pages may call the server (CORS).
        sampling_defaults: replace the defaults in the model's ``generation_config.json``.
        trained_prompt: the prompt settings that the model was trained with. They apply where a chat request
            sets nothing else, unless the request declines them.
    """

    @asynccontextmanager
    async def lifespan(_: FastAPI) -> AsyncIterator[None]:
        yield
        await asyncio.to_thread(service.close)

    app = FastAPI(title="tokenmill", lifespan=lifespan, docs_url="/docs", redoc_url=None)
    _handle_errors(app)
    app.state.service = service
    app.include_router(openai_api.routes(service, template_options or {}, sampling_defaults, trained_prompt))
    app.include_router(text_generation.routes(service))
    app.include_router(tokenization.routes(service))
    app.include_router(page.routes(service), responses=PLAIN_ERRORS)
    app.add_middleware(RequestGuard, service=service, key=key, hosts=allowed_hosts, refusal=error_response)
    # CORS is added last, which makes it the outermost layer. A preflight request has no key, and pages
    # must be able to read the guard's refusals.
    if allowed_origins:
        app.add_middleware(
            CORSMiddleware,
            allow_origins=allowed_origins,
            allow_methods=("GET", "POST"),
            allow_headers=("*",),
            expose_headers=("Retry-After",),
        )

    @app.get("/health")
    async def health() -> Response:
        """Report whether the model is responding, with status 200 or 503."""
        return JSONResponse({"status": service.problem or "ok"}, status_code=503 if service.problem else 200)

    @app.get("/metrics", response_class=PlainTextResponse)
    async def metrics() -> Response:
        """Return the server's counters in the Prometheus text format."""
        metrics_by_name = {
            "requests_total": ("counter", service.num_requests),
            "generated_tokens_total": ("counter", service.num_tokens),
            "malformed_calls_total": ("counter", service.reply_problems["malformed_call"]),
            "unfinished_reasoning_total": ("counter", service.reply_problems["unfinished_reasoning"]),
            **{f"{name}_total": ("counter", count) for name, count in service.draft_counts.items()},
            "open_requests": ("gauge", service.num_open),
            "taken_slots": ("gauge", service.num_admitted),
        }
        lines = [
            f"# TYPE tokenmill_{name} {kind}\ntokenmill_{name} {value}\n"
            for name, (kind, value) in metrics_by_name.items()
        ]
        return PlainTextResponse("".join(lines), media_type="text/plain; version=0.0.4")

    return app


def _handle_errors(app: FastAPI) -> None:
    """Register handlers that convert errors to the format that the route's clients expect."""

    @app.exception_handler(TokenmillError)
    async def handle_tokenmill_error(request: Request, error: TokenmillError) -> Response:
        statuses = {OverloadedError: 429, EndpointError: 500}
        return error_response(request.url.path, statuses.get(type(error), 400), str(error), error)

    @app.exception_handler(RequestValidationError)
    async def handle_invalid_request(request: Request, error: RequestValidationError) -> Response:
        first_error = error.errors()[0]
        location = ".".join(str(part) for part in first_error["loc"] if part != "body")
        message = f"{location}: {first_error['msg']}" if location else str(first_error["msg"])
        return error_response(request.url.path, 400, message)

    @app.exception_handler(HTTPException)
    async def handle_http_error(request: Request, error: HTTPException) -> Response:
        """Convert the framework's errors, such as an unknown path."""
        return error_response(request.url.path, error.status_code, str(error.detail))
