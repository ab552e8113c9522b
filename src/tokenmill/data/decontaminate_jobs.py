"""Decontamination jobs: index the n-grams of evaluation sets, then filter documents against the index.

    items ──────────────> run_index ──> index/items.ngrams
                                              │
    documents ──────────> run_filter <────────┘ ──> documents, rejected

N-grams that many items share (question templates) or that occur in an allowlist do not identify an item and
are not indexed.
"""

import fnmatch
import functools
import itertools
import operator
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from tokenmill.config.values import added
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.block_runner import run_blocks
from tokenmill.data.decontaminate import Decontaminate, DecontaminateConfig, IndexedItem, write_index
from tokenmill.data.document import Document
from tokenmill.data.formats.lines import text_lines
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.rows import is_table, read_records
from tokenmill.data.words import Hashes, words_of
from tokenmill.data.words.chunks import ngram_hashes
from tokenmill.data.words.languages import check_code, list_unspaced_languages, segmentation_of, segmenter
from tokenmill.data.writers import WriterConfig
from tokenmill.errors import ConfigError, InputError, MissingExtraError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload
from tokenmill.run_folder.listing.file_columns import load_columns, without_text

EXTENSION = ".ngrams"

# A placeholder in a text template, such as {question} or {choices.text}.
_FIELD = re.compile(r"\{([\w.]+)\}")
_SHOWN_CHARACTERS = 300


@dataclass(frozen=True, kw_only=True)
class TaskConfig:
    """One evaluation set: its files and the fields to match."""

    files: str = "*"
    """Glob pattern of file names."""
    name: str = ""
    """Name of the evaluation set. If empty, each file's name up to its first dot is used."""
    texts: tuple[str, ...] = ()
    """Templates for the texts to index, such as "{question} {choices.text}".

    A field that holds a list gives one text for each of its strings. If there are no templates, every string
    of the item is indexed separately.
    """
    language: str = ""
    """Language code of the items, which selects the word splitter; empty: English."""
    id: str = "id"
    """Field that holds the item's name. An item without it is named by its number in the file."""

    def __post_init__(self) -> None:
        check_code(self.language, "language")


@dataclass(frozen=True, kw_only=True)
class NgramIndexConfig:
    """Settings of the job that builds the n-gram index."""

    items: str = "items"
    """Name of the input with the evaluation sets: JSON lines, Parquet, Arrow, CSV or Excel. A missing
    optional input yields an empty index."""
    tasks: tuple[TaskConfig, ...] = (TaskConfig(),)
    """The evaluation sets. A file belongs to the first set whose pattern matches its name."""
    ngram_words: int = 12
    """Words per n-gram; shorter texts are not detected."""
    max_items: int = 10
    """Ignore n-grams that occur in more items than this; 0: no limit."""
    allowed: str = ""
    """Name of an input with lines of text whose n-grams are not indexed. Empty means no allowlist."""
    allow_empty: bool = added(False)
    """If no item is long enough to be found, warn instead of failing."""
    document_languages: tuple[str, ...] = added(())
    """Languages of the documents, whose word splitters are also applied to the items.

    This matters for scripts that are written without spaces.
    """
    split_by_script: bool = added(False)
    """Also split each item with the word splitters of its scripts, such as Chinese, Japanese or Thai.

    This is for a corpus whose languages are not known in advance.
    """
    encoding: str = added("")
    """Encoding of evaluation sets that are not UTF-8, such as ``cp1252``."""
    sheet: str = added("")
    """Sheet to read from an Excel workbook. If empty, the only visible sheet with values is read."""

    def __post_init__(self) -> None:
        for language in self.document_languages:
            check_code(language, "document_languages")


