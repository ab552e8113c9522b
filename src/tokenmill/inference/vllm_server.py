"""A vLLM server that one task owns: token ids in and out, and weights that are replaced while it runs.

    checkpoint ──▶ Hugging Face folder ──▶ vllm serve; later /pause, /collective_rpc, /resume
    token ids ──▶ /v1/completions ──▶ token ids with their log-probabilities

The routes that replace weights exist only in vLLM's development mode, and its ``--api-key`` does not guard
them. On a port, even one of the loopback address, every user of the node could call them. So the server
listens on a Unix socket, in a folder that only its owner can enter.

``tools.compare.vllm_protocol`` checks what is sent and read here against the source of vLLM.
"""

import contextlib
import functools
import json
import math
import shlex
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from typing import Any, NamedTuple, Self

import torch

from tokenmill import storage
from tokenmill.base.environment import LOOPBACK_SOCKETS, user_variable
from tokenmill.checkpoint.tensor_files import Checkpoint
from tokenmill.errors import EndpointError, InputError
from tokenmill.inference.batch.server import Server, ServerConfig
from tokenmill.inference.connections import ConnectionPool
from tokenmill.inference.vllm_config import CHECKED_VERSION, VllmConfig, check_model
from tokenmill.models.huggingface.convert import hf_files
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.jobs.job import Task
from tokenmill.storage.temporary import temporary_folder

__all__ = ["SampledTokens", "TokenRequest", "VllmServer"]

_FILE_BYTES = 1_000_000_000
"""Size of an exported file, of which the task holds a few copies in memory."""
_MODEL_NAME = "policy"
_MAX_SOCKET_FOLDER_BYTES = 50
"""The path of a Unix socket has at most 107 bytes, and vLLM names its own sockets by UUIDs."""
_SHORT_FOLDER = "/tmp"  # noqa: S108 - a private folder is made in it
_HEALTH_SECONDS = 10.0
# vLLM has an environment of its own, whose installer is unknown here.
_VERSION_FIX = (
    f"install vllm=={CHECKED_VERSION}, which tokenmill is checked against, in the environment of vLLM"
)


@dataclass(frozen=True, kw_only=True)
class TokenRequest:
    """Token ids to continue, by sampling from the model's whole distribution."""

    ids: Sequence[int]
    num_samples: int
    max_new_tokens: int
    temperature: float
    stop_ids: Sequence[int]
    seed: int


class SampledTokens(NamedTuple):
    """A continuation, with the token that ended it."""

    ids: list[int]
    logprobs: list[float]
    """Log-probability of each token at the request's temperature."""


