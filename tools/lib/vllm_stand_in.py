"""tokenmill's engine behind the command line and the routes of vLLM, for machines without a GPU.

    python tools/lib/vllm_stand_in.py serve FOLDER --uds=SOCKET --max-model-len=N

It shows that a training works through a server, and nothing about vLLM: ``compare/vllm_protocol`` does that.
"""

import argparse
import itertools
import json
import os
import shlex
import signal
import socketserver
import sys
import threading
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import torch

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.offline import sample_requests
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.models.huggingface.convert import HfModel
from tokenmill.models.transformer import Transformer

COMMAND = shlex.join([sys.executable, "-P", str(Path(__file__).resolve())])
"""The value for ``vllm.command``."""


class StandIn(socketserver.UnixStreamServer):
    """A server that answers one request at a time."""

    request_queue_size = 2048  # as uvicorn's

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._numbers = itertools.count(1)
        self._is_paused = False
        self._load(options.folder)
        super().__init__(options.uds, _Handler)

    def answer(self, route: str, body: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        """Return the status and the body of the response to a POST."""
        if route in ("/pause", "/resume"):
            self._is_paused = route == "/pause"
        elif route == "/collective_rpc":
            self._load(body["kwargs"]["weights_path"])
        elif route == "/v1/completions":
            self._inject_fault()
            if len(body["prompt"]) + body["max_tokens"] > self._options.max_model_len:
                return 400, {"error": {"message": "longer than --max-model-len"}}
            return (503, {}) if self._is_paused else (200, {"choices": self._sample(body)})
        else:
            return 404, {}
        return 200, {}

    def _load(self, folder: str) -> None:
        source = HfModel(folder)
        dtype = getattr(torch, self._options.round_to)
        tensors = {name: value.to(dtype, copy=True).float() for name, value in source.tensors()}
        config = EngineConfig(device="cpu", dtype="float32", seq_len=self._options.max_model_len)
        self._engine = Engine(Transformer.from_tensors(source.config, tensors), config)

    def _inject_fault(self) -> None:
        number = next(self._numbers)
        if number == self._options.die_at:
            os.kill(os.getpid(), signal.SIGKILL)
        if number == self._options.hang_at:
            threading.Event().wait()

    def _sample(self, body: dict[str, Any]) -> list[dict[str, Any]]:
        request = TextRequest(
            name="request",
            ids=tuple(body["prompt"]),
            max_new_tokens=body["max_tokens"],
            sampling=SamplingConfig(temperature=body["temperature"], seed=body["seed"]),
            is_over=lambda ids: ids[-1] in body["stop_token_ids"],
            num_top=0,
            score_temperature=body["temperature"],
        )
        [(_, samples)] = sample_requests(self._engine, [request], body["n"])
        return [
            {
                "prompt_token_ids": body["prompt"],
                "token_ids": list(each.ids),
                "logprobs": {"token_logprobs": [score.logprob for score in each.scores]},
                "finish_reason": "stop" if each.ids[-1] in body["stop_token_ids"] else "length",
            }
            for each in samples
        ]


class _Handler(BaseHTTPRequestHandler):
    server: StandIn

    def do_GET(self) -> None:
        self._send(200 if self.path == "/health" else 404, {})

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self._send(*self.server.answer(self.path, body))

    def _send(self, status: int, body: dict[str, Any]) -> None:
        data = json.dumps(body).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)


def main() -> None:
    """Serve until a signal ends the process; the other options of vLLM have no effect."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", choices=["serve"])
    parser.add_argument("folder")
    parser.add_argument("--uds", required=True)
    parser.add_argument("--max-model-len", type=int, required=True)
    parser.add_argument("--round-to", default="float32", help="dtype of the weights, to cause a mismatch")
    parser.add_argument("--die-at", type=int, help="number of the completion at which it is killed")
    parser.add_argument("--hang-at", type=int, help="number of the completion at which it hangs")
    torch.set_num_threads(1)
    StandIn(parser.parse_known_args()[0]).serve_forever()


if __name__ == "__main__":
    main()
