"""The HTTP server through which agents call the policy during training.

``plays`` starts the server on the loopback interface for the episodes of a batch. It offers OpenAI's chat
completions API. Each episode has its own API key, by which the server finds the episode that a request
belongs to.
"""

import asyncio
import contextlib
import socket
import threading
from collections.abc import Iterator, Mapping
from typing import Any

import uvicorn
from fastapi import FastAPI, Request
from fastapi.responses import Response
from starlette.exceptions import HTTPException

from tokenmill.alignment.reinforcement.multi_turn.agent_episodes import AgentEpisode, OpenCall
from tokenmill.alignment.reinforcement.multi_turn.agents import KEY_HEADER, MODEL_NAME
from tokenmill.alignment.reinforcement.multi_turn.episode_pool import AbortedError
from tokenmill.errors import TokenmillError
from tokenmill.inference.api.bodies import ChatRequest
from tokenmill.inference.api.reading import read_body
from tokenmill.serving.protocol import error_response, event, json_response, parse_json

_KEEP_ALIVE_SECONDS = 3600
"""Timeout for idle connections. It is long, since closing one just as a client reuses it fails a request."""
_SHUTDOWN_SECONDS = 1


@contextlib.contextmanager
def serve_agents(running: Mapping[str, AgentEpisode]) -> Iterator[str]:
    """Run the agent server in a background thread, and yield its base URL.

    ``running`` maps each API key to its episode. Episodes may be added and removed while the server runs.
    """
    config = uvicorn.Config(
        _make_app(running),
        log_config=None,
        log_level="warning",
        loop="asyncio",
        ws="none",
        lifespan="off",
        timeout_keep_alive=_KEEP_ALIVE_SECONDS,
        timeout_graceful_shutdown=_SHUTDOWN_SECONDS,
    )
    server = uvicorn.Server(config)
    with socket.create_server(("127.0.0.1", 0), backlog=config.backlog) as listener:
        # Accepted connections inherit TCP_NODELAY. Without it, every response waits for a delayed ACK.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        base_url = f"http://127.0.0.1:{listener.getsockname()[1]}/v1"
        thread = threading.Thread(target=server.run, args=([listener],), name="agent-server", daemon=True)
        thread.start()
        try:
            yield base_url
        finally:
            server.should_exit = True
            thread.join()


def _make_app(running: Mapping[str, AgentEpisode]) -> FastAPI:
    """Build the app with the routes ``/v1/models`` and ``/v1/chat/completions``."""
    app = FastAPI(openapi_url=None)

    def find_episode(request: Request) -> AgentEpisode:
        bearer = request.headers.get("authorization", "").removeprefix("Bearer ")
        episode = running.get(request.headers.get(KEY_HEADER, bearer))
        if episode is None:
            raise HTTPException(401, "no running episode has this API key; send endpoint.api_key")
        return episode

    async def models(request: Request) -> Response:
        find_episode(request)
        card = {"id": MODEL_NAME, "object": "model", "created": 0, "owned_by": "tokenmill"}
        return json_response({"object": "list", "data": [card]})

    async def chat(request: Request) -> Response:
        episode = find_episode(request)
        with episode.answering():
            # Parse the request, wait for the sampled answer, and build the reply from it.
            data = await request.body()
            call = await asyncio.to_thread(lambda: episode.begin(read_body(ChatRequest, parse_json(data))))
            answer = await asyncio.wrap_future(episode.policy.submit(call.turn))
            choice = await asyncio.to_thread(episode.finish, call, answer)
            return _respond(call, choice)

    app.add_route("/v1/models", models)
    app.add_route("/v1/chat/completions", chat, methods=["POST"])
    for error_class in (TokenmillError, AbortedError, HTTPException):
        app.add_exception_handler(error_class, _refuse)
    return app


async def _refuse(request: Request, error: Exception) -> Response:
    """Convert an exception into an error response of the chat API."""
    path = request.url.path
    if isinstance(error, TokenmillError):
        return error_response(path, 400, str(error), error)
    if isinstance(error, AbortedError):  # clients would try again after a status of 500
        return error_response(path, 400, "the episode has ended")
    status = vars(error)["status_code"]
    detail = vars(error)["detail"]
    if status == 404:
        detail = "during training, the policy serves only /v1/chat/completions and /v1/models"
    return error_response(path, status, detail)


def _respond(call: OpenCall, choice: dict[str, Any]) -> Response:
    """Return the HTTP response to a request. A streamed response has the whole reply in one chunk."""
    completions = call.completions
    num_prompt = len(call.turn.ids)
    num_new = completions.usage["completion_tokens"]
    usage = {"prompt_tokens": num_prompt, "completion_tokens": num_new, "total_tokens": num_prompt + num_new}
    if not completions.body.stream:
        return json_response(completions.response([choice]) | {"usage": usage})
    delta = choice.pop("message")
    for index, tool_call in enumerate(delta.get("tool_calls", ())):
        tool_call["index"] = index
    chunks = [completions.chunk(choice | {"delta": delta})]
    if completions.body.counts_usage:
        chunks.append(completions.chunk(None) | {"usage": usage})
    return Response(b"".join(map(event, chunks)) + b"data: [DONE]\n\n", media_type="text/event-stream")