class VllmServer:
    """A context manager whose server starts with the first weights, and is replaced if it dies or hangs.

    Args:
        config: the program and its limits.
        task: its GPUs are the server's; its counter ``server_restarts`` counts the replacements.
        seq_len: most tokens of a prompt with its continuation.
    """

    def __init__(self, config: VllmConfig, task: Task, seq_len: int) -> None:
        self._config = config
        self._task = task
        self.seq_len = seq_len
        self.num_connections = config.num_connections
        self._num_gpus = max(1, task.job.resources.gpus)
        self._server: Server | None = None
        self._loaded_url = ""

    def __enter__(self) -> Self:
        is_short = len(tempfile.gettempdir().encode()) <= _MAX_SOCKET_FOLDER_BYTES
        if self._config.weights_folder:
            storage.make_folders(self._config.weights_folder)
        with contextlib.ExitStack() as stack:
            self._sockets = stack.enter_context(_private_folder("" if is_short else _SHORT_FOLDER))
            self._weights = stack.enter_context(_private_folder(self._config.weights_folder))
            stack.callback(self._stop)
            self._cleanup = stack.pop_all()
        self._socket_path = str(self._sockets / "http")
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def sample(self, source: Checkpoint, requests: Sequence[TokenRequest]) -> list[list[SampledTokens]]:
        """Return the continuations of each request, sampled from the weights of a checkpoint.

        Raises:
            ConfigError: vLLM cannot run the model.
            EndpointError: the server does not start, or is lost more than ``max_restarts`` times.
            InputError: it refuses a request, or its response is not the expected one.
        """
        num_restarts = 0
        while True:
            self.start(source)
            try:
                self.load(source)
                with ThreadPoolExecutor(self.num_connections) as pool:
                    return list(pool.map(self.complete, requests))
            except EndpointError as error:
                self.discard(error, num_restarts)
                num_restarts += 1
            finally:
                self.log_output()

    def start(self, source: Checkpoint) -> None:
        """Start the server with the weights of a checkpoint, unless it runs; raises as ``sample`` does."""
        if self._server is None:
            self._start(source)

    def load(self, source: Checkpoint) -> None:
        """Give the running server these weights, unless it has them; raises EndpointError if it is lost."""
        if self._loaded_url != source.url:
            self._reload(source)

    def discard(self, error: EndpointError, num_restarts: int) -> None:
        """Stop a server that is lost; raises the error if ``num_restarts`` in a row is the limit."""
        self._stop()
        if num_restarts == self._config.max_restarts:
            raise error
        self._task.counters.add("server_restarts")
        self._task.log.warning("vLLM is replaced after %s: %s", error.where, error.got)

    def log_output(self) -> None:
        """Copy the server's new output to the task's log."""
        if self._server is not None:
            self._server.log_output()

    def _start(self, source: Checkpoint) -> None:
        config = self._config
        self._task.tell("starting vLLM")
        command = shlex.join(self._command(source.state.extra["config"]["dtype"]))
        self._task.log.info("%s", command)
        Path(self._socket_path).unlink(missing_ok=True)  # a killed server leaves it behind
        with self._exported(source):
            self._server = Server(
                ServerConfig(command=command, start_seconds=config.start_seconds),
                program=shlex.split(config.command)[0],
            )
            try:
                self._server.wait("/health", is_ready=self._is_ready)
            except EndpointError as error:
                self._stop()
                key = f"jobs.{self._task.job.name}.config.vllm"
                raise EndpointError(
                    "vLLM does not start",
                    where=command,
                    expected=error.expected,
                    got=error.got,
                    fix=f"see its output in the task's log; install vLLM and name it with "
                    f"--set {key}.command=PATH, "
                    f"or give it more time with --set {key}.start_seconds={2 * config.start_seconds:g}",
                ) from error

    def _command(self, dtype: str) -> list[str]:
        variables = {
            "VLLM_SERVER_DEV_MODE": "1",
            "VLLM_USE_RUST_FRONTEND": "0",  # the routes are those of the Python frontend
            "VLLM_API_KEY": "",  # one that is meant for another server would lock this task out
            "VLLM_NO_USAGE_STATS": "1",
            # These keep the messages between vLLM's own processes off the network.
            "VLLM_RPC_BASE_PATH": str(self._sockets),
            "VLLM_HOST_IP": "127.0.0.1",
            **{name: user_variable(name) or value for name, value in LOOPBACK_SOCKETS.items()},
        }
        return [
            "env",
            *(f"{name}={value}" for name, value in variables.items()),
            *shlex.split(self._config.command),
            "serve",
            str(self._weights),
            *shlex.split(self._config.arguments),
            f"--uds={self._socket_path}",
            f"--served-model-name={_MODEL_NAME}",
            f"--dtype={dtype}",
            f"--max-model-len={self.seq_len}",
            f"--tensor-parallel-size={self._num_gpus}",
            "--logprobs-mode=processed_logprobs",  # by default they are those of temperature 1
            "--generation-config=vllm",
            "--skip-tokenizer-init",
            "--disable-uvicorn-access-log",
        ]

    def _reload(self, source: Checkpoint) -> None:
        with self._exported(source):
            # The pause empties the prefix cache, which belongs to the old weights. It also lets the reload
            # borrow the memory of the KV cache.
            self._post("/pause", {})
            call = {"method": "reload_weights", "kwargs": {"weights_path": str(self._weights)}}
            self._post("/collective_rpc", call)
            self._post("/resume", {})

    @contextlib.contextmanager
    def _exported(self, source: Checkpoint) -> Iterator[None]:
        """Hold a checkpoint as a Hugging Face folder while the block loads it into the server."""
        sizes = TransformerConfig(**source.state.model)
        check_model(sizes, seq_len=self.seq_len, num_gpus=self._num_gpus, job=self._task.job.name)
        # Each matrix of a layer's experts is stored as one tensor, and is asked for once for every expert.
        read = functools.lru_cache(maxsize=4)(lambda name: source.read(f"model.{name}"))
        dtype = getattr(torch, source.state.extra["config"]["dtype"])
        seq_len = max(self.seq_len, source.state.context_len or 0)
        for name, data in hf_files(sizes, read, seq_len=seq_len, dtype=dtype, file_bytes=_FILE_BYTES):
            storage.write_atomic(str(self._weights / name), data, durable=False)
            source.close()  # or the mapped pages would count as the task's memory
        yield
        self._loaded_url = source.url
        for path in self._weights.glob("*.safetensors"):  # a task that is killed could not remove them
            path.unlink()

    def complete(self, request: TokenRequest) -> list[SampledTokens]:
        """Return the continuations of one request, in any thread; raises EndpointError or InputError."""
        body = {
            "model": _MODEL_NAME,
            "prompt": list(request.ids),
            "n": request.num_samples,
            "max_tokens": request.max_new_tokens,
            "temperature": request.temperature,
            "seed": request.seed,
            "stop_token_ids": list(request.stop_ids),
            "ignore_eos": True,  # a family's default EOS id may be an ordinary token of this tokenizer
            "logprobs": 0,
            "return_token_ids": True,
            "return_tokens_as_token_ids": True,  # the server has no tokenizer to name them with
        }
        return read_samples(self._post("/v1/completions", body), request)

    def _post(self, route: str, body: Mapping[str, Any]) -> bytes:
        """Return the response's body; raises EndpointError for failures that a new server may not have."""
        try:
            with self._connect(route, self._config.timeout_seconds) as connections:
                status, _, data = connections.post(json.dumps(body).encode())
        except (OSError, HTTPException) as error:
            raise _lost(route, f"{type(error).__name__}: {error}") from error
        if status == 200:
            return data
        message = f"{status} {data.decode(errors='replace'):.400}"
        if status >= 500:
            raise _lost(route, message)
        raise InputError("vLLM refuses a request", where=route, got=message, fix=_VERSION_FIX)

    def _is_ready(self, route: str) -> bool:
        try:
            with self._connect(route, _HEALTH_SECONDS) as connections:
                return connections.get()[0] == 200
        except (OSError, HTTPException):
            return False

    def _connect(self, route: str, seconds: float) -> contextlib.closing[ConnectionPool]:
        url = f"http://localhost{route}"
        return contextlib.closing(ConnectionPool(url, "", seconds, socket_path=self._socket_path))

    def _stop(self) -> None:
        if self._server is not None:
            self._server.close()
        self._server = None


