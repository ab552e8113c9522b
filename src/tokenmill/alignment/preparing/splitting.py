"""Split a shard's examples into training and held-out examples.

``alignment.prepare`` calls ``split_examples``. The *side* of a row says which of the two it belongs to. With
a small input, the rows are encoded first and split in memory. Otherwise the questions of all shards are
*surveyed* first (``heldout.survey``), and each row's side is looked up while it is encoded. *Given* rows are
those that the user supplied for validation.
"""

import contextlib
import functools
import itertools
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, TypeVar

from tokenmill.alignment.examples import Example, GroupedExample
from tokenmill.alignment.heldout.files import RowFiles
from tokenmill.alignment.heldout.groups import HeldoutAmount, RowSide, find_side
from tokenmill.alignment.heldout.survey import Questions, split_job, split_questions
from tokenmill.alignment.preparing.config import PrepareConfig
from tokenmill.alignment.preparing.encoding import (
    OTHER_PROMPT_WARNINGS,
    OVERLAP_WARNING,
    EncodedRow,
    ReadRows,
    encode_rows,
    find_question,
    read_unweighted,
    report_notes,
)
from tokenmill.alignment.preparing.lengths import RowLengths
from tokenmill.data.document import Document, batched
from tokenmill.data.formats.account import Account
from tokenmill.data.task_reading import account_of
from tokenmill.errors import FormatError, InputError
from tokenmill.run_folder.jobs.job import Shard, Task
from tokenmill.storage import paths
from tokenmill.tokens.chat.row_formats import Row, RowError
from tokenmill.tokens.tokenizer import Tokenizer

_MAX_BUFFERED_BYTES = 2_000_000
"""Inputs up to this size are encoded before they are split, so that dropped rows cannot empty a side."""
_BATCH_ROWS = 32
"""Rows that are read, then encoded, then written together. The processor's caches then keep a step's code."""
_SURVEYED_CHARACTERS = 32
"""Characters that the survey reads per token of ``max_total_tokens``: several times what is needed."""
_Item = TypeVar("_Item")


def split_examples(
    config: PrepareConfig, task: Task, tokenizer: Tokenizer, origin: dict[str, Any], lengths: RowLengths
) -> Iterator[tuple[bool, Example]]:
    """Yield the shard's examples, each with whether it is held out.

    This also fills in ``origin`` (see ``Examples.origin``) and ``lengths``, which are complete once all
    examples are consumed.
    """
    if config.max_tokens == "auto":
        config = replace(config, max_tokens=lengths.allowed_tokens)
    # Choose the files and the reader, and record them in ``origin``.
    files = RowFiles(task, all_splits=config.all_splits, use_validation_split=config.use_validation_split)
    if task.shard.index == 0:
        files.report()
    pieces = files.list_training(task.shard)
    origin["files"] = sorted({piece.name for piece in pieces if not paths.is_description(piece.name)})
    if files.has_given:
        origin["has_eval_data"] = True
    config = _prefer_given_rows(config, task, files)
    read: ReadRows = functools.partial(read_unweighted, config)
    if config.source_weights:
        from tokenmill.alignment.preparing.sources import WeightedSources  # deferred: most jobs have none

        sources = WeightedSources(config, task, files)
        origin["source_weights"] = sources.weights
        origin["public_weights"] = sources.public_weights
        origin["source_rows"] = sources.num_rows
        read = sources.read
    # Yield the examples. Meanwhile, track the prompt settings and the near-copies across the split.
    notes = Counter[str]()
    heldout_settings = []
    for row, side in _split_rows(config, task, tokenizer, files, read):
        lengths.add(row.examples)
        if not side.is_heldout:
            _keep_shared(origin, row.prompt_settings)
            if side.is_copied:
                notes[OVERLAP_WARNING] += 1
            # A weighted row is repeated only after its side is known, so no copy can land on the other side.
            yield from ((False, example) for example in row.examples * row.num_copies)
            continue
        if files.has_given:
            heldout_settings.append(row.prompt_settings)
        _count_copies(origin, side, len(row.examples))
        for example in row.examples:
            yield True, example if side.group is None else GroupedExample(**vars(example), group=side.group)
    lengths.num_too_long = int(task.counters.values.get("rows_dropped/too_long", 0))
    for name, text in OTHER_PROMPT_WARNINGS.items():
        if origin.get(name) is not None:  # only what all training rows share becomes a default
            notes[text] = sum(settings[name] != origin[name] for settings in heldout_settings)
    report_notes(task, "Notes on the rows", +notes)  # unary plus drops the notes with a count of 0


def _count_copies(origin: dict[str, Any], side: RowSide, num_examples: int) -> None:
    """Count a validation row's examples in ``origin`` if the training rows have a copy of it."""
    if side.is_copied:
        origin["num_copied"] = origin.get("num_copied", 0) + num_examples
    if side.is_repeated:
        origin["num_repeated"] = origin.get("num_repeated", 0) + num_examples


def _prefer_given_rows(config: PrepareConfig, task: Task, files: RowFiles) -> PrepareConfig:
    """Return the config without the held-out options that the user's own validation rows replace."""
    # With num_heldout_rows, a row is identified by its location in its file and not by its text. Copies of
    # the user's validation rows would then go unnoticed.
    if files.has_given and config.num_heldout_rows:
        config = replace(config, num_heldout_rows=0)
        if task.shard.index == 0:
            task.warn("num_heldout_rows has no effect, since validation rows are given")
    return replace(config, heldout_share=0.0) if files.validation else config


