"""Backends of the batch job: a model in this process, or a served one.

Both pull requests as capacity frees up and yield answers in completion order, so no row waits for another.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import replace
from itertools import islice
from typing import Protocol

from tokenmill.errors import ConfigError, FormatError, InputError, TokenmillError
from tokenmill.executors.job import Task, TaskStopped
from tokenmill.inference.batch_body import response, text_request
from tokenmill.inference.batch_config import BatchConfig
from tokenmill.inference.batch_rows import Answer, BatchRequest, failure
from tokenmill.inference.batch_server import Server, serving
from tokenmill.inference.batching import Batcher, SequenceState
from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.endpoint import Endpoint
from tokenmill.inference.engine import Engine, load_engine, threads
from tokenmill.telemetry import Counters
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.tokenizer import Tokenizer

AnswerStream = Iterator[tuple[BatchRequest, Answer]]
_CHECK_SECONDS = 2.0


class BatchBackend(Protocol):
    """Model that answers batch requests."""

    def answers(self, asked: Iterator[BatchRequest]) -> AnswerStream:
        """Yield requests with their answers as they complete; pull only as many as can run at once."""


@contextlib.contextmanager
def open_backend(config: BatchConfig, task: Task) -> Iterator[BatchBackend]:
    """Open the backend of a task.

    Raises:
        ConfigError: there is both a checkpoint and an endpoint, or neither; or the job is a gang.
        IdentityError: the tokenizer is not the model's.
        EndpointError: the server that is started does not answer.
    """
    _check(config, task)
    if config.endpoint is None:
        tokenizer = load_tokenizer(task.inputs("tokenizer"), where="tokenizer")
        engine = load_engine(task.inputs("checkpoint"), config.engine)
        engine.check_tokenizer(tokenizer)
        with threads(config.engine.num_threads):
            yield EngineBackend(engine, tokenizer, config, functools.partial(_check_running, task))
        return
    with serving(config.server, config.endpoint.base_url) as (url, server):
        served = EndpointBackend(
            replace(config.endpoint, base_url=url), functools.partial(_check_running, task, server)
        )
        with contextlib.closing(served):
            yield served
        task.counters.merge(served.counters)


def _check_running(task: Task, server: Server | None = None) -> None:
    """Raise if the task was asked to stop, or its server has exited."""
    if task.stop_requested():
        raise TaskStopped
    if server:
        server.check()


def _check(config: BatchConfig, task: Task) -> None:
    if (config.endpoint is None) != bool(task.inputs("checkpoint")):
        raise ConfigError(
            "there must be one model to ask",
            where="inputs.checkpoint, config.endpoint",
            expected="a checkpoint or an endpoint",
            got="neither" if config.endpoint is None else "both",
        )
    if task.world_size > 1 or config.engine.tp * config.engine.pp > 1:
        raise ConfigError(
            "rows are answered by tasks of an array, each with a whole model",
            where=f"job {task.job.name}, layout",
            expected="layout: array, engine.tp and engine.pp 1",
            fix="for a model that needs several GPUs, let the job start a server: endpoint and server",
        )


class EngineBackend:
    """Model in this process, with continuous batching; ``check`` is called every step and raises to abort."""

    def __init__(
        self, engine: Engine, tokenizer: Tokenizer, config: BatchConfig, check: Callable[[], None]
    ) -> None:
        self._engine, self._tokenizer, self._config, self._check = engine, tokenizer, config, check

    def answers(self, asked: Iterator[BatchRequest]) -> AnswerStream:
        """As ``BatchBackend``."""
        batcher = Batcher(self._engine, max_rows=self._config.max_rows)
        running: dict[SequenceState, BatchRequest] = {}
        while True:
            while len(running) < self._config.max_rows and (request := next(asked, None)) is not None:
                try:
                    running[batcher.add(text_request(request, self._tokenizer, self._config))] = request
                except (ConfigError, FormatError, InputError) as error:
                    yield request, _refused(error)
            if not running:
                return
            self._check()
            for sequence in batcher.step():
                if sequence.finish_reason:
                    request = running.pop(sequence)
                    yield request, {"response": response(request, sequence, self._tokenizer, self._config)}


class EndpointBackend:
    """Model behind an OpenAI-compatible API, with concurrent requests; ``check`` as in ``EngineBackend``."""

    def __init__(self, config: EndpointConfig, check: Callable[[], None]) -> None:
        self._endpoints = {api: Endpoint(replace(config, api=api)) for api in ("completions", "chat")}
        self._pool, self._check = ThreadPoolExecutor(config.num_connections), check
        self._num_connections = config.num_connections

    @property
    def counters(self) -> Counters:
        """Requests, retries and tokens; see ``Endpoint``."""
        total = Counters()
        for endpoint in self._endpoints.values():
            total.merge(endpoint.counters)
        return total

    def close(self) -> None:
        """Close the connections and abandon running requests."""
        for endpoint in self._endpoints.values():
            endpoint.give_up()
            endpoint.close()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def answers(self, asked: Iterator[BatchRequest]) -> AnswerStream:
        """As ``BatchBackend``."""
        running: dict[Future[Answer], BatchRequest] = {}
        while True:
            for request in islice(asked, self._num_connections - len(running)):
                running[self._pool.submit(self._request, request)] = request
            if not running:
                return
            done, _ = wait(running, timeout=_CHECK_SECONDS, return_when=FIRST_COMPLETED)
            self._check()
            for future in done:
                yield running.pop(future), future.result()

    def _request(self, request: BatchRequest) -> Answer:
        try:
            return {"response": self._endpoints[request.api].answer(request.name, request.body)}
        except InputError as error:  # the server rejects only this row
            return _refused(error)


def _refused(error: TokenmillError) -> Answer:
    return failure("refused", " ".join(str(error).split()))
