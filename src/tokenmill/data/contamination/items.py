"""Find the question, the answers and the id of an evaluation item among the columns of its row.

>>> row = {"task_id": "Sums/3", "Question": "What is 2 + 2?", "Best Answer": 4, "Category": "sums"}
>>> item_of(row, task="exam", number=1)
SearchedItem(task='exam', id='Sums/3', question='What is 2 + 2?', answers=('4',), passage='', others=())
"""

import functools
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

# Column names are compared in lower case, with underscores between their words. Earlier names are preferred.
_ID_COLUMNS = ("id", "task_id", "question_id", "problem_id", "unique_id", "qid", "key", "ind", "idx", "_id")
_QUESTION_COLUMNS = (
    *("question", "question_stem", "question_text", "problem", "prompt", "instruction", "query", "goal"),
    *("turns", "messages", "conversations", "hypothesis", "ctx", "sentence", "input", "inputs", "text", "q"),
)
_PASSAGE_COLUMNS = ("passage", "context", "article", "story", "paragraph", "premise", "body")
_ANSWER_COLUMN = re.compile(
    r"answer|solution|choice|option|ending|target|output|response|completion|continuation|reference|distractor"
    r"|^(sol\d|[a-e]|op[a-e]|code|gold|ideal|chosen|rejected)$"
)
_CHOICES_COLUMN = re.compile(r"choice|option|ending|^b$")
_LABEL_COLUMN = re.compile(
    r"(^|_)(u?id|ids|idx|index|key|labels?|url|source|type|category|subject|level|split|role|from|lang|language"
    r"|start)$"
)
"""Columns and nested fields that describe an item and are not part of its text, if their values are short."""
_MAX_LABEL_WORDS = 7
_MAX_LABEL_BYTES = 60
"""This limit is for scripts without spaces."""
_ADDRESS = re.compile(r"\S*://\S+|[!-~]{30,}")
"""A URL, a path or a hash, which does not make a label long."""
_CLASS_NAME = re.compile(r"[^\W\d_]{2}")
_PROMPT_LABELS = re.compile(r"\A\s*(?:Question|Q|Problem):|\b(?:Answer|A|Solution):\s*\Z")
_LISTED_CHOICE = re.compile(r"\n[ \t]*\(?[A-Z][.)]+ ")
_CHOICES_HEADING = re.compile(r"\n(?:Choices|Options):\s*\Z")
_PASSAGE_HEADING = re.compile(r"Passage:|This question refers to")
_MIN_QUOTED_WORDS = 60
_MIN_ASKED_WORDS = 6
_CALCULATOR_MARK = re.compile(r"<<[^<>=]+=[^<>=]+>>")  # as in GSM8K
_MAX_OWN_PASSAGE_CHARACTERS = 250
"""A passage up to this length was written for its question. A longer one is often quoted from elsewhere."""


@dataclass(frozen=True, kw_only=True)
class SearchedItem:
    """An item of an evaluation set."""

    task: str
    """Name of the evaluation set."""
    id: str
    """The item's name in the evaluation set."""
    question: str
    answers: tuple[str, ...] = ()
    """The answers, worked solutions and choices, as texts."""
    passage: str = ""
    """A text that the question is about. It counts only together with the question."""
    others: tuple[str, ...] = ()
    """Further texts, which count only if they are long."""


def item_of(row: Any, *, task: str, number: int, is_all_text: bool = False) -> SearchedItem:
    """Return the item of a row, which is named by its ``number`` in the file if it has no id.

    ``is_all_text`` says that the user has selected the columns, so that none is left out as a label.
    """
    name = name_row(row, number)
    columns = _normalise_names(row if isinstance(row, Mapping) else {"turns": row})
    if columns.keys() >= {"code", "input", "output"} and columns.keys() & _QUESTION_COLUMNS == {"input"}:
        # The item is a program, and asks for the input or the output of a call.
        arguments = columns.pop("input")
        call = f"({arguments}) == {columns['output']}"
        columns |= {"question": columns.pop("code"), "output": [columns["output"], arguments, call]}
    texts = {column: list(_list_texts(value)) for column, value in columns.items()}
    texts = {column: found for column, found in texts.items() if found}
    if not is_all_text:
        texts = _drop_labels(texts)
    if not texts:
        return SearchedItem(task=task, id=name, question="")

    # The first text of the question's column is the question. The others are later turns of a conversation.
    question_column = _choose_question(texts, columns)
    question, *answers = texts.pop(question_column)
    if question_column in ("messages", "conversations"):
        question, *answers = _list_texts(_drop_system_messages(columns[question_column]) or question)
    passage_column = next((column for column in _PASSAGE_COLUMNS if column in texts), "")
    passage = "\n".join(texts.pop(passage_column, []))
    others = []
    if question_column == "instruction" and "input" in texts:
        others = [question, *texts.pop("input")]
        question = "\n".join(others)

    if any(_CHOICES_COLUMN.search(column) for column in texts):
        # An answer such as "B" or 1 only names a choice.
        texts = {
            column: found
            for column, found in texts.items()
            if column not in ("answer", "gold", "target") or len(found[0]) > 1
        }
    answer_columns = [column for column in texts if _ANSWER_COLUMN.search(column)] or list(texts)
    for column, found in texts.items():
        if column in answer_columns:
            answers += found
        else:
            others += [text for text in found if len(text.split()) > 1 or not text.isascii()]
    # The name of a class is the answer of a row that has no other. A class's number or letter is too common.
    label = columns.get("label")
    if not answers and question_column != "label" and isinstance(label, str) and _CLASS_NAME.search(label):
        answers = [label]
    return SearchedItem(
        task=task,
        id=name,
        question=question,
        answers=tuple(dict.fromkeys(answers)),
        passage=passage,
        others=tuple(others),
    )


