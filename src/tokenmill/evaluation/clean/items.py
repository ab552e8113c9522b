"""The job that indexes the items of an evaluation, so that training data can be searched for them.

The index is that of decontamination. An item keeps the task and the id that it has in the evaluation. It
loses its few-shot examples and its system prompt, since a document need not have them.
"""

import itertools
import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tokenmill.data.contamination.index import EXTENSION, ItemIndex, build_index, write_index
from tokenmill.data.contamination.items import SearchedItem, item_of
from tokenmill.data.contamination.search import find_items
from tokenmill.errors import InputError
from tokenmill.evaluation.clean.records import dump_versioned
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
_ANSWER_LABEL = re.compile(r"\n(?:Answer|A):\s*$")
_WORD = re.compile(r"\w+")
_MIN_SHARED = 0.7
"""A row and a prompt ask the same question if the prompt has this share of the row's words.

The shared words must also make up half this share of the prompt, which may add an instruction.
"""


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
        takes=("items", "tasks", "texts", "requests"),
        gives=("index", "findable"),
        contents={"index": "text", "findable": "text"},
    )
)
def run(config: ItemIndexConfig, task: Task) -> None:
    """Index the items of an evaluation, for a search of the models' training data.

    The inputs are those of the evaluation. ``requests`` has the tasks of lm-evaluation-harness.
    """
    native_items = list(_read_native_items(config, task))
    items = [*native_items, *_read_documents(config, task), *_read_harness_items(task.inputs("requests"))]
    index = build_index(items)
    with task.output(f"index/items{EXTENSION}") as file:
        write_index(file, index)
    # An item must be found in a copy of its question and its right answer, without the wrong choices.
    unfindable = set(index.unfindable)
    unfindable.update(place for place, item in enumerate(native_items) if not _finds_copy(index, item))
    findable = {(item.task, item.id) for place, item in enumerate(items) if place not in unfindable}
    with task.output("findable/items.json") as file:
        file.write(dump_versioned({"items": sorted(findable)}))
    task.counters.add("findable_items", len(findable))


def _finds_copy(index: ItemIndex, item: SearchedItem) -> bool:
    """Return whether an item is found in a text of its passage, its question and its first answer."""
    matches = find_items(index, "\n".join([item.passage, item.question, *item.answers[:1]]))
    found = (index.items[match.item] for match in matches)
    return any((other.task, other.id) == (item.task, item.id) for other in found)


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
    """Return the items of a file. An item is listed once for each form in which a document may have it."""
    rows: dict[tuple[str, str], SearchedItem] = {}

    def keep_row(item: Item | Problem, number: int, row: Row) -> None:
        rows[item.task, item.id] = item_of(options.hide_answers(row), task=item.task, number=number)

    return [
        form
        for item in manager.read(piece, max_items, keep_row)
        for form in _list_forms(item, rows.pop((item.task, item.id), None))
    ]


def _list_forms(item: Item | Problem, published: SearchedItem | None) -> list[SearchedItem]:
    """Return an item as the model is asked it, and as its row has it if the prompt has changed its words."""
    # A problem has only the value that is judged, and its row may also have a worked solution.
    asked = strip_prompt(item, published.answers if published and isinstance(item, Problem) else ())
    if isinstance(item, Item) and item.common_end:  # the sentence is published with a blank
        openings = [item.query + opening for opening in item.openings]
        before_blank = os.path.commonprefix(openings)  # noqa: RUF071 - these are texts, not paths
        return [asked, replace(asked, question=f"{before_blank.rpartition(' ')[0]} _{item.common_end}")]
    if published is None:
        return [asked]
    # The row's question is guessed from the names of its columns, so most of it must be in the prompt.
    asked_words = _WORD.findall(asked.question.lower())
    published_words = _WORD.findall(published.question.lower())
    num_shared = sum(map(set(asked_words).__contains__, published_words))
    is_same_question = num_shared >= _MIN_SHARED * max(len(published_words), len(asked_words) / 2)
    if is_same_question and published_words != asked_words:
        return [asked, replace(asked, question=published.question)]
    return [asked]


def strip_prompt(item: Item | Problem, row_answers: Sequence[str] = ()) -> SearchedItem:
    r"""Return the question, the answers and the passage of a zero-shot item. The right answer comes first.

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
    elif item.has_labels:  # the other labels say nothing about this item
        answers = [item.choices[item.gold]]
    elif item.common_end or not item.query.strip():  # the choices are the variants of one sentence
        question += item.choices[item.gold]
        answers = list(item.openings or item.choices)
    else:
        answers = [item.choices[item.gold], *item.choices]
    if item.chat is not None:
        passage, question = _split_turns(item)

    # The matcher takes listed choices out of the question. Their letters are not answers to search for.
    answers = [answer for answer in answers if f"\n{answer.strip()}. " not in question]
    *earlier_parts, question = _QUESTION_LABEL.split(_ANSWER_LABEL.sub("", question))
    return SearchedItem(
        task=item.task,
        id=item.id,
        question=question.strip(),
        answers=tuple(dict.fromkeys(answer.strip() for answer in (*answers, *row_answers))),
        passage="\n".join([passage, *earlier_parts]).strip(),
    )


def _split_turns(problem: Item | Problem) -> tuple[str, str]:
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
