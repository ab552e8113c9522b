"""Counters, report figures and progress reporting for jobs.

A counter is a number under a slash-separated name, for example ``filter.gopher/dropped/too_short``. Counters
are merged upward: pipeline block (such as a filter) -> task -> job -> recipe. They are summed, except that a
name ending in ``_max`` or ``_min`` keeps the maximum or minimum.

>>> total = Counters({"documents": 2, "length_max": 5})
>>> total.merge({"documents": 3, "length_max": 4})
>>> total.values
{'documents': 5, 'length_max': 5}
"""

import json
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

Number = int | float
STATUS_SECONDS = 5.0
"""Interval between two progress reports of a task. Each report is a write to the run's storage."""
_MIN_MEASURED_SECONDS = 2.0
"""Minimum time over which the speed is measured before an ETA is reported."""
_FIRST_REPORT_SECONDS = 2.0
"""Delay before the first progress report, so that short shards cause no write."""
_WARNING_COLUMN = "warning"
"""The only column of a table of warnings. This is the stored form of a warning."""


class Counters:
    """Named counters, merged by sum, maximum or minimum."""

    def __init__(self, values: Mapping[str, Number] | None = None) -> None:
        self.values: dict[str, Number] = dict(values or {})

    def add(self, name: str, value: Number = 1) -> None:
        """Add a value to a counter, or keep the maximum or minimum if the counter's name says so."""
        old = self.values.get(name)
        if old is None:
            self.values[name] = value
        elif name.endswith("_max"):
            self.values[name] = max(old, value)
        elif name.endswith("_min"):
            self.values[name] = min(old, value)
        else:
            self.values[name] = old + value

    def merge(self, other: "Mapping[str, Number] | Counters") -> None:
        """Merge all values of another set of counters."""
        values = other.values if isinstance(other, Counters) else other
        for name, value in values.items():
            self.add(name, value)


