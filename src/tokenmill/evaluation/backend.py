"""The model under evaluation, whether it runs in this process, across a gang, or behind an endpoint.

``evaluator`` opens a ``ModelBackend`` and passes it the questions of a shard. A gang of dp × pp × tp ranks
holds dp replicas of the model, each on pp × tp ranks, and each replica answers a share of the questions. A
task outside a gang is treated as a gang of one rank. With an endpoint, no model is loaded here.

"Own rows" are questions from the user's own data, as opposed to published benchmarks. They can get a
different system prompt, such as the one that the model was fine-tuned with.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import torch

from tokenmill import storage
from tokenmill.errors import ConfigError
from tokenmill.evaluation.answer_records import GenerateFn, score_problems
from tokenmill.evaluation.evaluate_config import GenerativeConfig
from tokenmill.evaluation.generation import local_generator
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.remote import remote_generator, score_remotely
from tokenmill.evaluation.scoring import HeldoutText, score_items, score_texts
from tokenmill.evaluation.tasks.items import Item, Problem
from tokenmill.inference.configs import EndpointConfig, EngineConfig
from tokenmill.inference.endpoint import Endpoint
from tokenmill.inference.endpoint.served_model import watch_served_model
from tokenmill.inference.engine import Engine, check_buffers, load_engine, resolve_engine
from tokenmill.inference.trained_prompt import PromptChoice, read_job_defaults
from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.parallel.collectives import World, all_reduce, gather_objects
from tokenmill.parallel.devices import threads
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens.chat.begun import with_run_date
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.chat.messages import Chat, Message, template_options
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.tokens.usual_sizes import BYTES_PER_TOKEN
from tokenmill.training.gang import connect

Question = Item | Problem | HeldoutText
T = TypeVar("T")
_GANG_TIMEOUT_SECONDS = 1800.0


class EvaluationRanks:
    """The ranks that evaluate one shard together. Without a ``layout``, this process works alone."""

    def __init__(self, layout: Layout | None = None) -> None:
        layout = layout or Layout.alone()
        self._everyone = layout.everyone
        self._replicas = layout.data
        self._model = layout.model

    @property
    def num_replicas(self) -> int:
        """Number of model replicas."""
        return self._replicas.size

    @property
    def is_leader(self) -> bool:
        """Whether this is the one rank of its replica that records the replica's results."""
        return self._model.rank == 0

    def share(self, values: Sequence[T]) -> Sequence[T]:
        """Return the share of ``values`` that this rank's replica handles."""
        return values[self._replicas.rank :: self._replicas.size]

    def any_rank(self, wish: bool) -> bool:
        """Return whether ``wish`` is true on any rank. All ranks must call this method."""
        flag = torch.tensor([float(wish)], device=self._everyone.device)
        return bool(all_reduce(flag, self._everyone, operation="max").item())

    def gather(self, records: Sequence[Record]) -> list[Record]:
        """Return the records of all replicas on every rank. All ranks must call this method."""
        local = list(records) if self.is_leader else []
        return [record for part in gather_objects(local, self._everyone) for record in part]


