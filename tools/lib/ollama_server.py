"""Ollama on loopback, in an empty home, and a client of its API."""

import argparse
import contextlib
import json
import os
import shutil
import socket
import subprocess
import time
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tools.lib.s3_servers import reserve_ports

from tokenmill.tokens.tokenizer import Tokenizer

NUM_TOKENS = 12
"""Of the longest answer."""
_START_SECONDS = 60


def require_programs(parser: argparse.ArgumentParser) -> None:
    """Exit unless Ollama and llama.cpp's quantizer are installed."""
    if missing := [name for name in ("ollama", "llama-quantize") if not shutil.which(name)]:
        parser.error(f"not in PATH: {', '.join(missing)}; see --help for their installation")


class Ollama:
    """A client of the server that ``serve`` has started."""

    def __init__(self, environment: dict[str, str]) -> None:
        self.environment = environment

    def ask(self, path: str, **body: Any) -> Any:
        """Return the reply of the API; without a body to a GET."""
        url = f"http://{self.environment['OLLAMA_HOST']}/api/{path}"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(url, json.dumps(body).encode() if body else None) as response:
            return json.load(response)

    def create(self, folder: Path) -> str:
        """Import an export as a user does; returns the model's name."""
        command = ["ollama", "create", folder.name, "-f", str(folder / "Modelfile")]
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(done.stderr)
        return folder.name

    def chat(self, model: str, messages: Sequence[Any], **more: Any) -> Any:
        """Return the reply to a conversation, decoded greedily."""
        options = {"temperature": 0, "num_predict": NUM_TOKENS, "num_thread": 1}
        return self.ask("chat", model=model, messages=messages, stream=False, options=options, **more)

    def prompt_ids(self, model: str, messages: Sequence[Any], tokenizer: Tokenizer) -> list[int]:
        """Return Ollama's ids of the prompt that it builds, without the begin token that it may add."""
        text = self.chat(model, messages, _debug_render_only=True)["_debug_info"]["rendered_template"]
        # The ids that come back include an answer, from which an end token keeps the prompt apart.
        end_id = tokenizer.special.end_id
        ids = self.ask(
            "generate",
            model=model,
            prompt=text + tokenizer.decode([end_id]),
            template="{{ .Prompt }}",
            stream=False,
            options={"temperature": 0, "num_predict": 1, "num_thread": 1},
        )["context"]
        ends = [index for index, each in enumerate(ids) if each == end_id]
        return list(ids[: ends[text.count(tokenizer.decode([end_id]))]])


@contextlib.contextmanager
def serve(home: Path) -> Iterator[Ollama]:
    """Run a server. Its proxy is a port of ours that accepts nothing, so no request leaves the machine."""
    with socket.socket() as closed, reserve_ports(1) as [port], (home / "ollama.log").open("w") as log:
        closed.bind(("127.0.0.1", 0))
        proxy = f"http://127.0.0.1:{closed.getsockname()[1]}"
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "HTTPS_PROXY": proxy,
            "HTTP_PROXY": proxy,
        }
        environment |= {"OLLAMA_HOST": f"127.0.0.1:{port}", "OLLAMA_NO_CLOUD": "1"}
        environment["OLLAMA_MAX_LOADED_MODELS"] = "1"
        with subprocess.Popen(["ollama", "serve"], env=environment, stdout=log, stderr=log) as server:
            try:
                yield wait_for(Ollama(environment))
            finally:
                server.terminate()


def wait_for(ollama: Ollama) -> Ollama:
    """Return the client once its server answers."""
    for _ in range(10 * _START_SECONDS):
        with contextlib.suppress(OSError):
            print(f"Ollama {ollama.ask('version')['version']}")
            return ollama
        time.sleep(0.1)
    raise TimeoutError("Ollama has not started; with --work FOLDER, see ollama.log there")