def _split_rows(
    config: PrepareConfig, task: Task, tokenizer: Tokenizer, files: RowFiles, read: ReadRows
) -> Iterator[tuple[EncodedRow, RowSide]]:
    """Yield the shard's rows that give examples, each with its side of the split."""
    # The tokens that this shard may still use. The loop below lowers it, and ``is_full`` reads it.
    tokens_left = config.max_total_tokens / task.num_shards or math.inf

    # Set up the encoding of the rows to split, and of the rows that the user gave for validation. It is lazy.
    encode = functools.partial(encode_rows, config, task, tokenizer)
    batch_size = 1 if config.max_total_tokens else _BATCH_ROWS  # rows beyond the limit must not be counted
    rows: Iterable[EncodedRow] = encode(
        files.list_training(task.shard),
        lambda pieces, account: _read_ahead(read(pieces, account), batch_size),
        is_full=lambda: tokens_left <= 0,
    )
    rows = _read_ahead(rows, batch_size)
    given_pieces = files.list_given(task.shard)
    read_given = functools.partial(read_unweighted, config)
    survey = functools.partial(_survey_shard, config, task, files, read)
    given_rows: Iterable[EncodedRow] = encode(given_pieces, read_given, is_given=True) if given_pieces else ()

    # Choose the sides: not at all, in memory for a small input, or by surveying all shards.
    is_grouped = config.heldout_by == "near_copies"
    amount = HeldoutAmount(
        config.heldout_share if is_grouped else 0.0, config.min_heldout_questions, config.num_heldout_rows
    )
    num_bytes = sum(piece.num_bytes for piece in (*files.list_training(task.shard), *given_pieces))
    if not (amount.share or amount.num_rows or files.has_given):
        sides = None
    elif task.num_shards == 1 and num_bytes <= _MAX_BUFFERED_BYTES and not config.max_total_tokens:
        rows = list(rows)
        given_rows = list(given_rows)
        questions = [(row.question, False) for row in rows] + [(row.question, True) for row in given_rows]
        if is_removed := account_of(task, progress="none").is_removed:
            # Removed rows still take part in the choice, or a repair would move other rows across the split.
            questions += survey(task.shard, lambda document: not is_removed(document))
        sides = split_questions(questions, amount)
    else:
        sides = split_job(task, survey, amount)

    for row in rows:
        side = RowSide() if sides is None else find_side(sides, row.question.spelling)
        # With ``heldout_by: first_question``, the 64-bit hash of the question decides.
        if not is_grouped and row.question.rank < config.heldout_share * 2**64:
            side = RowSide(is_heldout=True)
        if not side.is_heldout:
            tokens_left -= row.num_copies * sum(example.num_tokens for example in row.examples)
        yield row, side
    for row in given_rows:
        side = find_side(sides, row.question.spelling) if is_grouped and sides is not None else RowSide()
        yield row, side._replace(is_heldout=True)


def _read_ahead(items: Iterable[_Item], batch_size: int) -> Iterator[_Item]:
    """Yield the items one by one, but take ``batch_size`` of them from their source at a time."""
    return itertools.chain.from_iterable(batched(items, batch_size))


def _survey_shard(
    config: PrepareConfig,
    task: Task,
    files: RowFiles,
    read: ReadRows,
    shard: Shard,
    is_skipped: Callable[[Document], bool] | None = None,
) -> Questions:
    """Yield the questions of any shard of the job, for choosing the split.

    Bad rows and files are skipped here. The shard's own task reports them, and fails because of them.
    """
    for is_given, pieces in ((False, files.list_training(shard)), (True, files.list_given(shard))):
        with contextlib.suppress(FormatError, InputError):
            account = Account(is_removed=is_skipped)
            rows = read_unweighted(config, pieces, account) if is_given else read(pieces, account)
            taken = ((location, row) for location, row, _, num_copies in rows if num_copies)
            yield from _read_questions(config, task, taken, is_given=is_given)


def _read_questions(
    config: PrepareConfig, task: Task, rows: Iterable[tuple[str, Row]], *, is_given: bool
) -> Questions:
    """Yield the question of each row, stopping once ``max_total_tokens`` is amply covered."""
    characters_left = _SURVEYED_CHARACTERS * config.max_total_tokens / task.num_shards
    named_columns = config.build_named_columns()
    for location, row in rows:
        task.signs += 1
        with contextlib.suppress(RowError):
            yield find_question(config, named_columns.apply(row), location, is_given=is_given), is_given
        if config.max_total_tokens and not is_given:
            characters_left -= min(len(str(row)), config.limit_tokens) * (1 - config.heldout_share)
        if characters_left < 0:
            break


def _keep_shared(origin: dict[str, Any], settings: Mapping[str, Any]) -> None:
    """Keep in ``origin`` only the prompt settings that all rows so far share.

    A value of None in ``origin`` means that no row has been seen yet.
    """
    for name, value in settings.items():
        if name in origin and origin[name] in (None, value):
            origin[name] = value
        else:
            origin.pop(name, None)
