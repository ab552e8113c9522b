"""The job that tokenizes the rows of a data set into examples for alignment.

    rows, tokenizer ──run──▶ examples, tokenizer with its chat template

If the optional input ``heldout_rows`` is given, all its rows are held out. Near-copies of them among the
training rows are counted but kept. Otherwise ``alignment.heldout`` chooses the held-out rows.

The optional input ``earlier_stage`` is the model to be fine-tuned, or the examples that it was trained on.
The rows inherit that stage's prompt settings and column names.

The optional input ``context_from`` is the model whose context limits the rows under ``max_tokens: auto``.
"""

import contextlib
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import asdict, replace
from typing import Any

from tokenmill.alignment.examples import (
    PROMPT_SETTINGS,
    Answer,
    Example,
    Kind,
    marked_texts,
    open_output,
)
from tokenmill.alignment.preparing.config import PrepareConfig
from tokenmill.alignment.preparing.encoding import ROW_WARNINGS
from tokenmill.alignment.preparing.inheriting import (
    describe_inherited,
    inherit,
    list_trained_columns,
    read_earlier_stage,
)
from tokenmill.alignment.preparing.lengths import RowLengths, read_context
from tokenmill.alignment.preparing.splitting import split_examples
from tokenmill.alignment.preparing.templates import (
    NO_BLOCKS_WARNING,
    apply_template,
    choose_loss_on,
    describe_turn_end,
    report_date,
)
from tokenmill.alignment.preparing.truncation import describe_truncation
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.formats.account import Account
from tokenmill.errors import InputError
from tokenmill.models.tuning import Tuning
from tokenmill.run_folder.jobs.job import Shard, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload
from tokenmill.run_folder.ledger import open_job_folder
from tokenmill.run_folder.reporting.units import counted, percent
from tokenmill.tokens.chat.begun import with_run_date
from tokenmill.tokens.chat.row_formats import RowError, has_column
from tokenmill.tokens.special import TOKENIZER_NAME
from tokenmill.tokens.tokenizer import Tokenizer

_NUM_SHOWN = 3
_MAX_SHOWN_CHARACTERS = 1800
_MAX_BUFFERED_BYTES = 200_000_000
"""Training examples beyond this size wait for their header in a temporary file, and not in memory."""


@role("examples", tokenizer_from="tokenizer")
@ports(
    lambda _: Ports(
        needs=("rows", "tokenizer"),
        takes=("heldout_rows", "earlier_stage", "context_from"),
        gives=("examples", "tokenizer"),
        packages=("jinja2",),
    )
)
@workload(lambda _: Workload(over="rows", max_shard_bytes=16_000_000, outputs={"tokenizer": 0}))
def run(config: PrepareConfig, task: Task) -> None:
    """Tokenize rows into training and held-out examples.

    Raises:
        ConfigError: the model has no chat template.
        InputError: more rows are malformed or too long than the job tolerates, or no row has a named column.
    """
    earlier = read_earlier_stage(task.inputs("earlier_stage"))
    written_config = config
    config = inherit(written_config, task, earlier)
    tokenizer = with_run_date(apply_template(config, task), task, config.parse_date())
    # ``origin`` records how the examples were made, for the header of the held-out file. ``split_examples``
    # adds to it while it reads the rows.
    shown = list[Example]()
    origin: dict[str, Any] = dict.fromkeys(PROMPT_SETTINGS)
    if config.template_date:
        origin["template_date"] = config.template_date
    if config.max_prompt_tokens:
        origin["max_prompt_tokens"] = config.max_prompt_tokens
    columns = list_trained_columns(config, task, earlier)
    if columns:
        origin["columns"] = columns
    lengths = config.start_lengths(read_context(task.inputs("context_from")))
    examples = split_examples(config, task, tokenizer, origin, lengths)
    if config.kind == "labelled":
        labelled = list(examples)
        examples = _with_mismatched(labelled, _choose_limit(config, lengths))
    # The files are written last, because their headers depend on all rows.
    heldout_lines: list[bytes] = []
    with tempfile.SpooledTemporaryFile(_MAX_BUFFERED_BYTES) as train_lines:
        for is_heldout, example in examples:
            write = heldout_lines.append if is_heldout else train_lines.write
            write(example.line())
            task.counters.add("heldout_examples" if is_heldout else "train_examples")
            if not is_heldout and len(shown) < _NUM_SHOWN:
                shown.append(example)
        if task.shard.index == 0 and list_named_columns(config):
            folder = open_job_folder(task)
            check_named_columns(config, folder.plan() if folder.has_plan() else [task.shard])
        if origin.get("has_tools") is False:
            del origin["has_tools"]  # the header has this key only if it is true
        if config.max_tokens == "auto":
            origin["lengths"] = [asdict(lengths)]
            if task.num_shards == 1:  # otherwise the job that reads all shards checks their sum
                lengths.check_dropped("jobs.JOB.config.")
        max_tokens = _choose_limit(config, lengths)
        with open_output(task, "heldout", config.kind, tokenizer.sha256, max_tokens, origin) as file:
            file.writelines(heldout_lines)
        train_lines.seek(0)
        with open_output(task, "train", config.kind, tokenizer.sha256, max_tokens) as file:
            shutil.copyfileobj(train_lines, file)
    if task.shard.index < _NUM_SHOWN:
        _show(task, shown, config.kind, tokenizer)
    if task.shard.index == 0:
        write_tokenizer(task, tokenizer)
        _report_job_notes(written_config, config, task, tokenizer)


