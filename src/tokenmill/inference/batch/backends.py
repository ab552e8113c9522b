"""The two backends of the batch job: a model in this process, or a model behind an HTTP endpoint.

``batch.shard`` opens a backend and gives it an iterator of requests. Both backends pull requests as capacity
frees up and yield answers in completion order, so no row waits for another.
"""

import atexit
import contextlib
import functools
import secrets
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, Protocol

from tokenmill.base.environment import variable
from tokenmill.errors import ConfigError, FormatError, InputError, TokenmillError
from tokenmill.inference.api.completions import Completions
from tokenmill.inference.api.grammars import ConstraintMatcher, Grammars
from tokenmill.inference.api.scores import check_scores, score_between_steps
from tokenmill.inference.batch.body import completions_of, finished_choice
from tokenmill.inference.batch.config import BatchConfig
from tokenmill.inference.batch.rows import Answer, BatchRequest, failure
from tokenmill.inference.batch.server import Server, is_open, serving
from tokenmill.inference.configs import EndpointConfig, EngineConfig
from tokenmill.inference.endpoint import Endpoint
from tokenmill.inference.endpoint.faults import REFUSES_REQUEST, EndpointFault
from tokenmill.inference.endpoint.fields import AdaptedFields, report_adaptations
from tokenmill.inference.endpoint.served_model import watch_served_model
from tokenmill.inference.engine import Engine, task_engine
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sequences import SequenceState
from tokenmill.inference.loading import LoadedModel, checkpoint_engine
from tokenmill.inference.ranks.lockstep import LeadingBatcher
from tokenmill.inference.ranks.model_ranks import ModelRanks, open_ranks
from tokenmill.inference.trained_prompt import PromptChoice, read_job_defaults, warn_of_missing_tools
from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.parallel.collectives import World
from tokenmill.parallel.devices import threads
from tokenmill.run_folder.jobs.job import Piece, Task, TaskStopped
from tokenmill.run_folder.reporting.telemetry import Counters
from tokenmill.tokens.chat.begun import with_run_date
from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.tokenizer import Tokenizer

AnswerStream = Iterator[tuple[BatchRequest, Answer]]
_CHECK_SECONDS = 2.0
"""Longest wait for an endpoint's answers before checking whether the task should stop."""


class BatchBackend(Protocol):
    """Model that answers batch requests."""

    def answers(self, asked: Iterator[BatchRequest]) -> AnswerStream:
        """Yield each request with its answer as it completes, pulling only as many as can run at once."""


@contextlib.contextmanager
def open_backend(config: BatchConfig, task: Task) -> Iterator[BatchBackend]:
    """Open the backend that the config asks for, loading the model or starting its server.

    Raises:
        ConfigError: there is both a checkpoint and an endpoint, or neither. Also if the job is a gang, or
            has too few GPUs or too little memory.
        GangError: a tensor parallel rank is lost.
        IdentityError: the tokenizer is not the model's.
        EndpointError: the server that the task starts does not answer.
    """
    _check(config, task)
    uses_chats = config.as_chat or config.format == "openai"
    if config.endpoint is None:
        options = task_engine(config.engine, task)
        with (
            threads(options.num_threads),
            _KEPT.ranks(task, options) as ranks,
            ranks.batcher(max_rows=config.max_rows) as batcher,
        ):
            check = functools.partial(_check_running, task)
            if uses_chats:
                chat_without_tools = Chat(())
                warn_of_missing_tools(task, ranks.model.engine.state, [chat_without_tools])
            tokenizer = with_run_date(ranks.model.tokenizer, task)
            yield EngineBackend(ranks.model.engine, tokenizer, config, check, batcher)
        return

    # Any user of the node can reach the port of a server that this task starts, so it always gets a key.
    key = ""
    if config.server:
        key = variable(config.endpoint.key_variable).strip() or secrets.token_hex(32)
    with serving(config.server, config.endpoint.base_url, key=key) as (url, server):
        if config.server and config.server.may_lack_key and is_open(url):
            raise ConfigError(
                "the server asks for no API key, so other users of this node could query the model",
                where=url,
                fix="pass {key_file} in server.command, as in --api-key-file {key_file}; or accept that: "
                f"--set jobs.{task.job.name}.config.server.allow_no_key=true",
            )
        check = functools.partial(_check_running, task, server)
        backend = EndpointBackend(
            replace(config.endpoint, base_url=url), check, key=key, adapts=config.format == "documents"
        )
        # A server that the task has started cannot be replaced while the task runs.
        watching = contextlib.nullcontext() if server else backend.watch_model(task)
        with contextlib.closing(backend), watching:
            if uses_chats and not config.trained_prompt:
                backend.decline_trained_prompt()
            yield backend
        task.counters.merge(backend.counters)
        report_adaptations(backend.adapted_fields, task)


