"""Inherit prompt settings and column names from an earlier fine-tuning stage.

A model that was trained with a system prompt, template options or custom columns records them. When it is
fine-tuned again, ``alignment.prepare`` applies them to the new rows, and records the columns for the next
stage. A mapping of columns leads from a standard name, such as ``prompt``, to the column's name in the rows.
"""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace

from tokenmill.alignment.examples import Kind, read_shared_origin
from tokenmill.alignment.preparing.config import PrepareConfig
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.formats.account import Account
from tokenmill.errors import FormatError, InputError
from tokenmill.inference.trained_prompt import PromptChoice, read_defaults
from tokenmill.models.stored import find_model, load_own_tokenizer, read_model
from tokenmill.models.tuning import Tuning
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.chat.fitting_columns import find_fitting_columns
from tokenmill.tokens.chat.row_formats import NAMES, PublishedRow, Row, RowError, has_column

_ANSWER_COLUMNS: Mapping[Kind, tuple[str, ...]] = {
    "conversations": ("completion",),
    "preferences": ("chosen", "rejected"),
    "labelled": ("completion", "label"),
    "prompts": (),
}


def read_earlier_stage(pieces: Sequence[Piece]) -> PromptDefaults:
    """Return the prompt settings and columns of a model, or of the examples that it is trained on."""
    model = find_model({piece.name: piece.url for piece in pieces})
    if model is None:
        return read_defaults(Tuning.from_record(read_shared_origin(pieces)))
    if model.kind == "checkpoint":
        return read_defaults(read_model(model).tuning)
    return read_defaults(Tuning(), load_own_tokenizer(model))


def inherit(config: PrepareConfig, task: Task, earlier: PromptDefaults) -> PrepareConfig:
    """Return the config with the earlier stage's values filled in wherever it has none."""
    if not config.inherit_prompt:
        return config
    if columns := _inherit_columns(config, task, earlier):
        fallbacks = (*config.list_fallbacks(), *columns)
        config = replace(config, columns={**config.columns, **columns}, fallback_columns=fallbacks)
    if not config.as_chat:
        return config
    options = {**earlier.options, **(config.chat_template_kwargs or {})}
    return replace(
        config,
        system_prompt=config.system_prompt or earlier.system_prompt,
        chat_template_kwargs=options or config.chat_template_kwargs,
    )


def describe_inherited(given: PrepareConfig, used: PrepareConfig) -> str:
    """Describe in a sentence the values that ``inherit`` added, or return "" if it added none."""
    configured_options = given.chat_template_kwargs or {}
    options = (used.chat_template_kwargs or {}).items()
    prompt = PromptDefaults(
        system_prompt="" if given.system_prompt else used.system_prompt,
        options={name: value for name, value in options if name not in configured_options},
    )
    parts = [prompt.describe()] if prompt else []
    for standard, column in used.columns.items():
        if given.columns.get(standard) != column:
            parts.append(f"the column {column} as {standard}")
    if not parts:
        return ""
    return (
        f"As in the model's earlier training run, rows get {', and '.join(parts)}, unless they have their "
        f"own ({PromptChoice.opt_out} for none)"
    )


def list_trained_columns(config: PrepareConfig, task: Task, earlier: PromptDefaults) -> dict[str, str]:
    """Return the column mapping to record: that of the earlier stages, updated with this stage's.

    If this stage's rows would be read the same way without its ``columns``, the earlier mapping is kept
    unchanged.
    """
    columns = dict(earlier.columns) if config.inherit_prompt else {}
    row = _read_first_row(config, task, config.columns) if config.columns else {}
    with contextlib.suppress(RowError):  # the job reports malformed rows
        unused = [standard for standard in config.list_fallbacks() if row.get(standard) is not None]
        named = {
            standard: column
            for standard, column in config.columns.items()
            if has_column(row, column) and standard not in unused
        }
        published = PublishedRow(row)
        if any(
            standard not in NAMES or published.name(standard) != column for standard, column in named.items()
        ):
            columns |= named
    return columns


def _inherit_columns(config: PrepareConfig, task: Task, earlier: PromptDefaults) -> dict[str, str]:
    """Return the earlier stage's columns that fit the shard's first row."""
    if not earlier.columns:
        return {}
    row = _read_first_row(config, task, {**earlier.columns, **config.columns})
    # A fallback, such as ``question``, is only a preference of the recipe.
    user_columns = {
        standard: column
        for standard, column in config.columns.items()
        if standard not in config.list_fallbacks() or has_column(row, column)
    }
    return find_fitting_columns(row, earlier.columns, user_columns, [_ANSWER_COLUMNS[config.kind]])


def _read_first_row(config: PrepareConfig, task: Task, columns: Mapping[str, str]) -> Row:
    """Return the shard's first row, or an empty row if there is none or the file cannot be read.

    The job reports an unreadable file later.
    """
    pieces = (*task.inputs("rows"), *task.inputs("heldout_rows"))
    with contextlib.suppress(FormatError, InputError):
        for _, row in read_chat_rows(pieces, config.reader, columns, Account(), config.only_columns):
            return row
    return {}