@dataclass(frozen=True, kw_only=True)
class DecontaminateJobConfig:
    """Settings of the job that filters documents against an n-gram index."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Reader options."""
    index: str = "index"
    """Name of the input with the index."""
    block: DecontaminateConfig = field(default_factory=DecontaminateConfig)
    """Treatment of contaminated documents."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""


@role("benchmark_index")
@ports(lambda config: Ports(needs=(config.items, *filter(None, [config.allowed])), gives=("index",)))
def run_index(config: NgramIndexConfig, task: Task) -> None:
    """Build an index of the n-grams of all benchmark items.

    The job runs as one shard (``mode: whole``).

    Raises:
        ConfigError: ``ngram_words`` is below 1, a file matches no evaluation set, or an item lacks a field.
        InputError: a file cannot be read, or no n-gram is left for the index.
    """
    if config.ngram_words < 1:
        raise ConfigError(
            "an n-gram must have at least one word", where=task.job.name, got=str(config.ngram_words)
        )
    items: list[IndexedItem] = []
    # One array per item. The empty first array lets np.concatenate work if there are no items.
    hashes: list[Hashes] = [np.empty(0, np.uint64)]
    num_short: dict[str, int] = {}  # evaluation set -> number of items without any n-gram
    for item, texts, item_language in _items(config, task):
        per_text = [ngrams for text in texts for ngrams in _hash_in_languages(text, {item_language}, config)]
        items.append(item)
        hashes.append(np.unique(np.concatenate([np.empty(0, np.uint64), *per_text])))
        num_short.setdefault(item.task, 0)
        if len(hashes[-1]) == 0:
            num_short[item.task] += 1

    # Leave out the n-grams that too many items share, and those in the allowlist.
    ngrams, owners, num_common = _assign_owners(hashes, config.max_items)
    _warn_of_unindexed_items(items, hashes[1:], ngrams, config, task)
    is_allowed = np.isin(ngrams, _allowed_ngrams(config, task))
    ngrams = ngrams[~is_allowed]
    owners = owners[~is_allowed]
    if not len(ngrams) and num_common and not config.allow_empty:
        raise InputError(
            f"no n-gram is left to search for, since those in more than {config.max_items} items are ignored",
            where=task.job.name,
            fix=f"--set jobs.{task.job.name}.config.max_items=0",
        )
    if not len(ngrams) and task.inputs(config.items) and not config.allow_empty:
        raise InputError(
            "no item of the evaluation sets is long enough to form an n-gram",
            where=task.job.name,
            expected=f"at least {config.ngram_words} words",
            fix="check that `texts` names the right fields, or use shorter n-grams: "
            f"--set jobs.JOB.config.ngram_words={max(1, config.ngram_words // 2)}",
        )
    if items and not len(ngrams):
        task.log.warning(
            "no evaluation item has a distinctive n-gram of %d words: no contamination will be found",
            config.ngram_words,
        )
    with task.output(f"index/items{EXTENSION}") as output:
        write_index(output, ngrams, owners, items, ngram_words=config.ngram_words)
    task.counters.add("index/items", len(items))
    task.counters.add("index/ngrams", len(ngrams))
    task.counters.add("index/ngrams_of_many_items", num_common)
    task.counters.add("index/ngrams_allowed", int(is_allowed.sum()))
    # Report how many items of each evaluation set are too short to be detected.
    set_names = [item.task for item in items]
    rows = [[name, set_names.count(name), count] for name, count in sorted(num_short.items())]
    task.report.table("Evaluation sets", columns=["set", "items", "too short to be found"], rows=rows)
    too_short = [name for name, count in sorted(num_short.items()) if count == set_names.count(name)]
    if too_short and len(ngrams):  # if the whole index is empty, the filter job warns instead
        text = (
            f"No item of {', '.join(too_short)} has {config.ngram_words} words, so decontamination cannot "
            f"find them. Use shorter n-grams with --set jobs.{task.job.name}.config.ngram_words=N."
        )
        task.warn(text)


def _warn_of_unindexed_items(
    items: list[IndexedItem],
    item_hashes: list[Hashes],
    kept_ngrams: Hashes,
    config: NgramIndexConfig,
    task: Task,
) -> None:
    """Warn of the items that ``max_items`` has left without any n-gram, as in a templated benchmark."""
    lengths = np.array([len(hashes) for hashes in item_hashes], np.int64)
    is_kept = np.isin(np.concatenate([np.empty(0, np.uint64), *item_hashes]), kept_ngrams)
    num_kept = np.bincount(np.repeat(np.arange(len(items)), lengths)[is_kept], minlength=len(items))
    unindexed = np.flatnonzero((lengths > 0) & (num_kept == 0))
    if not len(unindexed):
        return
    first = items[int(unindexed[0])]
    text = (
        f"Decontamination cannot find {len(unindexed):,} of {len(items):,} items, such as item {first.id} of "
        f"{first.task}. Each of their n-grams occurs in more than {config.max_items} items, where all "
        f"numbers count as equal. To find them too, add --set jobs.{task.job.name}.config.max_items=0."
    )
    task.warn(text)


def _assign_owners(
    hashes: list[Hashes], max_items: int
) -> tuple[Hashes, "np.ndarray[Any, np.dtype[np.uint32]]", int]:
    """Merge the items' n-grams, leaving out those that occur in more than ``max_items`` items.

    Returns the sorted n-grams, the index of the first item that contains each, and the number of n-grams that
    were left out.
    """
    # Subtract 1, because hashes[0] is an empty placeholder and not an item.
    owners = np.repeat(np.arange(len(hashes), dtype=np.int64) - 1, [len(part) for part in hashes])
    ngrams, first_indices, counts = np.unique(np.concatenate(hashes), return_index=True, return_counts=True)
    is_kept = counts <= max_items if max_items else np.ones(len(ngrams), bool)
    return ngrams[is_kept], owners[first_indices[is_kept]].astype(np.uint32), int((~is_kept).sum())


def _allowed_ngrams(config: NgramIndexConfig, task: Task) -> Hashes:
    """Return the distinct n-gram hashes of the allowlist, for every configured language."""
    hashes = [np.empty(0, np.uint64)]
    if config.allowed:
        languages = {eval_set.language for eval_set in config.tasks}
        for piece in pieces_of(task, config.allowed):
            for text in text_lines(piece.url):
                hashes += _hash_in_languages(text, languages, config)
    return np.unique(np.concatenate(hashes))


def _hash_in_languages(text: str, own_languages: set[str], config: NgramIndexConfig) -> list[Hashes]:
    """Return a text's n-grams for each of its own languages, and for each language of the documents."""
    languages = own_languages | set(config.document_languages)
    if config.split_by_script:
        languages.update(filter(_has_splitter, list_unspaced_languages(text)))
    return [_ngrams(text, config.ngram_words, language) for language in sorted(languages)]


