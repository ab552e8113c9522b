"""Decontamination jobs: index the items of evaluation sets, then filter documents against the index.

    items ──────> run_index ──> index/items.ngrams ──┬─────────────────────────┐
                                                     ▼                         ▼
    documents ──┬──────────────────────────────> run_counts ──> counts ──> run_filter ──> documents, rejected
                └──────────────────────────────────────────────────────────────┘

``run_counts`` finds the text of items that many documents share. ``recipes.corpus.shared_text`` adds it to a
recipe.
"""

import fnmatch
import functools
import itertools
import operator
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import orjson

from tokenmill import storage
from tokenmill.config.values import added, check_range
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.block_runner import run_blocks
from tokenmill.data.contamination.columns import append_columns, list_column_texts
from tokenmill.data.contamination.index import (
    EXTENSION,
    MAX_ITEMS,
    SHOWN_CHARACTERS,
    IndexedItem,
    build_index,
    read_index,
    write_index,
)
from tokenmill.data.contamination.items import SearchedItem, item_of, name_row
from tokenmill.data.contamination.ngrams import assign_owners, hash_ngrams, write_ngram_index
from tokenmill.data.contamination.search import count_covered_words
from tokenmill.data.decontaminate import Decontaminate, DecontaminateConfig
from tokenmill.data.document import ByteSink
from tokenmill.data.formats.lines import text_lines
from tokenmill.data.readers import ReaderConfig, read_batches
from tokenmill.data.row_text import has_joined_text, read_cells
from tokenmill.data.rows import is_table, read_records
from tokenmill.data.task_reading import account_of
from tokenmill.data.words.languages import check_code
from tokenmill.data.writers import WriterConfig
from tokenmill.errors import ConfigError, InputError, VersionError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload
from tokenmill.run_folder.listing.file_columns import load_columns, without_text

# A placeholder in a text template, such as {question} or {choices.text}.
_FIELD = re.compile(r"\{([\w.]+)\}")
_COUNTS_VERSION = 1
_MAX_COUNTING_SHARDS = 1000
"""Each task of the filter reads the counts of every shard."""


@dataclass(frozen=True, kw_only=True)
class TaskConfig:
    """One evaluation set: its files and the fields to match."""

    files: str = "*"
    """Glob pattern of file names."""
    name: str = ""
    """Name of the evaluation set. If empty, each file's name up to its first dot is used."""
    texts: tuple[str, ...] = ()
    """Templates for the texts to index, such as "{question} {choices.text}".

    A field that holds a list gives one text for each of its strings. If there are no templates, the names of
    the fields show which is the question and which are its answers.
    """
    language: str = ""
    """With ``ngram_words``, the language code that selects the items' word splitter; empty: English."""
    id: str = "id"
    """Field that holds the item's name. If a row lacks it, a field like ``task_id`` or its number is used."""

    def __post_init__(self) -> None:
        check_code(self.language, "language")


@dataclass(frozen=True, kw_only=True)
class NgramIndexConfig:
    """Settings of the job that builds the index."""

    items: str = "items"
    """Name of the input with the evaluation sets: JSON lines, Parquet, Arrow, CSV or Excel. A missing
    optional input yields an empty index."""
    tasks: tuple[TaskConfig, ...] = (TaskConfig(),)
    """The evaluation sets. A file belongs to the first set whose pattern matches its name."""
    ngram_words: int = 0
    """0 scores each item by the share of its words that a document covers. Another value selects the rule of
    published recipes, under which any this many words in a row are a match."""
    max_items: int = MAX_ITEMS
    """A question, an answer or an n-gram that more items have identifies none of them; 0: no limit."""
    allowed: str = ""
    """Name of an input with lines of text that documents may share with items. Empty means no allowlist."""
    allow_empty: bool = added(False)
    """Do not fail if no item can be found."""
    encoding: str = added("")
    """Encoding of evaluation sets that are not UTF-8, such as ``cp1252``."""
    sheet: str = added("")
    """Sheet to read from an Excel workbook. If empty, the only visible sheet with values is read."""

    def __post_init__(self) -> None:
        check_range(self, "ngram_words", "max_items", at_least=0)


