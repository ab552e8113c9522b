"""``tokenmill serve``."""

import os
import secrets
import socket
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer
import uvicorn

from tokenmill.cli.command import Output, command
from tokenmill.cli.generate import ModelArgument, ModelLoadOptions, compile_notice
from tokenmill.cli.serve_job import JobOptions, arguments_of, submit
from tokenmill.errors import ConfigError
from tokenmill.serving.app import check_address, make_app
from tokenmill.serving.service import Service

_GRACE_SECONDS = 60
"""Time for open requests to finish after SIGTERM."""


@dataclass(frozen=True, kw_only=True)
class ServerOptions:
    """Options of the server."""

    host: Annotated[str, typer.Option("--host", help="Address to listen on.")] = "127.0.0.1"
    port: Annotated[int, typer.Option("--port", min=0, max=65535, help="Port; 0: any free one.")] = 8000
    api_key_file: Annotated[
        str,
        typer.Option("--api-key-file", metavar="FILE", help="File with the API key; created if missing."),
    ] = ""
    max_requests: Annotated[
        int, typer.Option("--max-requests", min=1, help="Concurrent requests; more are refused.")
    ] = 128


@command
def serve(
    model: ModelArgument,
    *,
    server_options: ServerOptions,
    model_options: ModelLoadOptions,
    job_options: JobOptions,
    output: Output,
) -> None:
    """Serve a model: OpenAI's API, that of Text Generation Inference, and a chat page."""
    if job_options.check():
        submit([model, *arguments_of(server_options), *arguments_of(model_options)], job_options, output)
        return
    host, port, key_file = server_options.host, server_options.port, server_options.api_key_file
    check_address(host, key_file)
    key = _key_of(key_file) if key_file else ""
    listening = _listen(host, port)  # before the model is loaded, which takes longer
    loaded = model_options.load(model)
    draft = model_options.load_draft(loaded)
    with compile_notice():
        service = Service(loaded, max_requests=server_options.max_requests, draft=draft)
    shown = f"[{host}]" if ":" in host else host
    address = f"http://{shown}:{listening.getsockname()[1]}"
    print(f"{service.model.name} at {address}; OpenAI's API at {address}/v1", file=sys.stderr)
    level = "warning" if output.quiet else "info"
    config = uvicorn.Config(
        make_app(service, key=key), log_level=level, timeout_graceful_shutdown=_GRACE_SECONDS
    )
    uvicorn.Server(config).run(sockets=[listening])


def _listen(host: str, port: int) -> socket.socket:
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise ConfigError(
            "the server cannot listen there",
            where="--host, --port",
            got=f"{host}:{port}: {error.strerror}",
            fix="--port 0 takes a free port",
        ) from error


def _key_of(file: str) -> str:
    """API key in a file; a missing file is created with a new key, readable only by its owner."""
    path = Path(file)
    if not path.exists():
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as new:
            new.write(secrets.token_urlsafe(32) + "\n")
    key = path.read_text(encoding="utf-8").strip()
    if not key:
        raise ConfigError("a file without a key", where=file, fix=f"rm {file}; then one is made")
    return key