@dataclass(kw_only=True)
class Report:
    """Figures that a job adds to the report, as plain values.

    Every figure is a mapping with ``kind`` and ``title``:

    * ``series``: ``x_label``, ``y_label``, ``lines``: {label: [[x, y], ...]}
    * ``table``: ``columns``: [str], ``rows``: [[value, ...]]
    * ``bars``: ``unit``, ``rows``: [[label, value], ...], and ``by_value`` if the largest is shown first
    * ``texts``: ``items``: [{"title": str, "text": str, "note": str}]

    Figures of shards with the same kind and title are joined: rows, points and items follow in shard order;
    ``bars`` with the same label add up.
    """

    figures: list[dict[str, Any]] = field(default_factory=list)
    """Figures in order of appearance."""

    def series(
        self, title: str, *, x_label: str, y_label: str, lines: Mapping[str, Sequence[Sequence[Number]]]
    ) -> None:
        """Add a line plot; each line is a sequence of (x, y)."""
        points = {label: [list(point) for point in line] for label, line in lines.items()}
        self.figures.append(
            {"kind": "series", "title": title, "x_label": x_label, "y_label": y_label, "lines": points}
        )

    def table(self, title: str, *, columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
        """Add a table."""
        self.figures.append(
            {"kind": "table", "title": title, "columns": list(columns), "rows": [list(row) for row in rows]}
        )

    def note(self, title: str, *texts: str) -> None:
        """Add sentences for the reader, as a table with one column.

        >>> report = Report()
        >>> report.note("Data", "Few rows.")
        >>> report.figures
        [{'kind': 'table', 'title': 'Data', 'columns': ['note'], 'rows': [['Few rows.']]}]
        """
        self.table(title, columns=["note"], rows=[[text] for text in texts])

    def warn(self, title: str, *texts: str) -> None:
        """Add warnings, which reach the terminal whatever their title. Without texts it adds nothing.

        A warning is for a right result on which the user may want to act. Within a job, use ``Task.warn``.

        >>> report = Report()
        >>> report.warn("Data", "Few rows.")
        >>> report.warn("Data", "Few rows.", "Short rows.")
        >>> [warning.text for warning in find_report_warnings(report.figures)]
        ['Few rows.', 'Short rows.']
        """
        if not texts:
            return
        earlier = [figure for figure in self.figures if is_warning(figure) and figure["title"] == title]
        if not earlier:
            self.table(title, columns=[_WARNING_COLUMN], rows=[])
        rows = (earlier or self.figures)[-1]["rows"]
        for text in texts:
            if [text] not in rows:
                rows.append([text])

    def bars(
        self, title: str, *, unit: str, rows: Sequence[tuple[str, Number]], by_value: bool = False
    ) -> None:
        """Add a bar chart from rows of (label, value).

        The bars are shown in the given order, or largest first with ``by_value``.
        """
        figure = {"kind": "bars", "title": title, "unit": unit, "rows": [list(row) for row in rows]}
        self.figures.append({**figure, "by_value": True} if by_value else figure)

    def texts(self, title: str, *, items: Sequence[Mapping[str, str]]) -> None:
        """Add text samples; each item has ``title``, ``text`` and, if useful, ``note``."""
        self.figures.append({"kind": "texts", "title": title, "items": [dict(item) for item in items]})

    def merge(self, figures: Sequence[Mapping[str, Any]], *, most_rows: int = 200) -> None:
        """Merge the figures of another shard into this report.

        A merged table or list of texts keeps at most ``most_rows`` rows or items.
        """
        for figure in figures:
            for existing in self.figures:
                if (existing["kind"], existing["title"]) == (figure["kind"], figure["title"]):
                    _merge_figure(existing, figure, most_rows)
                    break
            else:
                self.figures.append(json.loads(json.dumps(figure)))  # a deep copy


@dataclass(frozen=True, kw_only=True)
class ReportWarning:
    """One warning of a report."""

    title: str
    """The heading above the warning. It has no effect on where the warning is shown."""
    text: str


def is_warning(figure: Mapping[str, Any]) -> bool:
    """Return whether a figure holds warnings, as ``Report.warn`` stores them."""
    return bool(figure["kind"] == "table" and figure["columns"] == [_WARNING_COLUMN])


def find_report_warnings(figures: Iterable[Mapping[str, Any]]) -> list[ReportWarning]:
    """Return the distinct warnings among a report's figures, in their order."""
    warnings = [
        ReportWarning(title=figure["title"], text=str(text))
        for figure in figures
        if is_warning(figure)
        for (text,) in figure["rows"]
    ]
    return list(dict.fromkeys(warnings))


def _merge_figure(figure: dict[str, Any], other: Mapping[str, Any], max_rows: int) -> None:
    """Merge ``other`` into ``figure``, which has the same kind and title."""
    if figure["kind"] == "series":
        for label, line in other["lines"].items():
            figure["lines"].setdefault(label, []).extend(line)
    elif figure["kind"] == "bars":
        totals = dict(figure["rows"])
        for label, value in other["rows"]:
            totals[label] = totals.get(label, 0) + value
        figure["rows"] = [[label, value] for label, value in totals.items()]
    else:
        key = "rows" if figure["kind"] == "table" else "items"
        figure[key] = (figure[key] + list(other[key]))[:max_rows]


class Throttle:
    """Limits how often progress is reported: the first report is due at once, the next after ``seconds``.

    >>> throttle = Throttle(5.0, clock=iter([0.0, 1.0, 5.9, 6.0]).__next__)
    >>> throttle.is_due()
    True
    >>> throttle.restart()
    >>> throttle.is_due(), throttle.is_due()
    (False, True)
    """

    def __init__(self, seconds: float = STATUS_SECONDS, clock: Callable[[], float] = time.monotonic) -> None:
        self._seconds = seconds
        self._clock = clock
        self._due = -math.inf

    def is_due(self) -> bool:
        """Return whether the next report is due."""
        return self._clock() >= self._due

    def restart(self) -> None:
        """Start the interval until the next report.

        Call this after reporting, not before. Otherwise slow storage could leave no time for work.
        """
        self._due = self._clock() + self._seconds


class ProgressMeter:
    """Reports the progress of some work every few seconds, with an ETA from its mean speed.

    The speed is measured from the first result on, since the first result may have waited for imports and
    kernels.

    Args:
        report: called with the text, the seconds left and the share that is done. Unknown values are None.
        done: the amount of work that earlier attempts finished, which is not counted for the speed.
        clock: must be monotonic.

    >>> now = 0.0
    >>> meter = ProgressMeter(print, clock=lambda: now)
    >>> for now, done in ((9.0, 10), (13.0, 30)):
    ...     meter.update(f"{done} of 100 rows", done, 100)
    10 of 100 rows None 0.1
    30 of 100 rows 14.0 0.3
    """

    def __init__(
        self,
        report: Callable[[str, float | None, float | None], None],
        done: float = 0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._report = report
        self._done_before = done
        self._clock = clock
        self._first: tuple[float, float] | None = None  # time and amount done at the first result
        self._due = clock() + _FIRST_REPORT_SECONDS
        self._has_reported = False

    def is_due(self) -> bool:
        """Return whether ``update`` would report now, so that a hot loop can skip formatting its text."""
        return self._clock() >= self._due

    def update(self, text: str, done: float = 0, total: float = 0) -> None:
        """Report the progress if a report is due.

        ``done`` and ``total`` give the ETA. They can be in any unit, as long as it is the same for both.
        """
        now = self._clock()
        if self._first is None and done > self._done_before:
            self._first = (now, done)
        if not self.is_due():
            return
        start_time, start_done = self._first or (now, done)
        is_measured = now - start_time >= _MIN_MEASURED_SECONDS
        has_eta = is_measured and start_done < done < total
        left_seconds = (total - done) * (now - start_time) / (done - start_done) if has_eta else None
        self._report(text, left_seconds, done / total if 0 < done < total else None)
        self._has_reported = True
        # While the speed is not yet measured, report again sooner so that the ETA appears early.
        self._due = self._clock() + (STATUS_SECONDS if is_measured or not total else _MIN_MEASURED_SECONDS)

    def finish(self, text: str) -> None:
        """Replace the last progress line, if any, so that its ETA is not shown during later work."""
        if self._has_reported:
            self._report(text, None, None)
            self._has_reported = False


class Tracker(Protocol):
    """Receives the metrics of a training run."""

    def log(self, metrics: Mapping[str, Number], *, step: int) -> None:
        """Record metrics of one step."""

    def close(self) -> None:
        """Flush pending metrics and close the tracker."""


class NoTracker:
    """Tracker that discards metrics."""

    def log(self, metrics: Mapping[str, Number], *, step: int) -> None:
        """Do nothing."""

    def close(self) -> None:
        """Do nothing."""


def finite(value: float) -> float | None:
    """Return the number if it is finite, else None, since JSON has neither NaN nor infinity.

    >>> finite(1.5), finite(float("nan"))
    (1.5, None)
    """
    return value if math.isfinite(value) else None
