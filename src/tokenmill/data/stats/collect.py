"""The two jobs of corpus statistics: ``run`` measures each shard, and ``run_merge`` sums the results.

Documents are grouped in several ways, such as by domain and by language. Each way is a *kind* of group, and
each group gets a *tally* (moments and a histogram) of every measure.

Floats are summed in shard order, so the last digits of a mean may depend on the sharding. Counts, bins,
minima and maxima do not, unless a shard has left out a group that the summary shows. The summary then states
a bound on the error.
"""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any

import numpy as np

from tokenmill import storage
from tokenmill.base.extras import optional
from tokenmill.config.values import added, check_range
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.document import Document
from tokenmill.data.groups import Kind, domain_of, group_of, suffix_of
from tokenmill.data.guard import DocumentGuard
from tokenmill.data.heldout import is_chosen
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.stats.largest import Largest, largest_groups
from tokenmill.data.stats.measures import MEASURES, measure, measure_cheaply
from tokenmill.data.stats.shard_tallies import ShardValues
from tokenmill.data.stats.tally import MeasureTally, Tallies
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.tokenize import load_tokenizer
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.run_folder.jobs.workload import Workload, workload
from tokenmill.run_folder.ledger import open_job_folder
from tokenmill.tokens.files import preload_tokenizer_input
from tokenmill.tokens.special import END_TOKEN

_GROUP_ROWS = 8192
"""Number of rows in a Parquet row group."""
_PLOTTED = (
    "words",
    "mean_word_length",
    "distinct_word_share",
    "lines",
    "mean_line_length",
    "ended_line_share",
    "repeated_line_share",
    "paragraphs",
    "sentences",
    "language_score",
    "tokens",
    "bytes_per_token",
    "perplexity",
)
"""The measures that get a histogram, and a column in the report's tables of means."""


@dataclass(frozen=True, kw_only=True)
class StatisticsConfig:
    """Options for measuring and grouping documents."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Options for reading the documents."""
    groups: tuple[Kind, ...] = ("all", "domain", "suffix", "language")
    """The ways of grouping the documents. Each group gets its own histograms."""
    tokenizer_input: str = ""
    """Name of the input that has a tokenizer.json. If empty, tokens are not counted."""
    values: bool = True
    """Whether to also write each document's measures to a Parquet file."""
    max_groups: int = 1000
    """Maximum number of groups of each kind that a shard stores, keeping the largest. 0 stores all."""
    sample_share: float = added(1.0)
    """Share of the documents whose character classes, words, lines and tokens are measured.

    The sample is chosen by a hash of the ids. Document counts, sizes and scores always cover all documents.
    """
    min_sample_bytes: int = added(1_000_000)
    """Minimum size of the sample, in stored bytes of the input. A smaller input is measured completely."""

    def __post_init__(self) -> None:
        check_range(self, "max_groups", "min_sample_bytes", at_least=0)
        check_range(self, "sample_share", above=0, at_most=1)


@dataclass(frozen=True, kw_only=True)
class SummaryConfig:
    """Options of the job that merges the statistics of all shards."""

    input: str = ""
    """Name of the input with the tallies. It may be empty if the job has only one input."""
    most_groups: int = 50
    """Maximum number of groups of each kind in the summary. Those with the most documents are kept."""


def _workload(config: StatisticsConfig) -> Workload:
    whole_seconds = 1800 if config.tokenizer_input else 1500
    unsampled_seconds = 200  # reading, grouping and the cheap measures cover every document
    return Workload(
        over=config.reader.input,
        seconds_per_gb=unsampled_seconds + config.sample_share * (whole_seconds - unsampled_seconds),
        memory_per_byte=0.5,
        outputs={"tallies": 0.01, "values": 0.13 if config.values else 0},
    )


@role("inspection")
@ports(
    lambda config: Ports(
        needs=(config.reader.input, *filter(None, [config.tokenizer_input])), gives=("tallies", "values")
    )
)
@workload(_workload)
@Preloads(("tokenizers", "gigatoken", "pyarrow.parquet"), load_inputs=preload_tokenizer_input)
def run(config: StatisticsConfig, task: Task) -> None:
    """Measure the documents of a shard, and write their histograms by group.

    Raises:
        ConfigError: ``groups`` is empty.
        InputError: a file or the tokenizer is missing.
    """
    if not config.groups:
        raise ConfigError(
            "no groups are configured for the statistics",
            where=task.job.name,
            expected="all, domain, suffix or language",
        )
    account = account_of(task)
    shard = ShardValues(config.groups)
    count_tokens = _load_token_counter(task, config.tokenizer_input) if config.tokenizer_input else None
    documents = read_documents(pieces_of(task, config.reader.input), config.reader, account)
    share = _sample_share(config, task)

    def examine(document: Document) -> tuple[dict[str, str], dict[str, float]]:
        groups: dict[str, str] = {kind: group_of(kind, document) for kind in config.groups}
        if share == 1 or is_chosen("statistics", document.id, share):
            return groups, measure(document, count_tokens)
        return groups, measure_cheaply(document)

    with _parquet_rows(task) if config.values else contextlib.nullcontext() as write_row:
        for document, (groups, values) in DocumentGuard(task, "statistics").each(documents, examine):
            shard.add(groups, values)
            if write_row:
                write_row(_row(document, values))
    with task.output(f"tallies/{task.shard_name}.tallies") as file:
        shard.write(file, config.max_groups)
    report_reading(task, account)