@functools.cache
def _has_splitter(language: str) -> bool:
    """Return whether a language's word splitter is installed.

    A missing splitter hides no match, since the filter job stops at a document that needs it.
    """
    try:
        segmenter(segmentation_of(language))
    except MissingExtraError:
        return False
    return True


def _ngrams(text: str, ngram_words: int, language: str) -> Hashes:
    words = words_of(Document(id="", text=text), language)
    return ngram_hashes(words.normal_hashes, ngram_words)


def _items(config: NgramIndexConfig, task: Task) -> Iterator[tuple[IndexedItem, list[str], str]]:
    """Yield each evaluation item with its texts and its language."""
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
        for item, texts in _items_of(piece, named_set, reader):
            yield item, texts, named_set.language


def _items_of(
    piece: Piece, task: TaskConfig, reader: ReaderConfig
) -> Iterator[tuple[IndexedItem, list[str]]]:
    """Yield each item of one file with the texts to index."""
    has_row_numbers = is_table(piece.name)
    text_columns = load_columns(piece.columns).text
    piece = replace(piece, columns=without_text(piece.columns))
    # Evaluation reads its items with the same function, so every file that it accepts can be indexed.
    for count, (position, value) in enumerate(read_records(piece, reader, "--set jobs.JOB.config.{}={}")):
        number = 1 + (position if has_row_numbers else count)
        where = f"{piece.url}, item {number}"
        if text_columns:
            texts = [text for column in text_columns for text in _field(value, column, where)]
        elif task.texts:
            texts = [text for template in task.texts for text in _expand_template(template, value, where)]
        else:
            texts = list(_strings(value))
        name = value.get(task.id, number) if isinstance(value, dict) else number
        excerpt = max(texts, key=len, default="")[:_SHOWN_CHARACTERS]
        yield IndexedItem(task=task.name, id=str(name), text=excerpt), texts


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


@role("decontamination")
@ports(
    lambda config: Ports(
        needs=(config.reader.input, *([] if config.block.index_path else [config.index])),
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
    block_config = config.block
    if not block_config.index_path:
        pieces = [piece for piece in task.inputs(config.index) if piece.name.endswith(EXTENSION)]
        if len(pieces) != 1:
            raise InputError(
                "a decontamination job needs exactly one n-gram index",
                where=f"{task.job.name}, input {config.index}",
                expected=f"one file *{EXTENSION}",
                got=f"{len(pieces)} files",
            )
        block_config = replace(block_config, index_path=pieces[0].url)
    block = Decontaminate(block_config)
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