@dataclass(frozen=True, kw_only=True)
class DecontaminateJobConfig:
    """Settings of the job that filters documents against an index."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Reader options."""
    index: str = "index"
    """Name of the input with the index."""
    block: DecontaminateConfig = field(default_factory=DecontaminateConfig)
    """Treatment of contaminated documents."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""
    counts: str = added("")
    """Name of the input with the counts of the text that documents share. Recipes set it themselves."""


@dataclass(frozen=True, kw_only=True)
class CountsConfig:
    """Settings of the job that counts the text of items that documents share."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Reader options."""
    index: str = "index"
    """Name of the input with the index."""


@dataclass(frozen=True, kw_only=True)
class _Row:
    """A row of an evaluation set."""

    item: SearchedItem
    texts: list[str]
    """The texts whose n-grams are indexed with ``ngram_words``."""
    language: str


@role("benchmark_index")
@ports(lambda config: Ports(needs=(config.items, *filter(None, [config.allowed])), gives=("index",)))
def run_index(config: NgramIndexConfig, task: Task) -> None:
    """Build an index of all benchmark items, and count those that cannot be found.

    The job runs as one shard (``mode: whole``).

    Raises:
        ConfigError: a file matches no evaluation set, or an item lacks a field.
        InputError: a file cannot be read, or no item can be found.
    """
    rows = list(_read_rows(config, task))
    allowed_pieces = pieces_of(task, config.allowed) if config.allowed else ()
    allowed = [line for piece in allowed_pieces for line in text_lines(piece.url)]
    write = _write_ngrams if config.ngram_words else _write_items
    with task.output(f"index/items{EXTENSION}") as output:
        unfindable = write(output, rows, allowed, config)
        if len(unfindable) == len(rows) and task.inputs(config.items) and not config.allow_empty:
            raise InputError(
                "no item of the evaluation sets is long and distinct enough to be found",
                where=task.job.name,
                expected=f"at least {config.ngram_words} words in a row that few items share"
                if config.ngram_words
                else "a question of 12 words, or a shorter one with its answer",
                fix=f"--set jobs.{task.job.name}.config.ngram_words=0, which scores each item"
                if config.ngram_words
                else "name the columns of the question and the answer, as in FILE#text=question+answer",
            )
    task.counters.add("index/items", len(rows))
    task.counters.add("index/unfindable_items", len(unfindable))
    if rows:
        totals = Counter(row.item.task for row in rows)
        missing = Counter(rows[number].item.task for number in unfindable)
        table = [[name, totals[name], missing[name]] for name in sorted(totals)]
        task.report.table("Evaluation sets", columns=["set", "items", "cannot be found"], rows=table)


def _write_items(sink: ByteSink, rows: list[_Row], allowed: list[str], config: NgramIndexConfig) -> list[int]:
    """Write an index that scores items, and return the positions of the rows that cannot be found."""
    index = build_index([row.item for row in rows], max_items=config.max_items, allowed=allowed)
    write_index(sink, index)
    return index.unfindable


def _write_ngrams(
    sink: ByteSink, rows: list[_Row], allowed: list[str], config: NgramIndexConfig
) -> list[int]:
    """Write an index of n-grams, and return the positions of the rows that cannot be found."""
    item_ngrams = [hash_ngrams(row.texts, config.ngram_words, row.language) for row in rows]
    ngrams, owners = assign_owners(item_ngrams, config.max_items)
    for language in {eval_set.language for eval_set in config.tasks}:
        is_kept = ~np.isin(ngrams, hash_ngrams(allowed, config.ngram_words, language))
        ngrams = ngrams[is_kept]
        owners = owners[is_kept]
    items = [
        IndexedItem(
            task=row.item.task, id=row.item.id, text=max(row.texts, key=len, default="")[:SHOWN_CHARACTERS]
        )
        for row in rows
    ]
    write_ngram_index(sink, ngrams, owners, items, ngram_words=config.ngram_words)
    return [
        number
        for number, own in enumerate(item_ngrams)
        if np.array_equal(ngrams.searchsorted(own), ngrams.searchsorted(own, "right"))
    ]


