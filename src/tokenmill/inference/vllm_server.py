"""Run a private vLLM server for one task, and replace its weights while it runs.

    checkpoint ──▶ Hugging Face folder ──▶ vllm serve; later /pause, /collective_rpc, /resume
    token ids ──▶ /v1/completions ──▶ token ids with their log-probabilities

Reinforcement learning uses this server to sample rollouts from the current policy.

The routes that replace weights exist only in vLLM's development mode, and ``--api-key`` does not protect
them. On a TCP port, even a loopback one, every user of the node could call them. The server therefore listens
on a Unix socket, in a folder that only its owner can enter.

``tools.compare.vllm_protocol`` checks the requests and responses here against the source of vLLM.
"""

import contextlib
import json
import math
import shlex
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Self

import torch

from tokenmill import storage
from tokenmill.base.environment import LOOPBACK_SOCKETS, user_variable
from tokenmill.errors import EndpointError, InputError
from tokenmill.inference.batch.server import Server, ServerConfig
from tokenmill.inference.connections import ConnectionPool
from tokenmill.inference.vllm_config import CHECKED_VERSION, VllmConfig, check_model
from tokenmill.models.carried import omits_unused
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.huggingface.carried_export import CarriedExport
from tokenmill.models.huggingface.convert import WeightsOutput, stream_hf_files
from tokenmill.models.mtp_weights import without_mtp
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.jobs.job import Task
from tokenmill.storage.temporary import temporary_folder

_FILE_BYTES = 1_000_000_000
"""Size of each exported weight file."""
_MODEL_NAME = "policy"
_MAX_SOCKET_FOLDER_BYTES = 50
"""Longest temporary folder path in which the sockets are created.

The path of a Unix socket has at most 107 bytes, and vLLM names its own sockets by UUIDs.
"""
_SHORT_FOLDER = "/tmp"  # noqa: S108 - a private folder is made in it
_HEALTH_SECONDS = 10.0
# The fix names no command, since we do not know which installer manages vLLM's separate environment.
_VERSION_FIX = (
    f"install vllm=={CHECKED_VERSION}, the version that tokenmill is checked against, in vLLM's environment"
)


@dataclass(frozen=True, kw_only=True)
class TokenRequest:
    """A request to continue token ids by sampling from the full distribution, without top-k or top-p."""

    ids: Sequence[int]
    num_samples: int
    max_new_tokens: int
    temperature: float
    stop_ids: Sequence[int]
    seed: int


class SampledTokens(NamedTuple):
    """One sampled continuation, including the stop token if one ended it."""

    ids: list[int]
    logprobs: list[float]
    """Log-probability of each token at the request's temperature."""