class _KeptModel:
    """Keeps a loaded model and its ranks from one shard to the next in this process.

    Loading the model may take as long as processing a shard.
    """

    def __init__(self) -> None:
        self._stack = contextlib.ExitStack()
        self._kept: dict[object, ModelRanks] = {}
        atexit.register(self._close)

    @contextlib.contextmanager
    def ranks(self, task: Task, config: EngineConfig) -> Iterator[ModelRanks]:
        """Yield the task's model, loading it unless the previous shard used the same one.

        The model is closed after an error, and after the job's last shard.
        """
        checkpoint_files = task.inputs("checkpoint")
        tokenizer_files = task.inputs("tokenizer")
        key = checkpoint_files, tokenizer_files, config
        if key not in self._kept:
            self._close()
        with self._stack:
            if key not in self._kept:
                self._stack.callback(self._kept.clear)
                load = functools.partial(_load, checkpoint_files, tokenizer_files)
                self._kept[key] = self._stack.enter_context(open_ranks(load, config))
            self._kept[key].model.engine.first_step.task = task
            yield self._kept[key]
            # Move the cleanup to a new stack, so that leaving this block does not close the model.
            if task.shard.index + 1 < task.num_shards:
                self._stack = self._stack.pop_all()

    def _close(self) -> None:
        self._stack.close()


_KEPT = _KeptModel()


def _load(
    checkpoint: tuple[Piece, ...], vocabulary: tuple[Piece, ...], config: EngineConfig, world: World | None
) -> tuple[LoadedModel, None]:
    """Load the job's model on one rank, as the loader that ``open_ranks`` calls.

    ``checkpoint`` and ``vocabulary`` are the files of the inputs ``checkpoint`` and ``tokenizer``.
    """
    tokenizer = load_tokenizer(vocabulary, where="tokenizer")
    engine = checkpoint_engine(open_pieces(checkpoint), config, world, where="inputs.checkpoint", is_job=True)
    engine.check_tokenizer(tokenizer)
    return LoadedModel(engine=engine, tokenizer=tokenizer, name=""), None


def _check_running(task: Task, server: Server | None = None) -> None:
    """Raise if the task was asked to stop, or its server has exited."""
    if task.stop_requested():
        raise TaskStopped
    if server:
        server.check()


def _check(config: BatchConfig, task: Task) -> None:
    """Raise ConfigError unless the job has exactly one model, and a layout that can run it."""
    has_endpoint = config.endpoint is not None
    has_checkpoint = bool(task.inputs("checkpoint"))
    if has_endpoint == has_checkpoint:
        raise ConfigError(
            "the job needs exactly one model",
            where="inputs.checkpoint, config.endpoint",
            expected="a checkpoint or an endpoint",
            got="neither" if config.endpoint is None else "both",
        )
    name = task.job.name
    tp = config.engine.tp
    gpus = task.job.resources.gpus
    if task.world_size > 1 or config.engine.pp > 1:
        raise ConfigError(
            "batch inference cannot run as a gang or with pipeline parallelism: each task of an array starts "
            "its own tensor parallel ranks",
            where=f"job {name}, layout",
            expected="layout: array, and engine.pp 1",
            fix=f"for N GPUs, --set jobs.{name}.config.engine.tp=N --set jobs.{name}.resources.gpus=N",
        )
    if config.endpoint is not None and tp > 1:
        raise ConfigError(
            "engine.tp applies only to a checkpoint, not to a served model",
            where="engine.tp",
            fix="remove engine.tp, and set tensor parallelism in the server's own options",
        )
    if config.endpoint is None and gpus > tp:
        task.log.warning(
            "only %d of %d GPUs are used; to use all: --set jobs.%s.config.engine.tp=%d", tp, gpus, name, gpus
        )


@dataclass(kw_only=True)
class _RunningRow:
    """A row whose choices are being generated."""

    request: BatchRequest
    completions: Completions
    matchers: list[ConstraintMatcher]
    choices: dict[int, dict[str, Any]]
    """The finished choices, by index."""

    @property
    def answer(self) -> Answer | None:
        """The row's answer, or None until all its choices are finished."""
        if len(self.choices) < len(self.completions.requests):
            return None
        if problems := [matcher.problem for matcher in self.matchers if matcher.problem]:
            return _refused(InputError("constrained decoding failed", got=problems[0]))
        return {"response": self.completions.response([self.choices[n] for n in sorted(self.choices)])}