def _report_job_notes(
    written_config: PrepareConfig, config: PrepareConfig, task: Task, tokenizer: Tokenizer
) -> None:
    """Report the notes that apply to all shards. ``config`` also has the inherited options."""
    report_date(config, task, tokenizer)
    if note := describe_inherited(written_config, config):
        task.log.info("%s", note)
        task.report.note(f"Options of {task.job.name}", note)
    uses_other_loss = choose_loss_on(config, tokenizer) != config.loss_on
    no_blocks = NO_BLOCKS_WARNING if uses_other_loss else ""
    task.warn(*filter(None, (no_blocks, describe_turn_end(config, tokenizer))))


def _choose_limit(config: PrepareConfig, lengths: RowLengths) -> int:
    """Return the limit for the header of the examples, once all rows are read."""
    return lengths.max_tokens if config.max_tokens == "auto" else config.max_tokens


def try_rows(
    config: PrepareConfig, task: Task, tokenizer: Tokenizer, lengths: RowLengths | None = None
) -> tuple[int, Tuning]:
    """Tokenize the rows as a dry run, which raises the errors of ``run`` about them but writes nothing.

    The rows are added to ``lengths``, which has the model's context. It is for the caller to check them.

    Returns the number of distinct held-out questions, and the prompt settings that all training rows share.
    """
    origin: dict[str, Any] = dict.fromkeys(PROMPT_SETTINGS)
    config = replace(config, source_weights=None)  # weights need all files, and the plan checks them
    lengths = lengths or config.start_lengths(0)
    examples = split_examples(config, task, apply_template(config, task, tokenizer), origin, lengths)
    questions = {example.question_key for is_heldout, example in examples if is_heldout}
    return len(questions), Tuning.from_record(origin)


def list_warnings(config: PrepareConfig, task: Task, tokenizer: Tokenizer) -> list[str]:
    """Return the warnings about the template, and about the rows that ``try_rows`` has read."""
    warnings = [text for name, text in ROW_WARNINGS.items() if task.counters.values.get(name)]
    if num_cut := task.counters.values.get("rows_truncated"):
        num_rows = int(num_cut + task.counters.values.get("rows_not_truncated", 0))
        share = f"{num_cut:,.0f} of {counted(num_rows, 'checked row')}, {percent(num_cut, num_rows)}"
        warnings.append(f"{describe_truncation(config)} ({share})")
    turn_end = describe_turn_end(config, apply_template(config, task, tokenizer))
    return [turn_end, *warnings] if turn_end else warnings


def find_absent_columns(config: PrepareConfig, shards: Iterable[Shard], names: Iterable[str]) -> list[str]:
    """Return those of the column ``names`` that no row has. Reading stops once all are found."""
    absent = list(names)
    if not absent:
        return []
    pieces = [
        piece for shard in shards for name in ("rows", "heldout_rows") for piece in shard.inputs.get(name, ())
    ]
    for _, row in read_chat_rows(pieces, config.reader, config.columns, Account(), config.only_columns):
        with contextlib.suppress(RowError):  # the job reports malformed rows
            absent = [name for name in absent if not has_column(row, name)]
        if not absent:
            break
    return absent


def list_named_columns(config: PrepareConfig) -> list[str]:
    """Return the rows' names of the columns that the user has named."""
    return [name for standard, name in config.columns.items() if standard not in config.list_fallbacks()]


def check_named_columns(config: PrepareConfig, shards: Iterable[Shard]) -> None:
    """Raise InputError if no row has a column that the user has named, so that another would be read."""
    if absent := find_absent_columns(config, shards, list_named_columns(config)):
        raise InputError(
            f"no row has the column {absent[0]}",
            where="columns",
            fix="correct the name, or omit it to read the columns with the standard names",
        )


def write_tokenizer(task: Task, tokenizer: Tokenizer) -> None:
    """Write the job's ``tokenizer`` output, where ``tokenmill chat RUN`` finds it."""
    for name, data in {TOKENIZER_NAME: tokenizer.data, **tokenizer.companions()}.items():
        with task.output(f"tokenizer/{name}") as file:
            file.write(data)


def _show(task: Task, examples: list[Example], kind: Kind, tokenizer: Tokenizer) -> None:
    """Add examples to the report, as the model sees them."""
    items = [
        {
            "title": f"Example {number} of shard {task.shard.index} {marked['name']}".strip(),
            "note": f"{marked['tokens']:,} tokens, {marked['labels']:,} learned",
            "text": marked["text"],
        }
        for number, example in enumerate(examples)
        for marked in marked_texts(example, kind, tokenizer, _MAX_SHOWN_CHARACTERS)
    ]
    if items:
        task.report.texts("Examples as the model sees them, learned tokens within ⟦ ⟧", items=items)


def _with_mismatched(examples: list[tuple[bool, Example]], max_tokens: int) -> Iterator[tuple[bool, Example]]:
    """Add to each example the answer of a distant example, from which KTO estimates the KL divergence."""
    for index, (is_heldout, example) in enumerate(examples):
        _, other = examples[index - len(examples) // 2]
        answer = other.answers[0]
        max_answer_tokens = max_tokens - len(example.prompt)
        mismatched = Answer(answer.ids[:max_answer_tokens], answer.mask[:max_answer_tokens])
        yield is_heldout, replace(example, answers=[example.answers[0], mismatched])