def read_samples(data: bytes, request: TokenRequest) -> list[SampledTokens]:
    """Return the continuations in a response of ``/v1/completions``.

    vLLM ignores the fields of a request that it does not know, so the response is held against the request.

    Raises:
        EndpointError: the server has aborted the request, as it does when it shuts down.
        InputError: the response lacks a field, or does not fit the request.
    """
    try:
        choices = json.loads(data)["choices"]
        if any(choice["finish_reason"] == "abort" for choice in choices):
            raise _lost("/v1/completions", "an aborted request")
        samples = [SampledTokens(each["token_ids"], each["logprobs"]["token_logprobs"]) for each in choices]
        is_valid = (
            len(samples) == request.num_samples
            and all(choice["prompt_token_ids"] == list(request.ids) for choice in choices)
            and all(_is_complete(sample, request) for sample in samples)
        )
    except (ValueError, LookupError, TypeError):
        is_valid = False
    if not is_valid:
        raise InputError(
            "unexpected response from vLLM",
            where="/v1/completions",
            expected=f"{request.num_samples} choices with the prompt's ids, and token ids up to the first "
            "stop token or the limit, each with a finite log-probability",
            got=f"{data.decode(errors='replace'):.400}",
            fix=_VERSION_FIX,
        )
    return samples


def _is_complete(sample: SampledTokens, request: TokenRequest) -> bool:
    stops = [place for place, token in enumerate(sample.ids, start=1) if token in request.stop_ids]
    length = min([*stops, request.max_new_tokens])
    return len(sample.ids) == len(sample.logprobs) == length and all(map(math.isfinite, sample.logprobs))


def _lost(route: str, got: str) -> EndpointError:
    return EndpointError(
        "vLLM has died or hangs",
        where=route,
        got=got,
        fix="see its output in the task's log; if it is only slow, raise vllm.timeout_seconds",
    )


def _private_folder(parent: str) -> contextlib.AbstractContextManager[Path]:
    """Return a temporary folder that only its owner can open. Killed workers may still map its files."""
    return temporary_folder("vllm-", storage.absolute(parent) if parent else None)