@dataclass(frozen=True, kw_only=True)
class ModelBackend:
    """A model to evaluate: either ``engine`` with ``tokenizer``, or ``endpoint``."""

    team: EvaluationRanks
    """The ranks that evaluate the shard together."""
    model: dict[str, Any]
    """Model metadata for the results."""
    writing: GenerativeConfig
    """Options for generating answers."""
    as_chat: bool = False
    """Apply the chat template to multiple-choice items."""
    engine: Engine | None = None
    tokenizer: Tokenizer | None = None
    endpoint: Endpoint | None = None
    for_own_rows: "ModelBackend | None" = None
    """The same model with the system prompt for questions from the user's own data.

    None if those questions get the same prompt as published benchmarks.
    """
    own_tasks: frozenset[str] = frozenset()
    """Names of the tasks whose questions come from the user's own data.

    Conversations count as the user's own data in any task.
    """

    def ask(self, questions: Sequence[Question]) -> Iterator[Record]:
        """Answer questions of any kind, and yield each record as soon as it is ready."""
        if self.for_own_rows is not None:
            yield from self.for_own_rows.ask([question for question in questions if self.is_own(question)])
            questions = [question for question in questions if not self.is_own(question)]
        items = [question for question in questions if isinstance(question, Item)]
        problems = [question for question in questions if isinstance(question, Problem)]
        texts = [question for question in questions if isinstance(question, HeldoutText)]
        if self.endpoint is not None:
            yield from score_remotely(self.endpoint, items)
            if problems:
                generate = _generate_remotely(self.endpoint, self.writing)
                yield from score_problems(problems, generate, self.writing)
            return
        assert self.engine is not None
        assert self.tokenizer is not None
        yield from score_items(self.engine, self.choice_tokenizer, items, as_chat=self.as_chat)
        yield from score_texts(self.engine, self.tokenizer, texts)
        if problems:
            yield from score_problems(
                problems, local_generator(self.engine, self.tokenizer, self.writing), self.writing
            )

    def is_own(self, question: Question) -> bool:
        """Return whether a question comes from the user's own data, not from a published benchmark."""
        is_conversation = not isinstance(question, HeldoutText) and question.chat is not None
        return is_conversation or question.task in self.own_tasks

    def estimate_size(self, question: Question) -> int:
        """Estimate the work for a question, in characters. The shared few-shot prefix does not count."""
        if isinstance(question, HeldoutText):
            return BYTES_PER_TOKEN * len(question.ids)
        if isinstance(question, Item):
            return len(question.query) + sum(map(len, question.choices))
        num_tokens = self.writing.num_samples * (self.writing.max_new_tokens or question.max_new_tokens)
        return len(question.query) + BYTES_PER_TOKEN * num_tokens

    @property
    def choice_tokenizer(self) -> Tokenizer:
        """The tokenizer for multiple-choice items, whose chats get the job's template options too."""
        assert self.tokenizer is not None
        defaults = self.tokenizer.prompt_defaults
        options = {**defaults.options, **template_options(self.writing.chat_template_kwargs)}
        return self.tokenizer.with_prompt_defaults(replace(defaults, options=options))

    @property
    def tokenizer_info(self) -> dict[str, Any]:
        """Tokenizer metadata for the results."""
        if self.tokenizer is None:
            return {}
        return {"sha256": self.tokenizer.sha256, "vocab_size": self.tokenizer.vocab_size}


def _generate_remotely(endpoint: Endpoint, writing: GenerativeConfig) -> GenerateFn:
    """Return a function that generates through the endpoint, and adds ``writing.system_prompt`` to chats."""
    generate = remote_generator(endpoint, writing)
    if not writing.system_prompt:
        return generate
    prompt = PromptDefaults(system_prompt=writing.system_prompt)

    def add_prompt(problem: Problem) -> Problem:
        chat = problem.chat or Chat((Message("user", problem.prefix + problem.query),))
        return replace(problem, chat=prompt.apply(chat))

    return lambda problems: generate([add_prompt(problem) for problem in problems])


def add_prompts(backend: ModelBackend, trained: PromptDefaults) -> ModelBackend:
    """Return a checkpoint's backend with the system prompts that its generation options select.

    ``trained`` holds the system prompt and template options that the model was fine-tuned with. Benchmarks
    and the user's own data may end up with different prompts.
    """
    writing = backend.writing
    tokenizer = backend.tokenizer
    assert tokenizer is not None
    # Benchmarks get the fine-tuning prompt only if the option is exactly True, and never `system_prompt`.
    benchmark_prompt = PromptChoice(trained_prompt=writing.trained_prompt is True).choose(trained)
    own_data_choice = PromptChoice(
        system_prompt=writing.system_prompt, trained_prompt=bool(writing.trained_prompt)
    )
    own_data_prompt = own_data_choice.choose(trained)
    backend = replace(backend, tokenizer=tokenizer.with_prompt_defaults(benchmark_prompt))
    if own_data_prompt == benchmark_prompt:
        return backend
    prompt_info = {
        "system_prompt": own_data_prompt.system_prompt,
        "chat_template_kwargs": dict(own_data_prompt.options),
    }
    return replace(
        backend,
        model={**backend.model, "prompt": prompt_info},
        for_own_rows=replace(backend, tokenizer=tokenizer.with_prompt_defaults(own_data_prompt)),
    )


def _add_endpoint_prompts(backend: ModelBackend) -> ModelBackend:
    """Return an endpoint's backend with separate prompts for benchmarks and for the user's own data.

    For benchmarks, the server is asked not to add the system prompt that the model was fine-tuned with.
    """
    writing = backend.writing
    assert backend.endpoint is not None
    promptless_endpoint = backend.endpoint.without_trained_prompt()
    own_data_gets_trained_prompt = writing.trained_prompt and writing.system_prompt != ""
    model = backend.model
    if writing.system_prompt:
        model = {**model, "prompt": {"system_prompt": writing.system_prompt, "chat_template_kwargs": {}}}
    return replace(
        backend,
        model=model,
        endpoint=promptless_endpoint,
        writing=replace(writing, system_prompt=None),
        for_own_rows=backend
        if own_data_gets_trained_prompt
        else replace(backend, endpoint=promptless_endpoint),
    )


