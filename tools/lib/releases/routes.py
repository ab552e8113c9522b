"""The routes of ``tokenmill serve`` for a stored model, with the keys of its responses."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from tools.lib.releases.side import run_command

_CHAT = [{"role": "user", "content": "mill"}]
_GREEDY = {"model": "", "temperature": 0}
_BODIES = {
    "/v1/chat/completions": _GREEDY
    | {"messages": _CHAT, "max_tokens": 2, "logprobs": True, "top_logprobs": 2},
    "/v1/completions": _GREEDY | {"prompt": "The mill", "max_tokens": 2, "echo": True, "stop": ["zzz"]},
    "/v1/responses": _GREEDY | {"input": "mill", "max_output_tokens": 16},
    "/generate": {"inputs": "The mill", "parameters": {"max_new_tokens": 2, "details": True}},
    "/generate_stream": {"inputs": "The mill", "parameters": {"max_new_tokens": 2}},
    "/tokenize": {"prompt": "The mill"},
    "/detokenize": {"tokens": [270, 271]},
}


def list_routes(run: Path) -> list[str]:
    """Serve a run, and return each route, its status for a usual request, and each key of the response."""
    from starlette.testclient import TestClient

    found: list[str] = []

    def ask_instead(server: Any, *_: Any, **__: Any) -> None:
        with TestClient(server.config.app, base_url="http://127.0.0.1") as client:
            for path, methods in server.config.app.openapi()["paths"].items():
                found.extend(f"route {method.upper()} {path}" for method in methods)
                if path in _BODIES:
                    found.extend(_describe(path, client.post(path, json=_BODIES[path])))
                elif "get" in methods and "{" not in path:
                    found.extend(_describe(path, client.get(path)))

    with mock.patch("uvicorn.Server.run", ask_instead):
        run_command("serve", str(run), "--host", "127.0.0.1", "--port", "0")
    assert found, "serve no longer calls uvicorn.Server.run"
    return found


def _describe(path: str, response: Any) -> Iterator[str]:
    if response.is_success:
        yield f"response of {path}"
        if "json" in response.headers.get("content-type", ""):
            yield from _list_keys(response.json(), f"response of {path}: ")


def _list_keys(value: Any, path: str) -> Iterator[str]:
    if isinstance(value, dict):
        for key, item in value.items():
            yield f"{path}.{key}"
            yield from _list_keys(item, f"{path}.{key}")
    elif isinstance(value, list) and value:
        yield from _list_keys(value[0], f"{path}[]")
