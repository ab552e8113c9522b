"""The table that shows how often a training job reads each of its sources.

Plans and job reports show it, for pretraining (``SourceUse``) and for fine-tuning (``WeightedUse``).
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import NamedTuple

from tokenmill.executors.planning.estimate import EstimateTable, JobEstimate
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens.mixture import StagedMixture

TITLE = "Sources and how often they are read"
SourceKey = frozenset[str]
"""The identity of a source across jobs: the URLs of its files, or a name if it has no files yet."""


class SourceUse(NamedTuple):
    """The number of tokens that a pretraining job reads from one source."""

    tokens: int
    earlier_tokens: int
    """Tokens of the source read by earlier training jobs, or by this job under another source name."""
    source_tokens: int
    """The size of the source in tokens, or 0 if it is unknown."""
    is_estimate: bool = False
    """Whether ``source_tokens`` is estimated, from the bytes of the text or from some of the shards."""

    @property
    def epochs(self) -> float | None:
        """The number of passes over the source by the end of training, or None if its size is unknown."""
        return (self.tokens + self.earlier_tokens) / self.source_tokens if self.source_tokens else None

    def to_cells(self) -> dict[str, str]:
        """Return the cells of the source's row, by column."""
        about = "about " if self.is_estimate else ""
        return {
            "tokens in it": f"{about}{self.source_tokens:,}" if self.source_tokens else "unknown",
            "read here": f"{self.tokens:,}",
            "read before": f"{self.earlier_tokens:,}",
            "epochs": "unknown" if self.epochs is None else f"{about}{self.epochs:,.2f}",
        }


class WeightedUse(NamedTuple):
    """The share of one source that a fine-tuning job reads, and how often it reads it."""

    weight: float
    passes: float
    """The number of passes over the rows that the weights select, or 0 if it is unknown."""
    num_rows: int | None = None
    """The number of rows of the source, or None if they were not counted."""
    is_estimate: bool = False
    """Whether ``passes`` is based on an estimated number of rows."""

    @property
    def epochs(self) -> float | None:
        """The number of passes over the whole source, or None if it is unknown."""
        share = self.weight
        if self.num_rows is not None:
            share = int(self.num_rows * self.weight) / max(1, self.num_rows)
        return share * self.passes if self.passes else None

    def to_cells(self) -> dict[str, str]:
        """Return the cells of the source's row, by column."""
        about_passes = "about " if self.is_estimate else ""
        # A fractional weight selects a whole number of rows, so without the row count the epochs are
        # approximate.
        about_epochs = "about " if self.num_rows is None and self.weight % 1 else about_passes
        return {
            "weight": f"{self.weight:g}",
            "passes over the taken rows": f"{about_passes}{self.passes:.3g}" if self.passes else "unknown",
            "epochs": f"{about_epochs}{self.epochs:.3g}" if self.passes else "unknown",
        }


_Uses = Mapping[str, SourceUse | WeightedUse]


def with_sources(estimate: JobEstimate, uses: _Uses) -> JobEstimate:
    """Return a copy of a job's estimate with the table of sources and their epochs added."""
    table = _build_table(uses)
    values = {name: {**use._asdict(), "epochs": use.epochs} for name, use in uses.items()}
    return replace(
        estimate,
        # Keep the last table last, because the estimate's problem message refers to it.
        tables=(*estimate.tables[:-1], table, *estimate.tables[-1:]),
        values={**estimate.values, "sources": values},
        epochs={name: use.epochs for name, use in uses.items() if use.epochs},
    )


def report_sources(task: Task, uses: _Uses) -> None:
    """Add the table of sources to a training job's report."""
    table = _build_table(uses)
    task.report.table(TITLE, columns=table.columns, rows=table.rows)


def _build_table(uses: _Uses) -> EstimateTable:
    cells = [{"source": name, **use.to_cells()} for name, use in uses.items()]
    rows = tuple(tuple(row.values()) for row in cells)
    return EstimateTable(title=TITLE.lower(), columns=tuple(cells[0] if cells else ()), rows=rows)


def select_files(source: str, files: Mapping[str, str]) -> dict[str, str]:
    """Return the files of an input (URL by name) that belong to the source ``INPUT`` or ``INPUT/FOLDER``."""
    input_name, _, folder = source.partition("/")
    if not folder:
        return dict(files)
    # The input's name is prepended, since it counts as the folder of files that are in no folder.
    return {name: url for name, url in files.items() if f"{input_name}/{name}".split("/")[-2] == folder}


def identify(source: str, files: Mapping[str, str], default: str) -> SourceKey:
    """Return a source's ``SourceKey``: its files among ``files``, or ``default`` if it has none."""
    return frozenset(select_files(source, files).values() or [default])


def count_tokens(mixture: StagedMixture, samples: Iterable[range], seq_len: int) -> dict[str, int]:
    """Count the tokens that the given ranges of samples read from each source."""
    counts: Counter[str] = Counter()
    for span in samples:
        counts.update(mixture.counts(span.stop))
        counts.subtract(mixture.counts(span.start))
    return {name: count * seq_len for name, count in counts.items()}
