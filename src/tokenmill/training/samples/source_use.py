"""The table of a training's sources, which the plans and reports of pretraining and fine-tuning share."""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import NamedTuple

from tokenmill.executors.planning.estimate import EstimateTable, JobEstimate
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens.mixture import StagedMixture

__all__: list[str] = []

TITLE = "Sources and how often they are read"
SourceKey = frozenset[str]
"""The URLs of a source's files, or a name if it has none yet."""


class SourceUse(NamedTuple):
    """The tokens that are read from one source."""

    tokens: int
    earlier_tokens: int
    """Read by earlier trainings, or by this one under another name."""
    source_tokens: int
    """Size of the source; 0: unknown."""
    is_estimate: bool = False
    """Whether that size comes from the bytes of the text, or from some of the shards."""

    @property
    def epochs(self) -> float | None:
        """Passes over the source at the end of the training; None if its size is unknown."""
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
    """The rows that a fine-tuning reads from one source."""

    weight: float
    passes: float
    """Over the rows that are taken; 0: unknown."""
    num_rows: int | None = None
    """Size of the source; None: not counted."""
    is_estimate: bool = False
    """The passes come from an estimated number of rows."""

    @property
    def epochs(self) -> float | None:
        """As ``SourceUse.epochs``."""
        share = self.weight
        if self.num_rows is not None:
            share = int(self.num_rows * self.weight) / max(1, self.num_rows)
        return share * self.passes if self.passes else None

    def to_cells(self) -> dict[str, str]:
        """As ``SourceUse.to_cells``."""
        about_passes = "about " if self.is_estimate else ""
        about = "about " if self.num_rows is None and self.weight % 1 else about_passes
        return {
            "weight": f"{self.weight:g}",
            "passes over the taken rows": f"{about_passes}{self.passes:.3g}" if self.passes else "unknown",
            "epochs": f"{about}{self.epochs:.3g}" if self.passes else "unknown",
        }


_Uses = Mapping[str, SourceUse | WeightedUse]


def with_sources(estimate: JobEstimate, uses: _Uses) -> JobEstimate:
    """Return an estimate with the table of sources."""
    table = _build_table(uses)
    values = {name: {**use._asdict(), "epochs": use.epochs} for name, use in uses.items()}
    return replace(
        estimate,
        tables=(*estimate.tables[:-1], table, *estimate.tables[-1:]),  # a problem refers to the last one
        values={**estimate.values, "sources": values},
        epochs={name: use.epochs for name, use in uses.items() if use.epochs},
    )


def report_sources(task: Task, uses: _Uses) -> None:
    """Add the table of sources to a training's report."""
    table = _build_table(uses)
    task.report.table(TITLE, columns=table.columns, rows=table.rows)


def _build_table(uses: _Uses) -> EstimateTable:
    cells = [{"source": name, **use.to_cells()} for name, use in uses.items()]
    rows = tuple(tuple(each.values()) for each in cells)
    return EstimateTable(title=TITLE.lower(), columns=tuple(cells[0] if cells else ()), rows=rows)


def select_files(source: str, files: Mapping[str, str]) -> dict[str, str]:
    """Return the files of an input, as name -> URL, that the source ``INPUT`` or ``INPUT/FOLDER`` has."""
    input_name, _, folder = source.partition("/")
    if not folder:
        return dict(files)
    return {name: url for name, url in files.items() if f"{input_name}/{name}".split("/")[-2] == folder}


def identify(source: str, files: Mapping[str, str], default: str) -> SourceKey:
    """Return the key of a source, given the files of its input, and a name in case it has none."""
    return frozenset(select_files(source, files).values() or [default])


def count_tokens(mixture: StagedMixture, samples: Iterable[range], seq_len: int) -> dict[str, int]:
    """Return the tokens of each source in some ranges of samples."""
    counts: Counter[str] = Counter()
    for each in samples:
        counts.update(mixture.counts(each.stop))
        counts.subtract(mixture.counts(each.start))
    return {name: count * seq_len for name, count in counts.items()}