class VllmServer:
    """A context manager for a vLLM server, which is restarted if it dies or hangs.

    The server starts when the first checkpoint is given to ``sample`` or ``start``.

    Args:
        config: the vLLM command and its limits.
        task: the task whose GPUs the server uses. Its counter ``server_restarts`` counts the restarts.
        seq_len: maximum number of tokens of a prompt plus its continuation.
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
        is_temp_path_short = len(tempfile.gettempdir().encode()) <= _MAX_SOCKET_FOLDER_BYTES
        if self._config.weights_folder:
            storage.make_folders(self._config.weights_folder)
        with contextlib.ExitStack() as stack:
            self._sockets = stack.enter_context(_private_folder("" if is_temp_path_short else _SHORT_FOLDER))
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
            EndpointError: the server does not start, or dies or hangs more than ``max_restarts`` times.
            InputError: the server refuses a request, or gives an unexpected response.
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
        """Start the server with the weights of a checkpoint, unless it is already running.

        Raises the same errors as ``sample``.
        """
        if self._server is None:
            self._start(source)

    def load(self, source: Checkpoint) -> None:
        """Load a checkpoint's weights into the running server, unless they are already loaded.

        Raises:
            EndpointError: the server has died or hangs.
        """
        if self._loaded_url != source.url:
            self._reload(source)

    def discard(self, error: EndpointError, num_restarts: int) -> None:
        """Stop a server that has died or hangs, so that the next ``start`` launches a new one.

        Raises ``error`` if ``num_restarts``, the number of consecutive restarts so far, has reached the
        limit.
        """
        self._stop()
        if num_restarts == self._config.max_restarts:
            raise error
        self._task.counters.add("server_restarts")
        self._task.log.warning("restarting vLLM after a failed request to %s: %s", error.where, error.got)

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
                    "vLLM failed to start",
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
            "VLLM_API_KEY": "",  # a key that the user has set for another server would lock this task out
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
            "--logprobs-mode=processed_logprobs",  # the default ignores the temperature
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
        """Export a checkpoint as a Hugging Face folder for the ``with`` block, which loads it into vLLM.

        After the block, the checkpoint counts as loaded and the weight files are deleted.
        """
        model_config = TransformerConfig(**without_mtp(source).state.model)
        check_model(model_config, seq_len=self.seq_len, num_gpus=self._num_gpus, job=self._task.job.name)

        def read(name: str) -> torch.Tensor:
            source.limit_mapped_memory()
            return source.read(f"model.{name}")

        dtype = getattr(torch, source.state.extra["config"]["dtype"])
        seq_len = max(self.seq_len, source.state.context_len or 0)
        # The published class of a model that transformers runs cannot be loaded without its encoders.
        carried = CarriedExport(source) if omits_unused(source.state.model) else None
        files = stream_hf_files(
            model_config,
            read,
            seq_len=seq_len,
            dtype=dtype,
            files=WeightsOutput(max_bytes=_FILE_BYTES, folder_url=str(self._weights)),
            carried=carried,
        )
        for name, parts in files:
            with storage.OutputFile(str(self._weights / name), replaces=True) as file:
                file.writelines(parts)
        source.close()  # otherwise the memory-mapped pages would count toward the task's memory
        yield
        self._loaded_url = source.url
        # Delete the large files now, since a task that is killed later could not remove them.
        for path in self._weights.glob("*.safetensors"):
            path.unlink()

    def complete(self, request: TokenRequest) -> list[SampledTokens]:
        """Return the continuations of one request. Several threads may call this method at once.

        Raises:
            EndpointError: the server has died or hangs.
            InputError: the server refuses the request, or gives an unexpected response.
        """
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
        """Send a POST request and return the body of the response.

        Raises EndpointError for failures that a restart may cure, and InputError if the request is refused.
        """
        try:
            with self._connect(route, self._config.timeout_seconds) as connections:
                status, _, data = connections.post(json.dumps(body).encode())
        except OSError as error:
            raise _server_lost_error(route, f"{type(error).__name__}: {error}") from error
        if status == 200:
            return data
        message = f"{status} {data.decode(errors='replace'):.400}"
        if status >= 500:
            raise _server_lost_error(route, message)
        raise InputError("vLLM rejected a request", where=route, got=message, fix=_VERSION_FIX)

    def _is_ready(self, route: str) -> bool:
        try:
            with self._connect(route, _HEALTH_SECONDS) as connections:
                return connections.get()[0] == 200
        except OSError:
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

    vLLM silently ignores request fields that it does not know, so the response is checked against the
    request.

    Raises:
        EndpointError: the server has aborted the request, as it does when it shuts down.
        InputError: the response lacks a field, or does not match the request.
    """
    try:
        choices = json.loads(data)["choices"]
        if any(choice["finish_reason"] == "abort" for choice in choices):
            raise _server_lost_error("/v1/completions", "an aborted request")
        samples = [
            SampledTokens(choice["token_ids"], choice["logprobs"]["token_logprobs"]) for choice in choices
        ]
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
    """Return whether a sample ends at its first stop token or the limit, and has finite log-probs."""
    stop_lengths = [count for count, token in enumerate(sample.ids, start=1) if token in request.stop_ids]
    length = min([*stop_lengths, request.max_new_tokens])
    return len(sample.ids) == len(sample.logprobs) == length and all(map(math.isfinite, sample.logprobs))


def _server_lost_error(route: str, got: str) -> EndpointError:
    return EndpointError(
        "vLLM has died or is not responding",
        where=route,
        got=got,
        fix="see its output in the task's log; if it is only slow, raise vllm.timeout_seconds",
    )


def _private_folder(parent: str) -> contextlib.AbstractContextManager[Path]:
    """Return a context manager for a temporary folder that only its owner can open.

    Killed vLLM workers may still have its files memory-mapped when it is removed.
    """
    return temporary_folder("vllm-", storage.absolute(parent) if parent else None)
