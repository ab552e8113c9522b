"""Encode a shard's rows as examples, and report the rows that are dropped or truncated.

``preparing.splitting`` calls this module for the training rows and for the validation rows.
"""

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from tokenmill.alignment.examples import Example, Kind
from tokenmill.alignment.heldout.fingerprints import RowQuestion
from tokenmill.alignment.preparing.config import PrepareConfig
from tokenmill.alignment.preparing.templates import choose_loss_on
from tokenmill.alignment.preparing.truncation import describe_truncation, truncate_row
from tokenmill.alignment.rows import RowEncoder, read_question
from tokenmill.alignment.tokenized_rows import UNUSED_IDS_WARNING
from tokenmill.alignment.unread_columns import (
    ONLY_COLUMNS_OPTION,
    UnreadLabels,
    check_question_is_whole,
    list_media_columns,
)
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.formats.account import Account
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.tokens.chat.named_columns import SHADOWED_COUNTER, NamedColumns
from tokenmill.tokens.chat.row_formats import Row, RowError
from tokenmill.tokens.tokenizer import Tokenizer

_FLAWS = ("equal_answers", "empty_answer", "empty_question", "unfinished_reasoning")
"""Reasons for dropping a row that are normal in published data, up to ``_MAX_FLAWED_SHARE`` of the rows."""
_MAX_FLAWED_SHARE = 0.2
_MIN_COUNTED_ROWS = 10
"""That share refers to at least this many rows, so that one flawed row in a tiny shard ends no job."""
_FILTERS = ("too_long", "undesirable", *_FLAWS)
"""Reasons for dropping a row that are normal in published data.

Any other reason makes the row count as malformed, against the job's tolerance.
"""
_COLUMN_OPTIONS = {
    "conversations": "--prompt-column NAME --completion-column NAME",
    "prompts": "--prompt-column NAME",
    "labelled": "--set 'jobs.JOB.config.columns={prompt: NAME, completion: NAME, label: NAME}'",
    "preferences": "--set 'jobs.JOB.config.columns={prompt: NAME, chosen: NAME, rejected: NAME}'",
}
_FIXES = {
    "unused_label": "to learn the labels: --prompt-column text --completion-column label; to learn the "
    "texts: --set 'jobs.JOB.config.only_columns=[text]', or only those whose label is true: "
    "--set jobs.JOB.config.columns.label=label",
    "partial_question": "add that column's text to the prompt (images and audio are not supported); or train "
    f"without it by listing the other columns: {ONLY_COLUMNS_OPTION}",
    "other_template": "pass the rows as messages; or learn the markers as plain text: "
    "--set jobs.JOB.config.keep_flawed_rows=true",
    "rewritten_turns": "score the whole answer as the template writes it, as TRL does: "
    "--set jobs.JOB.config.loss_on=completion",
    "text_and_ids": "list the text columns or the token columns to learn from, as in "
    "--set 'jobs.JOB.config.only_columns=[input_ids,labels]'",
    "unknown_token": "tokenize the rows with this model's tokenizer, or pass them as text",
    "template_without_tools": "use a template with tools: --chat-template chatml if the model has "
    "<|im_start|>, else --chat-template plain. Both drop any default system prompt of the model's "
    "template; to keep it, pass its text as --system TEXT",
}
OVERLAP_COUNTER = "rows_also_in_eval_data"
OVERLAP_WARNING = (
    "Some training rows are near-copies of a row of --eval-data or the validation split, so the validation "
    "may look better than the model is. Remove them from one of the two, or use --validation-share instead"
)
OTHER_PROMPT_WARNINGS = {
    "system_prompt": "Some validation rows differ from the training rows in their system prompt, so the "
    "verdict measures a prompt that chat and exports do not use. Use the same `system` column in both",
    "chat_template_kwargs": "Some validation rows differ from the training rows in their template options, "
    "so the verdict measures a prompt that chat and exports do not use. Use the same "
    "chat_template_kwargs in both",
}
ROW_WARNINGS = {
    **{f"heldout_rows_with_other_{name}": text for name, text in OTHER_PROMPT_WARNINGS.items()},
    OVERLAP_COUNTER: OVERLAP_WARNING,
    "rows_with_unused_ids": UNUSED_IDS_WARNING,
}
"""The warning for each row counter. These warnings are also printed before a run starts."""
_MAX_NAMES = 50
"""Maximum number of different remarks on rows that are reported."""
_NO_PROMPT_SETTINGS = {"system_prompt": "", "chat_template_kwargs": {}, "has_tools": False}


ReadRows = Callable[[Sequence[Piece], Account], Iterator[tuple[str, Row, str, int]]]
"""A reader that yields each row's location, its columns, its source and its number of copies.

The source is empty if the rows are not weighted.
"""


