"""Read the questions of one evaluation shard, and check that they fit the options and the model.

A question is a multiple-choice item, a problem that is answered by generating text, or a held-out text.
``evaluator`` and the jobs that evaluate during training call this module.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import TypeVar

from tokenmill.errors import ConfigError
from tokenmill.evaluation.backend import ModelBackend, Question
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.grading.answers import PYTHON, check_judge
from tokenmill.evaluation.grading.replies import opened_reasoning
from tokenmill.evaluation.grading.sandbox import Sandbox
from tokenmill.evaluation.results import duplicate_item_error
from tokenmill.evaluation.scoring import HeldoutText, question_ids
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.continuations import TASK as CONTINUATION_TASK
from tokenmill.evaluation.tasks.continuations import build_continuations
from tokenmill.evaluation.tasks.conversations import ConversationsConfig
from tokenmill.evaluation.tasks.core_items import check_core_model
from tokenmill.evaluation.tasks.file_names import list_input_files
from tokenmill.evaluation.tasks.items import REWARD, Item, Problem
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.texts import name_text_tasks, read_texts
from tokenmill.inference.trained_prompt import warn_of_missing_tools
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.shards import open_shards

T = TypeVar("T")


def read_questions(config: EvaluateConfig, task: Task, manager: TaskManager) -> list[Question]:
    """Return the shard's questions of all kinds, and report the warnings about their rows."""
    heldout = _read_heldout(config, task, "heldout")
    questions = [
        *read_items(config, task, manager),
        *_select_shard(task, "heldout", itertools.islice(heldout, config.max_heldout_documents or None)),
        *_select_shard(task, "passages", _build_continuations(config, task, manager.warnings)),
        *_read_texts(config, task, manager.warnings),
    ]
    task.warn(*manager.warnings)
    return questions


def find_own_tasks(questions: Sequence[Question]) -> frozenset[str]:
    """Return the names of the tasks whose questions come from the user's own rows or definitions."""
    task_names = {question.task for question in questions if not isinstance(question, HeldoutText)}
    benchmark_names = {*BENCHMARKS, CONTINUATION_TASK}
    return frozenset(name for name in task_names if name.partition(":")[0] not in benchmark_names)


def make_task_manager(config: EvaluateConfig, task: Task) -> TaskManager:
    """Create the ``TaskManager`` that turns the rows of a job's input files into questions."""
    manager = TaskManager(
        config.suite,
        config.formats,
        config.asks,
        task.inputs("tasks"),
        task.inputs("shots"),
        config.conversations,
    )
    manager.name_tasks(list_input_files(task, "items"))
    return manager


def read_items(config: EvaluateConfig, task: Task, asker: TaskManager) -> Iterator[Question]:
    """Return this shard's multiple-choice items and generative problems from the input ``items``.

    ``asker`` is the job's ``TaskManager``, which turns rows into questions.
    """
    questions_by_file = (asker.read(piece, config.max_items) for piece in task.inputs("items"))
    return _select_shard(task, "items", itertools.chain.from_iterable(questions_by_file))


def _read_texts(config: EvaluateConfig, task: Task, warnings: list[str]) -> Iterator[HeldoutText]:
    """Yield this shard's texts from the input ``texts``, tokenized. Texts without tokens are skipped."""
    pieces = task.inputs("texts")
    if not pieces:
        return
    tokenizer = load_tokenizer(task.inputs("tokenizer"))
    options = config.conversations or ConversationsConfig()
    names = name_text_tasks(list_input_files(task, "texts"))
    texts = read_texts(pieces, names, options, config.max_items, warnings.append)
    for name, text_id, text in _select_shard(task, "texts", texts):
        if ids := tokenizer.encode(text):
            yield HeldoutText(task=name, id=text_id, ids=tuple(ids))


def _read_heldout(config: EvaluateConfig, task: Task, input_name: str) -> Iterator[HeldoutText]:
    """Yield the documents of an input's token shards, without their begin and end tokens."""
    pieces = [piece for piece in task.inputs(input_name) if piece.start == 0]
    if not pieces:
        return
    if config.endpoint is not None:
        raise ConfigError(
            "held-out token shards can be scored only with a checkpoint, not with an endpoint",
            where=f"inputs.{input_name}",
            fix="remove this input when you evaluate an endpoint",
        )
    tokenizer = load_tokenizer(task.inputs("tokenizer"))
    shards = open_shards([piece.url for piece in pieces], tokenizer_sha256=tokenizer.sha256)
    file_indices = {piece.url: piece.file_index for piece in pieces}
    documents = (
        (f"{file_indices[shard.url]}:{index}", tuple(shard.document(index)[:-1].tolist()))  # without EOS
        for shard in shards
        for index in range(len(shard))
    )
    begin_ids = tokenizer.special.begin  # scoring prepends these ids itself
    for document_id, ids in documents:
        text_ids = ids[len(begin_ids) :] if ids[: len(begin_ids)] == begin_ids else ids
        if text_ids:
            yield HeldoutText(task="heldout", id=document_id, ids=text_ids)


def _build_continuations(config: EvaluateConfig, task: Task, warnings: list[str]) -> list[Item]:
    """Build the items of the ``continuation`` task from the input ``passages``, if the job has it."""
    if "passages" not in task.job.inputs:
        return []
    documents = {text.id: text.ids for text in _read_heldout(config, task, "passages")}
    decode = load_tokenizer(task.inputs("tokenizer")).decode
    items = build_continuations(documents, decode, config.num_continuations)
    if not items:
        warnings.append("the held-out text is too short for the `continuation` task; hold out more documents")
    return items