def _read_rows(config: NgramIndexConfig, task: Task) -> Iterator[_Row]:
    """Yield the rows of all evaluation sets."""
    is_input_empty = config.items in task.job.inputs and not task.inputs(config.items)
    if is_input_empty:
        task.log.warning("no evaluation sets are given: no contamination will be found")
        return
    for piece in pieces_of(task, config.items):
        file_name = piece.name.rsplit("/", 1)[-1]
        matching_sets = [eval_set for eval_set in config.tasks if fnmatch.fnmatch(file_name, eval_set.files)]
        if not matching_sets:
            raise ConfigError(
                "a file does not match the file pattern of any evaluation set",
                where=f"{task.job.name}, tasks",
                expected=" or ".join(eval_set.files for eval_set in config.tasks),
                got=file_name,
            )
        first_set = matching_sets[0]
        named_set = replace(first_set, name=first_set.name or file_name.split(".", 1)[0])
        reader = ReaderConfig(encoding=config.encoding, sheet=config.sheet)
        yield from _read_file(piece, named_set, reader)


def _read_file(piece: Piece, task: TaskConfig, reader: ReaderConfig) -> Iterator[_Row]:
    """Yield the rows of one file."""
    has_row_numbers = is_table(piece.name)
    text_columns = load_columns(piece.columns).text
    piece = replace(piece, columns=without_text(piece.columns))
    # Evaluation reads its items with the same function, so every file that it accepts can be indexed.
    for count, (position, value) in enumerate(read_records(piece, reader, "--set jobs.JOB.config.{}={}")):
        number = 1 + (position if has_row_numbers else count)
        where = f"{piece.url}, item {number}"
        if text_columns:
            fields = {column: _field(value, column, where) for column in text_columns}
            texts = list(itertools.chain.from_iterable(fields.values()))
            item = item_of(fields, task=task.name, number=number, is_all_text=True)
        elif task.texts:
            fields = {name: _field(value, name, where) for name in _FIELD.findall(" ".join(task.texts))}
            texts = [text for template in task.texts for text in _expand_template(template, value, where)]
            item = item_of(fields, task=task.name, number=number, is_all_text=True)
            item = replace(item, others=(*item.others, *texts))
        else:
            texts = list(_strings(value))
            item = item_of(value, task=task.name, number=number)
        yield _Row(
            item=replace(item, id=name_row(value, number, task.id)), texts=texts, language=task.language
        )


def _strings(value: Any) -> Iterator[str]:
    """Yield every string in a nested JSON value."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        parts = value.values() if isinstance(value, dict) else value
        for part in parts:
            yield from _strings(part)


def _expand_template(template: str, item: Mapping[str, Any], where: str) -> Iterator[str]:
    """Expand a template, once for each combination of values of its list fields."""
    names = _FIELD.findall(template)
    choices = [_field(item, name, where) for name in names]
    # The split alternates between literal text and placeholder names. Keep the literal text.
    literals = _FIELD.split(template)[::2]
    for chosen in itertools.product(*choices):
        yield literals[0] + "".join(map(operator.add, chosen, literals[1:]))


def _field(item: Mapping[str, Any], name: str, where: str) -> list[str]:
    """Return the values of an item's field as strings. Dots in ``name`` select nested fields."""
    value: Any = item
    for part in name.split("."):
        value = value.get(part) if isinstance(value, dict) else None
    if value is None:
        raise ConfigError(
            "an evaluation item lacks a field that its text template uses",
            where=where,
            expected=name,
            got=" ".join(item) if isinstance(item, dict) else type(item).__name__,
            fix="correct `texts` or #text of this evaluation set",
        )
    return [str(part) for part in value] if isinstance(value, list) else [str(value)]


