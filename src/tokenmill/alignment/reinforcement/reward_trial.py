"""Try a job's rewards on its first rows, so that a misconfigured reward fails early.

This runs when a job is planned, and again when it starts, before anything is sampled.
"""

import contextlib
import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol, runtime_checkable

from tokenmill import storage
from tokenmill.alignment.examples import Example, tokenizer_sha256_of, without_messages
from tokenmill.alignment.preparing.config import PrepareConfig
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.formats.account import Account
from tokenmill.errors import TokenmillError
from tokenmill.evaluation.tasks.items import whole_file
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.run_folder.jobs.ports import is_built_in
from tokenmill.run_folder.ledger import input_files
from tokenmill.tokens.chat.row_formats import PublishedRow, RowError, row_errors

Row = Mapping[str, Any]
_NUM_ROWS = 16
_MAX_SEARCHED_ROWS = 20_000
"""Maximum rows that are searched for a column that the first rows lack, since kinds of rows may be mixed."""


@runtime_checkable
class ReadsRows(Protocol):
    """A reward that reads columns of the rows, and can be tried on them."""

    def needed_columns(self) -> set[str]:
        """Return the names of the columns that the reward requires."""

    def try_rows(self, rows: Sequence[Row], *, has_episodes: bool, is_plan: bool) -> None:
        """Raise a TokenmillError if answers to these rows could not be scored."""


def try_rewards(config: object, rows: Iterator[Row], *, is_plan: bool = False) -> None:
    """Try the ``rewards`` of a job's config on the first rows, and let their errors propagate."""
    configured = getattr(config, "rewards", ())
    candidates = configured if isinstance(configured, tuple) else ()
    rewards = [reward for reward in candidates if isinstance(reward, ReadsRows)]
    if not rewards:
        return
    tried = list(itertools.islice(rows, _NUM_ROWS))
    if not tried:
        return
    # If the first rows lack a required column, also try the first later row that has it.
    missing = {name for reward in rewards for name in reward.needed_columns()}.difference(*tried)
    for row in itertools.islice(rows, _MAX_SEARCHED_ROWS):
        if not missing:
            break
        if missing & row.keys():
            tried.append(row)
            missing -= row.keys()
    for reward in rewards:
        reward.try_rows(tried, has_episodes=bool(getattr(config, "environment", None)), is_plan=is_plan)


def read_example_rows(files: Mapping[str, str]) -> Iterator[Row]:
    """Yield the columns of each example in the files (name -> URL), training examples first."""
    names = {url: name.rpartition("/")[2] for name, url in files.items()}
    for split in ("train", "heldout"):
        for url in (url for url, name in names.items() if name.startswith(split)):
            tokenizer_sha256_of(url)  # raises an error if this is not an examples file
            with storage.open_input(url) as file:
                rows = (
                    without_messages(Example.parse(line).columns) for line in itertools.islice(file, 1, None)
                )
                yield from (row for row in rows if "prompt" in row)


def read_rows_at(origin: InputOrigin | None) -> Iterator[Row]:
    """Yield the columns that the examples of an input have or will have, if they can be known yet."""
    if origin is None:
        return
    if files := origin.files():
        yield from read_example_rows(files)
        return
    # A custom entry may make other columns.
    if origin.role.name != "examples" or not is_built_in(origin.entry):
        return
    config = origin.build_options()
    rows_input = origin.inputs.get("rows")
    if not isinstance(config, PrepareConfig) or rows_input is None:
        return
    urls = rows_input.files()
    if not all(map(storage.is_local, urls.values())):
        return
    with contextlib.suppress(TokenmillError, OSError):  # the job that reads the rows reports their damage
        listed = input_files(rows_input.source, rows_input.name) if rows_input.source else []
        file_columns = {file.url: file.columns for file in listed}
        for name, url in urls.items():
            piece = replace(whole_file(url, name=name), columns=file_columns.get(url, ""))
            rows = read_chat_rows([piece], config.reader, config.columns, Account(), config.only_columns)
            yield from filter(None, (_predict_columns(row, config) for _, row in rows))


def _predict_columns(row: Row, config: PrepareConfig) -> Row | None:
    """Predict the columns that ``RowEncoder.prompts`` keeps of a row, or None if it drops the row."""
    try:
        with row_errors():
            source = PublishedRow(config.build_named_columns().apply(row), as_chat=config.as_chat)
            columns = {**source.reward_columns(), "prompt": source.prompt()}
    except RowError:
        return None
    if source.name("tools"):
        columns.setdefault("tools", [])
    if config.chat_template_kwargs:
        columns.setdefault("chat_template_kwargs", config.chat_template_kwargs)
    return columns
