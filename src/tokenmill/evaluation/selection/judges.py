"""Score the samples of a row with a checker or a reward function, as an evaluation of that row would."""

from collections.abc import Sequence
from typing import Any

from tokenmill.config.user_functions import names_function
from tokenmill.data.document import Document
from tokenmill.data.formats.kept_rows import restore_values, spell_cells
from tokenmill.evaluation.grading.answers import judge
from tokenmill.evaluation.grading.rewards import reward_samples
from tokenmill.evaluation.selection.config import SampleSelectionConfig
from tokenmill.evaluation.tasks.conversations import ConversationsConfig, build_problem
from tokenmill.evaluation.tasks.items import Problem
from tokenmill.inference.batch.samples import SampledAnswer, SampledRow
from tokenmill.tokens.chat.formats import REASONING_MARKS
from tokenmill.tokens.chat.named_columns import NamedColumns
from tokenmill.tokens.chat.row_formats import COLUMNS, PublishedRow, has_column, refuse_columns, row_errors


def score_samples(row: SampledRow, config: SampleSelectionConfig) -> list[float | None]:
    """Return the score of each sample of a row, with None for a sample that has failed.

    Raises:
        InputError: the reward function raises, or does not return a number for every answer.
        RowError: the row lacks the right answer that the judge needs.
    """
    answers = [answer for answer in row.answers if not answer.failure]
    scores = iter(_score_answers(answers, row, config) if answers else ())
    return [None if answer.failure else next(scores) for answer in row.answers]


def _score_answers(
    answers: Sequence[SampledAnswer], row: SampledRow, config: SampleSelectionConfig
) -> list[float]:
    reference = read_reference(row.document, row.prompt, config)
    texts = list(map(_join_reasoning, answers))
    if isinstance(reference, Problem):
        with row_errors():
            return [float(grade.right) for grade in judge([reference] * len(texts), texts, is_chat=True)]
    ids = [answer.ids for answer in answers if answer.ids]
    return reward_samples(config.judge, reference, texts, ids, "judging")


def read_reference(
    document: Document, prompt: str, config: SampleSelectionConfig
) -> Problem | dict[str, Any]:
    """Return what the judge needs of an input row: a checker's problem, or a function's arguments.

    Raises:
        RowError: the row lacks the right answer that the judge needs.
    """
    columns = _read_columns(document)
    named = {"completion": config.completion_column} if config.completion_column else {}
    if named and not has_column(columns, config.completion_column):
        raise refuse_columns(columns, f"column {config.completion_column}")
    with row_errors():
        renamed = NamedColumns(named).apply(columns)
        if not names_function(config.judge):
            options = ConversationsConfig(judge=config.judge, columns=named)
            return build_problem({**renamed, "prompt": [{"role": "user", "content": prompt}]}, options)
    return {**PublishedRow(renamed).reward_columns(), "prompt": prompt}


def _read_columns(document: Document) -> dict[str, Any]:
    """Return the input row's columns as an evaluation reads them, so a CSV file's cells are strings."""
    columns = {"id": document.id, "text": document.text, **document.metadata}
    if document.row_layout is not None:
        values, annotations = restore_values(document, document.row_layout)
        columns = {**annotations, **spell_cells(values, document.row_layout)}
    elif document.url:
        columns["url"] = document.url
    # The standard column names match regardless of case.
    return {name.lower() if name.lower() in COLUMNS else name: value for name, value in columns.items()}


def _join_reasoning(answer: SampledAnswer) -> str:
    """Return an answer's text after its reasoning, as the model has written both."""
    marks = REASONING_MARKS[""]
    return marks.opening + answer.reasoning + marks.closing + answer.text if answer.reasoning else answer.text
