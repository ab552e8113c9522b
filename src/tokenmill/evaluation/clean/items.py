"""The job that indexes the items of an evaluation, so that training data can be searched for them.

The index is that of decontamination. An item keeps the task and the id that it has in the evaluation. It
loses its few-shot examples and its system prompt, since a document need not have them.
"""

import itertools
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tokenmill.data.contamination.index import EXTENSION, build_index, write_index
from tokenmill.data.contamination.items import Item as SearchedItem
from tokenmill.data.contamination.items import item_of
from tokenmill.errors import InputError
from tokenmill.evaluation.grading.answers import PYTHON
from tokenmill.evaluation.harness import folder as harness_folder
from tokenmill.evaluation.harness.grading import result_name
from tokenmill.evaluation.tasks.conversations import ConversationsConfig
from tokenmill.evaluation.tasks.file_names import list_input_files
from tokenmill.evaluation.tasks.items import Item, Problem
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.questions import Row
from tokenmill.evaluation.tasks.suites import PromptingConfig
from tokenmill.evaluation.tasks.texts import name_text_tasks, read_texts
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role

_QUESTION_LABEL = re.compile(r"^(?:Question|Q): ", re.MULTILINE)


@dataclass(frozen=True, kw_only=True)
class ItemIndexConfig:
    """The options of an evaluation that turn rows into items."""

    suite: str = ""
    """Name of the evaluation's suite."""
    formats: Mapping[str, str] = field(default_factory=dict)
    """Maps file name patterns to the benchmark whose rows the files hold."""
    asks: Mapping[str, PromptingConfig] = field(default_factory=dict)
    """Prompt options, by benchmark name."""
    max_items: int = 0
    """The number of items of each file that are evaluated. 0 means all items."""
    conversations: ConversationsConfig = field(default_factory=ConversationsConfig)
    """Options for files of conversations among the items."""


@role("analysis")
@ports(
    lambda _: Ports(
        takes=("items", "tasks", "texts", "requests"), gives=("index",), contents={"index": "text"}
    )
)
def run(config: ItemIndexConfig, task: Task) -> None:
    """Index the items of an evaluation, for a search of the models' training data.

    The inputs are those of the evaluation. ``requests`` has the tasks of lm-evaluation-harness.
    """
    items = [
        *_read_native_items(config, task),
        *_read_documents(config, task),
        *_read_harness_items(task.inputs("requests")),
    ]
    with task.output(f"index/items{EXTENSION}") as file:
        write_index(file, build_index(items))
    task.counters.add("index/items", len(items))


def _read_native_items(config: ItemIndexConfig, task: Task) -> Iterator[SearchedItem]:
    definitions = task.inputs("tasks")
    manager = TaskManager(config.suite, config.formats, config.asks, definitions, (), config.conversations)
    manager.name_tasks(list_input_files(task, "items"))
    manager = manager.without_shots()
    for piece in task.inputs("items"):
        # A text counts only for the item that it matches best, which may be one beyond the limit.
        try:
            yield from _read_file(manager, piece, 0, config.conversations)
        except InputError:  # the evaluation accepts damaged rows beyond its limit
            yield from _read_file(manager, piece, config.max_items, config.conversations)


def _read_file(
    manager: TaskManager, piece: Piece, max_items: int, options: ConversationsConfig
) -> list[SearchedItem]:
    row_answers: dict[tuple[str, str], Sequence[str]] = {}

    def keep_answers(item: Item | Problem, number: int, row: Row) -> None:
        # A problem has only the value that is judged, and its row may also have a worked solution.
        if isinstance(item, Problem):
            guessed = item_of(options.hide_answers(row), task=item.task, number=number)
            row_answers[item.task, item.id] = guessed.answers

    return [
        strip_prompt(item, row_answers.get((item.task, item.id), ()))
        for item in manager.read(piece, max_items, keep_answers)
    ]


def strip_prompt(item: Item | Problem, row_answers: Sequence[str] = ()) -> SearchedItem:
    r"""Return the question, the answers and the passage of a zero-shot item.

    >>> query = "Rain is water.\nQuestion: What falls?"
    >>> item = Item(id="7", task="quiz", prompt_version="", query=query, choices=(" rain",), gold=0)
    >>> found = strip_prompt(item)
    >>> found.passage, found.question, found.answers
    ('Rain is water.', 'What falls?', ('rain',))
    """
    passage = ""
    question = item.query
    if isinstance(item, Problem):
        answers = [] if item.judge == PYTHON else list(item.answers)  # a program's answers are its tests
        if item.chat is not None:
            passage, question = _split_turns(item)
    elif item.common_end or not item.query.strip():  # the choices are the variants of one sentence
        question += item.choices[item.gold]
        answers = list(item.openings or item.choices)
    else:
        answers = list(item.choices)

    # The matcher takes listed choices out of the question. Their letters are no answers to search for.
    answers = [answer for answer in answers if f"\n{answer.strip()}. " not in question]
    *earlier_parts, question = _QUESTION_LABEL.split(question)
    return SearchedItem(
        task=item.task,
        id=item.id,
        question=question.strip(),
        answers=tuple(dict.fromkeys(answer.strip() for answer in (*answers, *row_answers))),
        passage="\n".join([passage, *earlier_parts]).strip(),
    )


def _split_turns(problem: Problem) -> tuple[str, str]:
    """Return a conversation's other turns without system messages, and then the user's last message."""
    assert problem.chat is not None
    messages = [message for message in problem.chat.messages if message.role != "system"]
    user_turns = [index for index, message in enumerate(messages) if message.role == "user"]
    if not user_turns:
        return "", problem.query
    question = messages.pop(user_turns[-1]).content
    return "\n".join(message.content for message in messages), question


def _read_documents(config: ItemIndexConfig, task: Task) -> Iterator[SearchedItem]:
    """Yield the documents whose perplexity is measured."""
    names = name_text_tasks(list_input_files(task, "texts"))
    texts = read_texts(task.inputs("texts"), names, config.conversations, config.max_items, task.log.info)
    for name, text_id, text in texts:
        yield SearchedItem(task=name, id=text_id, question=text)


def _read_harness_items(pieces: Sequence[Piece]) -> Iterator[SearchedItem]:
    """Yield the items of lm-eval's tasks, from their rows. Their prompts cannot be taken apart."""
    if not pieces:
        return
    requests = map(json.loads, harness_folder.lines_of(pieces, harness_folder.REQUESTS))
    rows = map(json.loads, harness_folder.lines_of(pieces, harness_folder.ROWS))
    for number, request, row in zip(itertools.count(), requests, rows):
        guessed = item_of(row, task=result_name(request["task"]), number=number)
        yield replace(guessed, id=request["id"])