@role("tables")
@ports(lambda config: Ports(needs=(config.reader.input, config.index), gives=("counts",)))
@workload(
    lambda config: Workload(
        over=config.reader.input, seconds_per_gb=100, max_shards=_MAX_COUNTING_SHARDS, outputs={"counts": 0}
    )
)
def run_counts(config: CountsConfig, task: Task) -> None:
    """Count the documents that cover each word of an item, so that the filter can discount quotations.

    Every document is counted, so the sums do not depend on the shards.

    Raises:
        InputError: there is no index.
        FormatError: the index is damaged.
    """
    index = read_index(_find_index(task, config.index))
    counts: Counter[int] = Counter()
    # Read the rows as the filter does, which also reports any that are broken.
    account = account_of(task)
    account.is_removed = None
    for batch in read_batches(pieces_of(task, config.reader.input), config.reader, account):
        for document in batch:
            row = read_cells(document) if has_joined_text(document) else None
            text = document.text if row is None else row.full_text
            count_covered_words(index, append_columns(text, list_column_texts(document, row)), counts)
    with task.output(f"counts/{task.shard_name}.json") as output:
        output.write(orjson.dumps({"version": _COUNTS_VERSION, "counts": sorted(counts.items())}))


@functools.lru_cache(maxsize=1)
def _sum_counts(pieces: Sequence[Piece]) -> Counter[int]:
    """Return the sum of the files of ``run_counts``. A task reads them once for all its shards."""
    counts: Counter[int] = Counter()
    for piece in pieces:
        stored = orjson.loads(storage.read_bytes(piece.url))
        if stored["version"] != _COUNTS_VERSION:
            raise VersionError(
                "the counts of shared text have another version of the format than this release reads",
                where=piece.url,
                expected=str(_COUNTS_VERSION),
                got=str(stored["version"]),
            )
        counts.update(dict(stored["counts"]))
    return counts


def _find_index(task: Task, name: str) -> str:
    """Return the URL of the index in the input ``name``."""
    pieces = [piece for piece in task.inputs(name) if piece.name.endswith(EXTENSION)]
    if len(pieces) != 1:
        raise InputError(
            "a decontamination job needs exactly one index",
            where=f"{task.job.name}, input {name}",
            expected=f"one file *{EXTENSION}",
            got=f"{len(pieces)} files",
        )
    return pieces[0].url


@role("decontamination")
@ports(
    lambda config: Ports(
        needs=(
            config.reader.input,
            *filter(None, ["" if config.block.index_path else config.index, config.counts]),
        ),
        gives=(config.writer.port, config.writer.rejected_port),
    )
)
@workload(lambda config: Workload(seconds_per_gb=200, outputs={config.writer.rejected_port: 0.001}))
def run_filter(config: DecontaminateJobConfig, task: Task) -> None:
    """Drop or mask documents that match the index, and report examples.

    Raises:
        InputError: there is no index.
        FormatError: the index is damaged.
        VersionError: the index is of another version.
    """
    index_path = config.block.index_path or _find_index(task, config.index)
    word_counts = _sum_counts(tuple(task.inputs(config.counts))) if config.counts else None
    block = Decontaminate(replace(config.block, index_path=index_path), word_counts)
    run_blocks(task, [block], reader=config.reader, writer=config.writer)
    prefix = "documents_with/"
    rows = [
        (key.removeprefix(prefix), count)
        for key, count in sorted(block.tally.events.items())
        if prefix in key
    ]
    if rows:
        task.report.bars(
            "Documents that contain evaluation items", unit="documents", rows=rows, by_value=True
        )
        columns = ["set", "item", "start of the item", "match in the document"]
        task.report.table("Items and documents side by side", columns=columns, rows=block.shown)