class EncodedRow(NamedTuple):
    """A row that was successfully turned into examples."""

    question: RowQuestion
    examples: list[Example]
    prompt_settings: Mapping[str, Any]
    num_copies: int


def read_unweighted(
    config: PrepareConfig, pieces: Sequence[Piece], account: Account
) -> Iterator[tuple[str, Row, str, int]]:
    """Yield every row once and without a source, in the form of ``ReadRows``."""
    for location, row in read_chat_rows(pieces, config.reader, config.columns, account, config.only_columns):
        yield location, row, "", 1


def encode_rows(
    config: PrepareConfig,
    task: Task,
    tokenizer: Tokenizer,
    pieces: tuple[Piece, ...],
    read: ReadRows,
    *,
    is_given: bool = False,
    is_full: Callable[[], bool] = lambda: False,
) -> Iterator[EncodedRow]:
    """Encode the rows of ``pieces``, and yield those that give examples.

    ``is_given`` says that the user gave the rows for validation. Reading stops once ``is_full`` returns True.

    Raises:
        InputError: too many rows were malformed or flawed, or the rows' labels may mark bad answers. This is
            raised after the last row.
    """
    encoder = RowEncoder(
        tokenizer,
        as_chat=config.as_chat,
        max_tokens=sys.maxsize if config.cuts_rows else config.limit_tokens,
        options=config.chat_template_kwargs,
        loss_on=choose_loss_on(config, tokenizer),
        system_prompt=config.system_prompt,
        keep_flawed_rows=config.keep_flawed_rows,
    )
    encode = getattr(encoder, config.kind)
    named_columns = config.build_named_columns()
    # A column of which the user has named a nested field does not count as unused.
    nested_columns = {column.partition(".")[0] for column in config.columns.values() if "." in column}
    labels = UnreadLabels()
    counts = Counter[str]()
    first_errors = dict[str, str]()
    for location, raw_row, num_copies in _take_rows(task, pieces, read):
        if is_full():
            _note_limit(config, task)
            break
        try:
            with named_columns.reading(raw_row, location) as row:
                _count_shadowed(task, named_columns, raw_row)
                encoder.prompt_settings = dict(_NO_PROMPT_SETTINGS)
                examples = encode(_without_learned_label(config, row))
                unread = [name for name in encoder.unread_columns if name not in nested_columns]
                # The other columns of a prompt's row may be meant for the reward functions.
                check_question_is_whole(row, list_media_columns(row) if config.kind == "prompts" else unread)
                question = find_question(config, row, location, is_given=is_given)
            if config.cuts_rows:
                examples = _truncate(config, task, examples, encoder.notes)
        except RowError as error:
            reason, detail = error.args
            counts[reason] += 1
            first_errors.setdefault(reason, f"row {counts.total()} of the shard ({location}): {detail}")
            continue
        counts["kept"] += 1
        if config.kind == "conversations" and unread:
            labels.add(_without_learned_label(config, row), location)
        yield EncodedRow(question, examples, encoder.prompt_settings, num_copies)
    for column in nested_columns:
        del encoder.unused[f"column {column}"]
    report_notes(task, "Not used in the rows", encoder.unused)
    report_notes(task, "Notes on the rows", encoder.notes)
    _report(task, config.kind, counts, first_errors)
    _check_flawed_share(task, counts, first_errors)
    labels.check()


def _count_shadowed(task: Task, named_columns: NamedColumns, row: Row) -> None:
    if named_columns.has_shadowed_fallback(row):
        task.counters.add(SHADOWED_COUNTER)


def _truncate(
    config: PrepareConfig, task: Task, examples: list[Example], notes: Counter[str]
) -> list[Example]:
    """Truncate the examples of one row, and count the tokens that are lost."""
    kept = truncate_row(examples, config)
    num_lost = sum(example.num_tokens for example in examples) - sum(example.num_tokens for example in kept)
    if num_lost:
        notes[describe_truncation(config)] += 1
        task.counters.merge({"rows_truncated": 1, "tokens_truncated": num_lost})
    else:
        task.counters.add("rows_not_truncated")
    return kept


def _without_learned_label(config: PrepareConfig, row: Row) -> Row:
    """Hide the ``label`` column if it is used as the answer, or if the user has said what to learn.

    Otherwise an answer "false" would be read as a rating that drops the row, and a label next to a ``text``
    as a class that the model never sees.
    """
    if config.kind != "conversations":
        return row
    is_answer = config.columns.get("completion", "").lower() == "label" and "label" not in config.columns
    is_chosen = "text" in config.columns or "label" in config.columns
    is_undesirable = str(row.get("label")).strip().lower() == "false"
    return {**row, "label": None} if is_answer or (is_chosen and not is_undesirable) else row