def _select_shard(task: Task, name: str, records: Iterable[T]) -> Iterator[T]:
    """Return the records of the input ``name`` that belong to this shard.

    If the job is sharded over this input, these are all of ``records``. Otherwise every shard sees the whole
    input, and takes every n-th record.
    """
    sharding = task.job.sharding
    num_parts = task.num_shards
    if sharding.mode == "pieces":
        sharded_input = sharding.over or next(iter(task.job.inputs), "")  # the first input by default
        if name == sharded_input:
            return iter(records)
    if sharding.each:  # with several checkpoints, split the records the same way for each checkpoint
        num_parts = sharding.count if sharding.mode == "count" else 1
    return itertools.islice(records, task.shard.index % num_parts, None, num_parts)


def check_questions(questions: Sequence[Question], config: EvaluateConfig) -> None:
    """Validate the questions and the config before evaluating, so that the job does not fail after hours.

    Raises:
        ConfigError: the generation options or a judge are invalid.
        InputError: two questions of a task have the same id.
    """
    config.writing.check()
    if config.endpoint is not None:
        _check_served_labels(questions)
    _check_chat_options(questions, config)
    has_core_items = any(isinstance(question, Item) and question.span for question in questions)
    if has_core_items:
        check_core_model(as_chat=config.as_chat, has_endpoint=config.endpoint is not None)
    _check_unique_ids(questions)
    problems = [question for question in questions if isinstance(question, Problem)]
    _check_judges({problem.judge for problem in problems if not problem.checks_calls}, config)


def _check_chat_options(questions: Sequence[Question], config: EvaluateConfig) -> None:
    """Raise ``ConfigError`` if the chat options do not fit the model's API or the questions."""
    if config.as_chat and config.endpoint is not None:
        raise ConfigError(
            "as_chat is for checkpoints and cannot be used with an endpoint",
            where="as_chat",
            fix="set endpoint.api=chat instead; a chat API cannot score multiple-choice items",
        )
    if config.endpoint:
        prompts_are_chats = config.endpoint.api == "chat"
    else:
        prompts_are_chats = config.as_chat or config.writing.as_chat
    has_conversations = bool(_list_chats(questions))
    if has_conversations and config.endpoint is not None and not prompts_are_chats:
        raise ConfigError(
            "conversations need a chat API",
            where="endpoint.api",
            fix="set endpoint.api=chat, or send plain prompts: conversations.as_chat=false",
        )
    if config.writing.chat_template_kwargs and not (prompts_are_chats or has_conversations):
        raise ConfigError(
            "chat_template_kwargs is set, but no chat template is used",
            where="writing.chat_template_kwargs",
            fix="set endpoint.api=chat" if config.endpoint else "set as_chat=true",
        )


def _list_chats(questions: Sequence[Question]) -> list[Chat]:
    return [
        question.chat for question in questions if not isinstance(question, HeldoutText) and question.chat
    ]


def _check_served_labels(questions: Sequence[Question]) -> None:
    """Raise ``ConfigError`` if labels need a chat template or an end token, which an endpoint lacks."""
    for question in questions:
        if isinstance(question, Item) and (question.chat or question.needs_end_token):
            raise ConfigError(
                "an endpoint can score labels only after a plain prompt, and only if no label is the start "
                "of another",
                where=f"task {question.task}",
                fix="name the model's folder or run, without an endpoint; or omit --choose-labels",
            )


def _check_unique_ids(questions: Sequence[Question]) -> None:
    seen: set[tuple[str, str]] = set()
    for question in questions:
        if (question.task, question.id) in seen:
            raise duplicate_item_error({"task": question.task, "id": question.id})
        seen.add((question.task, question.id))


def _check_judges(judges: set[str], config: EvaluateConfig) -> None:
    """Raise ``ConfigError`` if one of the named judges cannot run with this config or on this machine."""
    if REWARD in judges and config.writing.reward is None:
        raise ConfigError(
            "some questions use the judge `reward`, but no reward function is set",
            where="writing.reward",
            fix="--judge MODULE.FUNCTION, or in a job's config writing.reward={function: MODULE.FUNCTION}",
        )
    sandbox = Sandbox(config.writing.sandbox)
    for judge in judges - {REWARD}:
        check_judge(judge, sandbox)
        if judge == PYTHON:
            sandbox.find_isolation()


def check_template(backend: ModelBackend, questions: Sequence[Question], task: Task) -> None:
    """Check the model's chat template, and warn of options that it lacks and of missing tools.

    An option that the template lacks is no error, since it may be meant for another model of the evaluation.

    Raises:
        ConfigError: multiple-choice answers would be scored as the start of the model's reasoning.
    """
    tokenizer = backend.tokenizer
    if tokenizer is None:
        return
    for name in backend.writing.chat_template_kwargs or ():
        if name not in tokenizer.special.chat_template:
            task.warn(f"writing.chat_template_kwargs: the model's chat template does not read {name}")
    if backend.engine is not None:
        chats = _list_chats(questions)
        if backend.writing.as_chat and len(chats) < len(questions):
            chats.append(Chat(()))  # a benchmark's question has no system message
        warn_of_missing_tools(task, backend.engine.state, chats)
    scores_choices_as_chat = backend.as_chat and any(
        isinstance(question, Item) and not question.chat for question in questions
    )
    if scores_choices_as_chat and opened_reasoning(
        tokenizer.decode(question_ids(backend.choice_tokenizer, "?", as_chat=True))
    ):
        raise ConfigError(
            "the chat template opens a reasoning block, so choices would be scored as the start of reasoning",
            where="as_chat",
            fix="score the choices without the template: --no-chat, or in a job's config writing.as_chat in "
            "place of as_chat; or turn the reasoning off: --chat-template-kwargs '{enable_thinking: false}'",
        )