def name_row(row: Any, number: int, id_column: str = "id") -> str:
    """Return a row's own id, or a name such as "row 3" that cannot be mistaken for the id of another row."""
    if isinstance(row, Mapping):
        columns = _normalise_names(row)
        for value in (row.get(id_column), *map(columns.get, _ID_COLUMNS)):
            if isinstance(value, str | int) and value != "":
                return str(value)
    return f"row {number}"


def undo_prompt(item: SearchedItem) -> SearchedItem:
    r"""Return an item whose question has no labels, no list of choices and no long passage before it.

    A document may quote the question without the first two, and other questions may share the passage.

    >>> undo_prompt(SearchedItem(task="t", id="1", question="Question: Why?\nA. Rain\nB. Snow\nAnswer:"))
    SearchedItem(task='t', id='1', question='Why?', answers=('Rain', 'Snow'), passage='', others=())
    """
    question = _PROMPT_LABELS.sub("", item.question).strip()
    stem, *choices = _LISTED_CHOICE.split(question)
    if len(choices) > 1:
        question = _CHOICES_HEADING.sub("", stem).strip()
        item = replace(item, answers=(*item.answers, *choices))
    passage, _, last_line = question.rpartition("\n")
    is_question = last_line.endswith("?") and len(last_line.split()) >= _MIN_ASKED_WORDS
    is_reading_test = is_question or _PASSAGE_HEADING.match(passage)
    if is_reading_test and len(passage.split()) >= _MIN_QUOTED_WORDS and not item.passage:
        return replace(item, question=_PROMPT_LABELS.sub("", last_line), passage=passage)
    return replace(item, question=question)


def list_forms(item: SearchedItem) -> tuple[list[str], list[str]]:
    """Return the forms in which a document may quote an item's question, and those of its answers."""
    questions = [item.question]
    if 0 < len(item.passage) <= _MAX_OWN_PASSAGE_CHARACTERS:
        questions.append(f"{item.passage}\n{item.question}")
    return questions, [*item.answers, *(_CALCULATOR_MARK.sub("", answer) for answer in item.answers)]


def _normalise_names(row: Mapping[Any, Any]) -> dict[str, Any]:
    return {_normalise_name(str(name)): value for name, value in row.items()}


@functools.lru_cache(maxsize=1024)
def _normalise_name(name: str) -> str:
    """Return a column name such as ``best_answer`` for "Best Answer" and ``bestAnswer``."""
    return re.sub(r"[\s-]+|(?<=[a-z])(?=[A-Z])", "_", name.strip()).lower()


def _is_label(column: str, texts: list[str]) -> bool:
    """Return whether a column only describes an item. A ``source`` may also be the text to translate."""
    if not _LABEL_COLUMN.search(column):
        return False
    word_lists = (_ADDRESS.sub("", text).split() for text in texts)
    return all(
        len(words) <= _MAX_LABEL_WORDS and len("".join(words).encode(errors="replace")) <= _MAX_LABEL_BYTES
        for words in word_lists
    )


def _drop_labels(texts: dict[str, list[str]]) -> dict[str, list[str]]:
    """Return the texts of a row without its labels, unless the question must be among those."""
    kept = {column: found for column, found in texts.items() if not _is_label(column, found)}
    if "source" in texts and list(kept) == ["target"]:  # a short sentence and its translation
        return {"source": texts["source"], **kept}
    return kept or texts


def _choose_question(texts: Mapping[str, list[str]], columns: Mapping[str, Any]) -> str:
    """Return the question's column: one with a usual name, or else the first that has several words."""
    for column in (*_QUESTION_COLUMNS, *_PASSAGE_COLUMNS):
        if column in texts and not isinstance(columns[column], int | float):
            return column
    candidates = [column for column in texts if not _ANSWER_COLUMN.search(column) or "context" in column]
    # A column such as ``source`` may hold a long citation, so it comes last.
    for column in sorted(candidates, key=lambda column: bool(_LABEL_COLUMN.search(column))):
        if len(texts[column][0].split()) > 3:
            return column
    return max(candidates or texts, key=lambda column: len(texts[column][0]))


def _list_texts(value: Any) -> Iterator[str]:
    """Yield the texts and numbers in a nested value, without the fields that only describe it."""
    if isinstance(value, bool):
        yield from ("true", "yes") if value else ("false", "no")
    elif isinstance(value, float) and value.is_integer():
        yield str(int(value))
    elif isinstance(value, str | int | float):
        if str(value).strip():
            yield str(value)
    elif isinstance(value, Mapping):
        for name, inner in _normalise_names(value).items():
            texts = list(_list_texts(inner))
            if not _is_label(name, texts):
                yield from texts
    elif isinstance(value, list | tuple):
        for inner in value:
            yield from _list_texts(inner)


def _drop_system_messages(messages: Any) -> Any:
    """Return a conversation without its system messages, or None if no text is left."""
    if not isinstance(messages, list):
        return messages
    kept = [turn for turn in messages if not isinstance(turn, Mapping) or "system" not in turn.values()]
    return kept if any(_list_texts(kept)) else None