def report_notes(task: Task, title: str, notes: Counter[str]) -> None:
    """Count, log and report remarks on rows."""
    task.counters.merge({name: notes[text] for name, text in ROW_WARNINGS.items() if text in notes})
    if notes:
        task.report.bars(title, unit="rows", rows=notes.most_common(_MAX_NAMES), by_value=True)
        task.log.warning("%s: %s", title, "; ".join(name for name, _ in notes.most_common(_MAX_NAMES)))


def find_question(config: PrepareConfig, row: Row, place: str, *, is_given: bool) -> RowQuestion:
    """Return the texts that decide whether a row is held out, or raise RowError if they are missing."""
    if config.num_heldout_rows and not is_given:
        return RowQuestion(place, is_exact=True)
    if config.heldout_column and config.heldout_column in row:
        return RowQuestion(str(row[config.heldout_column]), is_exact=True)
    if config.heldout_column and not is_given:
        raise RowError("no_column", f"no column {config.heldout_column}, which heldout_column names")
    return read_question(row)


def _note_limit(config: PrepareConfig, task: Task) -> None:
    note = (
        f"Further rows were not read: the rows before them already reach the {config.max_total_tokens:,} "
        f"tokens of jobs.{task.job.name}.config.max_total_tokens"
    )
    task.log.info("%s", note)
    task.counters.add("shards_at_token_limit")
    task.report.note(f"Options of {task.job.name}", note)


def _take_rows(task: Task, pieces: tuple[Piece, ...], read: ReadRows) -> Iterator[tuple[str, Row, int]]:
    """Yield the rows that are used at least once, each with its location and its number of copies."""
    account = account_of(task)
    for location, row, source, num_copies in read(pieces, account):
        if source:
            task.counters.merge({f"source_rows/{source}": 1, f"source_rows_taken/{source}": num_copies})
        if num_copies:
            yield location, row, num_copies
    report_reading(task, account)


def _report(task: Task, kind: Kind, counts: Counter[str], first_errors: Mapping[str, str]) -> None:
    """Report the dropped rows, and raise InputError if too many of them are malformed."""
    for reason, first_error in first_errors.items():
        task.counters.add(f"rows_dropped/{reason}", counts[reason])
        task.log.warning("%d rows dropped, %s; the first is %s", counts[reason], reason, first_error)
    task.report.bars("Rows", unit="rows", rows=counts.most_common(), by_value=True)
    malformed = Counter({reason: counts[reason] for reason in first_errors if reason not in _FILTERS})
    share = task.job.tolerance.broken_share
    if malformed.total() > share * counts.total():
        [(reason, _)] = malformed.most_common(1)
        fix = _FIXES.get(reason, "fix them")
        if reason == "no_column":
            fix = f"name the columns: {_COLUMN_OPTIONS[kind]}"
        if counts["kept"] or task.num_shards > 1:  # otherwise no row would be left
            fix += "; or continue without these rows: --set jobs.JOB.tolerance.broken_share=1"
        what = "too many rows are malformed"
        if reason == "template_without_tools":
            what = "too many rows use tools in a way that the model's chat template cannot express"
        raise InputError(
            what,
            where=first_errors[reason],
            expected=f"at most {100 * share:.3g}% of the rows",
            got=_describe_dropped(malformed, counts.total()),
            fix=fix,
        )


def _check_flawed_share(task: Task, counts: Counter[str], first_errors: Mapping[str, str]) -> None:
    """Raise InputError if so many rows were dropped for a flaw that the rest may not represent the data."""
    flawed = Counter({reason: counts[reason] for reason in _FLAWS})
    share = max(_MAX_FLAWED_SHARE, task.job.tolerance.broken_share)
    if flawed.total() <= share * max(counts.total(), _MIN_COUNTED_ROWS):
        return
    [(reason, _)] = flawed.most_common(1)
    fix = "fix them; or continue without these rows: --set jobs.JOB.tolerance.broken_share=1"
    if reason != "empty_answer":
        fix += "; or train on them: --set jobs.JOB.config.keep_flawed_rows=true"
    raise InputError(
        "too many rows are flawed, and would be left out of the training",
        where=first_errors[reason],
        expected=f"at most {100 * share:.3g}% of the rows",
        got=_describe_dropped(flawed, counts.total()),
        fix=fix,
    )


def _describe_dropped(dropped: Counter[str], num_checked: int) -> str:
    """Say how many rows were dropped, and the main reason. The checked rows may be a sample or one shard."""
    [(reason, count)] = dropped.most_common(1)
    return f"{dropped.total():,} of the {num_checked:,} rows checked so far ({count:,} {reason})"