@contextlib.contextmanager
def open_backend(
    task: Task,
    engine: EngineConfig,
    writing: GenerativeConfig,
    endpoint: EndpointConfig | None,
    *,
    as_chat: bool = False,
) -> Iterator[ModelBackend]:
    """Load the checkpoint of a task, or connect to its endpoint, and yield the backend.

    Raises:
        ConfigError: the job has both a checkpoint and an endpoint, or neither, or a gang has an endpoint.
        IdentityError: the tokenizer does not belong to the model.
    """
    _check_model_source(task, endpoint)
    if endpoint is not None:
        with Endpoint(endpoint) as client, watch_served_model(client, task):
            model = {
                "name": endpoint.model,
                "endpoint": endpoint.base_url,
                "digest": "",
                "step": None,
                "consumed_tokens": None,
                "seq_len": None,
            }
            backend = ModelBackend(team=EvaluationRanks(), model=model, writing=writing, endpoint=client)
            yield _add_endpoint_prompts(backend)
            task.counters.merge(client.counters)
        return
    if task.world_size > 1 and engine.device.startswith("cuda:"):  # NCCL needs a GPU for each rank
        engine = replace(engine, device="cuda")
    engine = resolve_engine(engine, task.local_rank)
    task.report_phase("loading the model")
    tokenizer = with_run_date(load_tokenizer(task.inputs("tokenizer"), is_lazy=True), task)
    with threads(engine.num_threads), _connect_ranks(task, engine) as world:
        checkpoint_files = task.inputs("checkpoint")
        if world is None:
            loaded_engine = load_engine(checkpoint_files, engine)
        else:
            checkpoint = open_pieces(checkpoint_files)
            check_buffers(checkpoint.state, engine)
            loaded_engine = Engine.from_checkpoint(checkpoint, engine, world)
        loaded_engine.check_tokenizer(tokenizer)
        loaded_engine.first_step.task = task
        loaded_engine.check_first_step(loaded_engine.model.layout.everyone)
        task.report_phase("evaluating")
        backend = ModelBackend(
            team=EvaluationRanks(loaded_engine.model.layout),
            model=_model_info(task, loaded_engine),
            writing=writing,
            as_chat=as_chat,
            engine=loaded_engine,
            tokenizer=tokenizer,
        )
        yield add_prompts(backend, read_job_defaults(loaded_engine.state))


def _check_model_source(task: Task, endpoint: EndpointConfig | None) -> None:
    """Raise ``ConfigError`` unless the job has exactly one model, in a layout that can evaluate it."""
    has_checkpoint = bool(task.inputs("checkpoint"))
    has_endpoint = endpoint is not None
    if has_checkpoint == has_endpoint:
        raise ConfigError(
            "an evaluation needs exactly one model",
            where="inputs.checkpoint, config.endpoint",
            expected="a checkpoint or an endpoint",
            got="neither" if endpoint is None else "both",
        )
    if endpoint is not None and task.world_size > 1:
        raise ConfigError(
            "a gang cannot evaluate an endpoint, because every rank would send it the same requests",
            where=f"job {task.job.name}, layout",
            expected="an array",
            got=f"a gang of {task.world_size} ranks",
        )


@contextlib.contextmanager
def _connect_ranks(task: Task, engine: EngineConfig) -> Iterator[World | None]:
    """Connect the ranks of a gang and yield their ``World``. A single rank yields None."""
    if task.world_size == 1 and engine.tp * engine.pp == 1:
        yield None
        return
    mesh = Mesh.of_world(task.world_size, pp=engine.pp, tp=engine.tp)
    with connect(task, mesh, torch.device(engine.device), timeout_seconds=_GANG_TIMEOUT_SECONDS) as world:
        yield world


def _model_info(task: Task, engine: Engine) -> dict[str, Any]:
    index = next(piece for piece in task.inputs("checkpoint") if piece.name.endswith(INDEX_NAME))
    state = engine.state
    return {
        "name": name_of(task),
        "digest": storage.sha256_of(index.url),  # the index holds the digest of every file of weights
        "step": state.step if state else None,
        "consumed_tokens": state.consumed_tokens if state else None,
        "seq_len": engine.seq_len,
    }


def name_of(task: Task) -> str:
    """Return the folder name of this task's checkpoint, if the job evaluates several checkpoints.

    Returns an empty string if the job evaluates only one.
    """
    input_name = task.job.sharding.each  # the input that has one checkpoint per shard, or ""
    # The names of the input's files start with the name of the output that they come from.
    output_name = task.job.inputs.get(input_name, "").partition(".")[2]
    files = task.inputs(input_name) if input_name else ()
    folder_names = (file.name.rpartition("/")[0] for file in files)
    return next(folder_names, "").removeprefix(f"{output_name}/")