def _sample_share(config: StatisticsConfig, task: Task) -> float:
    """Return the share of documents to measure.

    It is the same for all shards, so that no group gets more weight than another.
    """
    if config.sample_share == 1:
        return 1.0
    num_bytes = open_job_folder(task).planned_bytes(config.reader.input or next(iter(task.shard.inputs)))
    return min(1.0, max(config.sample_share, config.min_sample_bytes / max(num_bytes, 1)))


def _load_token_counter(task: Task, name: str) -> Callable[[str], int]:
    tokenizer = load_tokenizer(task, name, END_TOKEN)  # cached for the next shard
    return lambda text: len(tokenizer.encode_flat([text]).ids)


def _row(document: Document, values: dict[str, float]) -> dict[str, Any]:
    language = document.metadata.get("language")
    return {
        "id": document.id,
        "url": document.url,
        "domain": domain_of(document.url),
        "suffix": suffix_of(document.url),
        "language": str(language) if language is not None else None,
        **{name: values.get(name) for name in MEASURES},
    }


@contextlib.contextmanager
def _parquet_rows(task: Task) -> Iterator[Callable[[dict[str, Any]], None]]:
    """Open the shard's Parquet file of per-document values, and yield a function that appends a row."""
    pyarrow = optional("pyarrow", "Parquet files")
    parquet = optional("pyarrow.parquet", "Parquet files")
    names = ("id", "url", "domain", "suffix", "language")
    columns = [(name, pyarrow.string()) for name in names]
    schema = pyarrow.schema([*columns, *((name, pyarrow.float64()) for name in MEASURES)])
    rows: list[dict[str, Any]] = []
    with (
        task.output(f"values/{task.shard_name}.parquet") as file,
        parquet.ParquetWriter(file, schema, compression="zstd") as writer,
    ):

        def write_row(row: dict[str, Any]) -> None:
            if len(rows) == _GROUP_ROWS:
                writer.write_table(_table_of(rows, schema))
                rows.clear()
            rows.append(row)

        yield write_row
        writer.write_table(_table_of(rows, schema))


def _table_of(rows: list[dict[str, Any]], schema: Any) -> Any:
    """Build an Arrow table of string and float columns directly from buffers.

    pyarrow's own conversion would import pandas if that is installed.
    """
    pyarrow = optional("pyarrow", "Parquet files")
    arrays = []
    for column in schema:
        values = [row[column.name] for row in rows]
        # An Arrow array is a validity bitmap, followed by offsets and bytes for strings, or by the floats.
        is_valid = np.array([value is not None for value in values], bool)
        parts: list[Any] = [np.packbits(is_valid, bitorder="little")]
        if column.type == pyarrow.string():
            texts = [(value or "").encode() for value in values]
            parts += [np.array([0, *accumulate(map(len, texts))], np.int32), b"".join(texts)]
        else:
            parts.append(np.array(values, np.float64))
        arrays.append(pyarrow.Array.from_buffers(column.type, len(rows), list(map(pyarrow.py_buffer, parts))))
    return pyarrow.Table.from_arrays(arrays, schema=schema)


@role("inspection")
@ports(lambda config: Ports(needs=(config.input,), gives=("summary",)))
@workload(lambda config: Workload(over=config.input, seconds_per_gb=40, max_shards=1, outputs={"summary": 0}))
def run_merge(config: SummaryConfig, task: Task) -> None:
    """Add up the tallies of all shards, plot them, and list the largest groups.

    The job runs as one shard (``mode: whole``).

    Raises:
        FormatError: a file of tallies is damaged.
    """
    pieces = pieces_of(task, config.input)
    urls = [
        item.url for item in pieces if "tallies/" in item.name or item.name.endswith((".json", ".tallies"))
    ]
    largest = largest_groups(urls, config.most_groups)
    summary = largest.tallies.plain()
    for row in summary["groups"]:
        if missing := largest.missing_at_most.get((row["kind"], row["group"])):
            row["missing_at_most"] = missing
    if largest.others_at_most:
        summary["others_at_most"] = largest.others_at_most
    with task.output("summary/summary.json") as file:
        file.write(storage.dump_json(summary, indent=1))
    task.counters.add("statistics/documents", largest.documents)
    _report_sample(task, largest.tallies)
    _report(task, largest.tallies, sorted({kind for kind, _ in largest.tallies.documents}))
    _report_errors(task, largest)