class EngineBackend:
    """A backend that runs the model in this process, with continuous batching.

    ``check`` is called at every step, and raises to abort. If no ``batcher`` is given, one is created for the
    engine.
    """

    def __init__(
        self,
        engine: Engine,
        tokenizer: Tokenizer,
        config: BatchConfig,
        check: Callable[[], None],
        batcher: Batcher | None = None,
    ) -> None:
        self._engine = engine
        self._tokenizer = tokenizer
        self._config = config
        self._check = check
        self._batcher = batcher
        self._grammars = Grammars(tokenizer, engine.vocab_size)
        self._prompt = PromptChoice(trained_prompt=config.trained_prompt).choose(
            read_job_defaults(engine.state)
        )

    def answers(self, asked: Iterator[BatchRequest]) -> AnswerStream:
        """Yield each request with its answer as it completes, running about ``max_rows`` at once."""
        batcher = self._batcher or Batcher(self._engine, max_rows=self._config.max_rows)
        running: dict[SequenceState, tuple[_RunningRow, int]] = {}  # each sequence's row and choice index
        while True:
            while len(running) < self._config.max_rows:
                request = next(asked, None)
                if request is None:
                    break
                if (answer := self._begin(request, batcher, running)) is not None:
                    yield request, answer
            if not running:
                return
            self._check()
            finished = [sequence for sequence in batcher.step() if sequence.finish_reason]
            for sequence in finished:
                row, index = running.pop(sequence)
                row.choices[index] = finished_choice(row.completions, index, sequence)
                if (answer := row.answer) is None:
                    continue
                if self._config.num_samples and "response" in answer:  # a judge may ask for the tokens
                    answer = {**answer, "ids": list(sequence.ids)}
                yield row.request, answer

    def _begin(
        self, request: BatchRequest, batcher: Batcher, running: dict[SequenceState, tuple[_RunningRow, int]]
    ) -> Answer | None:
        """Submit the sequences of a row to the batcher, and add them to ``running``.

        Returns the row's answer at once if nothing is to be generated or the request is invalid, and
        otherwise None.
        """
        try:
            completions = completions_of(
                request,
                self._tokenizer,
                self._config,
                self._engine.vocab_size,
                batcher.max_tokens,
                self._prompt,
            )
            text_requests = completions.requests
            rule = completions.rule
            for text_request in text_requests:
                batcher.check(text_request)
            matchers = self._grammars.matchers(rule, len(text_requests)) if rule else []
        except (ConfigError, FormatError, InputError) as error:
            return _refused(error)
        row = _RunningRow(request=request, completions=completions, matchers=matchers, choices={})
        for number, ids in enumerate(completions.scored_prompts):
            num_top = completions.body.num_top or 0
            if isinstance(batcher, LeadingBatcher):  # all tensor parallel ranks must make the call
                scores = batcher.call(score_between_steps, ids, num_top)
            else:
                scores = score_between_steps(batcher, ids, num_top)
            completions.add_prompt_scores(number, check_scores(scores, request.name))
        for index, text_request in enumerate(text_requests):
            if completions.generates:
                sequence = batcher.add(replace(text_request, allowed=matchers[index] if rule else None))
                running[sequence] = row, index
            else:
                row.choices[index] = completions.choice(index, "", (), (), "length")
        return row.answer


class EndpointBackend:
    """A backend that sends concurrent requests to an OpenAI-compatible API.

    ``check`` is called regularly, and raises to abort. With ``adapts``, request fields that the server
    rejects are adapted. Do not set it for requests that users wrote themselves.
    """

    def __init__(
        self, config: EndpointConfig, check: Callable[[], None], *, key: str = "", adapts: bool = False
    ) -> None:
        self.adapted_fields: AdaptedFields = {}
        self._adapts = adapts
        self._endpoints = {
            api: Endpoint(replace(config, api=api), key=key, adapted_fields=self.adapted_fields)
            for api in ("completions", "chat")
        }
        self._pool = ThreadPoolExecutor(config.num_connections)
        self._check = check
        self._num_connections = config.num_connections

    @property
    def counters(self) -> Counters:
        """The counts of requests, retries and tokens, summed over both APIs. See ``Endpoint``."""
        total = Counters()
        for endpoint in self._endpoints.values():
            total.merge(endpoint.counters)
        return total

    def watch_model(self, task: Task) -> contextlib.AbstractContextManager[None]:
        """Return a context that fails if the server has another model than when the task's job began."""
        return watch_served_model(self._endpoints["chat"], task)

    def decline_trained_prompt(self) -> None:
        """Ask the server not to add the model's trained prompt to the chats that are sent from now on."""
        self._endpoints["chat"] = self._endpoints["chat"].without_trained_prompt()

    def close(self) -> None:
        """Close the connections and abandon running requests."""
        for endpoint in self._endpoints.values():
            endpoint.give_up()
            endpoint.close()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def answers(self, asked: Iterator[BatchRequest]) -> AnswerStream:
        """Yield each request with its answer as it completes, with ``num_connections`` in flight."""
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
        endpoint = self._endpoints[request.api]
        send = functools.partial(endpoint.ask, needs_format=True) if self._adapts else endpoint.answer
        try:
            result = send(request.name, request.body)
        except InputError as error:  # concerns only this row
            return _refused(error)
        if isinstance(result, EndpointFault):
            return _refused(InputError(REFUSES_REQUEST, got=result.message))
        return {"response": result}


def _refused(error: TokenmillError) -> Answer:
    """Return the failure for a rejected request, with the error's message on one line."""
    return failure("refused", " ".join(str(error).split()))