def _report_sample(task: Task, tallies: Tallies) -> None:
    """Report which statistics come from a sample, if not all documents were measured in full."""
    # Count in the groups of one kind, so that no document counts twice. The first is "all", if it is used.
    first_kind = min((kind for kind, _ in tallies.documents), default="")
    keys = [(kind, group) for kind, group in tallies.documents if kind == first_kind]
    num_documents = sum(tallies.documents[key] for key in keys)
    # Only the sampled documents have a word count.
    num_sampled = sum(tallies.groups[key].get("words", MeasureTally()).count for key in keys)
    if num_sampled < num_documents:
        rows = [
            ["document counts, sizes and scores", num_documents],
            ["all other measures", num_sampled],
        ]
        task.report.table("Sample of the statistics", columns=["measures", "documents measured"], rows=rows)


def _report_errors(task: Task, largest: Largest) -> None:
    """Report bounds on the document counts that are missing because shards left out small groups."""
    rows = []
    for kind, most_in_hidden_group in largest.others_at_most.items():
        missing = [count for (group_kind, _), count in largest.missing_at_most.items() if group_kind == kind]
        rows.append([kind, len(missing), max(missing, default=0), most_in_hidden_group])
    if rows:
        columns = ["kind", "inexact groups", "most missing from a group", "most in a group not shown"]
        title = "Error bounds in documents, because each shard stores only max_groups groups"
        task.report.table(title, columns=columns, rows=rows)


def _report(task: Task, tallies: Tallies, kinds: list[str]) -> None:
    """Add the table and the histograms of all documents to the report, and then those of each kind."""
    overall_tallies = tallies.groups.get(("all", "all"), {})
    if overall_tallies:
        columns = ["measure", "unit", "documents", "mean", "deviation", "5 %", "median", "95 %", "largest"]
        rows = [_summary(name, overall_tallies[name]) for name in MEASURES if name in overall_tallies]
        task.report.table("All documents", columns=columns, rows=rows)
    for name in _PLOTTED:
        if name in overall_tallies:
            task.report.bars(
                f"Histogram: {name}", unit="documents", rows=_histogram(name, overall_tallies[name])
            )
    for kind in kinds:
        if kind != "all":
            _report_groups(task, tallies, kind)


def _report_groups(task: Task, tallies: Tallies, kind: str) -> None:
    """Add the sizes and the means of the 20 largest groups of one kind to the report."""
    groups = tallies.largest(kind, 20)
    rows = [(group, tallies.documents[kind, group]) for group in groups]
    task.report.bars(f"Documents by {kind}", unit="documents", rows=rows)
    names = [name for name in _PLOTTED if any(name in tallies.groups[kind, group] for group in groups)]
    means = [[group, *(_mean(tallies.groups[kind, group].get(name)) for name in names)] for group in groups]
    task.report.table(f"Means by {kind}", columns=[kind, *names], rows=means)


def _mean(tally: MeasureTally | None) -> float | None:
    return round(tally.mean, 3) if tally is not None else None


def _summary(name: str, tally: MeasureTally) -> list[Any]:
    """Return a measure's row in the table of all documents, with four significant digits."""
    quantiles = [tally.quantile(name, share) for share in (0.05, 0.5, 0.95)]
    figures = [tally.mean, tally.deviation, *quantiles, tally.high]
    return [name, MEASURES[name].unit, tally.count, *(float(f"{figure:.4g}") for figure in figures)]


def _histogram(name: str, tally: MeasureTally) -> list[tuple[str, int]]:
    """Return the labelled bars of a measure's histogram, from its first non-empty bin to its last."""
    bins = MEASURES[name].bins
    first_bin = min(tally.bins)
    last_bin = max(tally.bins)
    num_bins = last_bin - first_bin + 1
    bins_per_bar = -(-num_bins // 24)  # rounded up, for about 24 bars
    # Bin 0 gets a bar of its own.
    rows = [(f"{bins.first:.4g}", tally.bins[0])] if first_bin == 0 else []
    for start in range(max(first_bin, 1), last_bin + 1, bins_per_bar):
        stop = min(start + bins_per_bar, last_bin + 1)
        count = sum(tally.bins.get(index, 0) for index in range(start, stop))
        rows.append((f"{bins.edge(start):.4g} to {bins.edge(stop):.4g}", count))
    return rows
