"""Write and read the binary files that hold a training job's metric curves.

Rank 0 writes a row for every step, restart, rollback and checkpoint. The report and the web UI read the rows,
even while training runs.

    <job>/curves/<number of the attempt>-<attempt>-<number of the file>.rows

Version 1 is a line of JSON, ``{"format": 1, "metrics": [NAME, ...]}``, followed by little-endian rows:

    step, time, consumed_tokens, first_sample    float64 each; the time in seconds since the epoch
    kind                                         int32, a ``RowKind``
    values                                       float32 for each metric

NaN means that a value was not measured, and infinity that it was not finite. Rows are binary because parsing
a million steps from JSON would be too slow for a web page. An object store cannot append, so rank 0 replaces
the newest file with a longer one, and a reader fetches only the new end. ``metrics.jsonl`` remains the exact
record of the logged steps that were kept.
"""

import enum
import json
import math
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.errors import FormatError, VersionError
from tokenmill.operations.curves.logged_steps import on_usual_sample

FORMAT_VERSION = 1
AXES = ("step", "time", "consumed_tokens", "first_sample")
"""The columns that can serve as the x axis. They are float64, whereas the metrics are float32."""
_MAX_ROWS = 4096
"""Maximum rows per file. More would make every rewrite of the file slower, and fewer would add files."""
_MAX_FILE_BYTES = 1 << 28
_MAX_HEADER_BYTES = 1 << 16
_TAIL_BYTES = 1 << 21
"""Bytes at the end of a file that are searched for a metric's last value: about ten thousand steps."""
_NUM_TAIL_FILES = 4
HELDOUT_SAMPLE = "heldout_sequences"
"""Column with the size of the sample for ``heldout_loss``. It is stored like a metric but not plotted."""
_SETTINGS = frozenset({"seq_len", "usual_heldout_sequences", "heldout_examples", "peak_learning_rate"})
"""Numeric keys of a logged record that are options rather than metrics, and so are not stored."""


class RowKind(enum.IntEnum):
    """The kind of event that a row records.

    A ``START`` or ``ROLLBACK`` row invalidates all earlier rows with a higher step.
    """

    STEP = 0
    START = 1
    ROLLBACK = 2
    CHECKPOINT = 3


@dataclass(frozen=True)
class CurveRows:
    """Consecutive rows that have the same metrics."""

    metrics: tuple[str, ...]
    rows: NDArray[Any]
    """A NumPy structured array with the fields of the file format."""

    @property
    def header(self) -> bytes:
        """The JSON header line of a file that holds these rows."""
        return storage.dump_json({"format": FORMAT_VERSION, "metrics": self.metrics})

    def column(self, name: str) -> NDArray[Any]:
        """Return the values of an axis or a metric. They are all NaN if these rows lack the metric."""
        if name in AXES:
            return self.rows[name]
        if name in self.metrics:
            return self.rows["values"][:, self.metrics.index(name)]
        return np.full(len(self.rows), np.nan, np.float32)


def _row_dtype(num_metrics: int) -> np.dtype[Any]:
    return np.dtype([*((name, "<f8") for name in AXES), ("kind", "<i4"), ("values", "<f4", (num_metrics,))])


def rows_of_records(records: Sequence[Mapping[str, Any]], metrics: Iterable[str] = ()) -> CurveRows:
    """Convert logged records to ``STEP`` rows, with columns for ``metrics`` and all other numeric keys."""
    records = [on_usual_sample(record) for record in records]
    columns = {name: _numbers_of(records, name) for name in set().union(*records) - _SETTINGS}
    measured = {name for name, values in columns.items() if not np.isnan(values).all()}
    names = tuple(sorted(measured.union(metrics) - set(AXES)))
    rows = np.zeros(len(records), _row_dtype(len(names)))
    for name in AXES:
        rows[name] = columns.get(name, np.nan)
    with np.errstate(over="ignore"):
        for index, name in enumerate(names):
            rows["values"][:, index] = columns.get(name, np.nan)
    return CurveRows(names, rows)


def _numbers_of(records: Sequence[Mapping[str, Any]], name: str) -> NDArray[np.float64]:
    values = [record.get(name) for record in records]
    try:
        return np.fromiter(values, np.float64, len(values))  # None becomes NaN
    except (TypeError, ValueError):  # such as an MFU that is "unknown", or samples
        return np.array([value if isinstance(value, int | float) else None for value in values], np.float64)


def list_curve_files(job_url: str) -> list[str]:
    """Return the URLs of a job's curve files, oldest first."""
    folder = storage.join(job_url, "curves")
    return [storage.join(folder, name) for name in storage.list_names(folder) if name.endswith(".rows")]


def copy_curve_files(source_url: str, job_url: str) -> None:
    """Copy the curve files that a job lacks from the earlier job that it continues."""
    existing_urls = set(list_curve_files(job_url))
    for url in list_curve_files(source_url):
        copy_url = storage.join(job_url, "curves", url.rpartition("/")[2])
        if copy_url not in existing_urls:
            storage.write_atomic(copy_url, storage.read_bytes(url), durable=False)


def read_curve_file(url: str, known: CurveRows | None = None) -> CurveRows:
    """Return the rows of a curve file. Rows that are ``known`` from an earlier call are not read again.

    Raises:
        InputError: the file cannot be read.
        FormatError: the file is damaged, for example by a node crash.
        VersionError: a later release has written the file.
    """
    if known is not None:
        # Start at the last known byte, since S3 rejects a range that starts at the end of the file.
        last_known_byte = len(known.header) + known.rows.nbytes - 1
        data = storage.read_range(url, last_known_byte, _MAX_FILE_BYTES).data[1:]
        new_rows = np.frombuffer(data, known.rows.dtype, len(data) // known.rows.itemsize)
        return CurveRows(known.metrics, np.concatenate([known.rows, new_rows])) if len(new_rows) else known
    data = storage.read_bytes(url)
    try:
        header_bytes = data.index(b"\n") + 1
        header = json.loads(data[:header_bytes])
        if header["format"] <= FORMAT_VERSION:
            metrics = tuple(header["metrics"])
            return CurveRows(metrics, np.frombuffer(data, _row_dtype(len(metrics)), offset=header_bytes))
    except (ValueError, KeyError, TypeError) as error:
        raise FormatError("a curve file is damaged", where=url, got=f"{len(data):,} bytes") from error
    raise VersionError(
        "a curve file was written by a newer release of tokenmill",
        where=url,
        expected=f"version {FORMAT_VERSION}",
        got=str(header["format"]),
        fix="upgrade tokenmill",
    )


def read_last_values(job_url: str) -> dict[str, float]:
    """Return the last finite value of each metric, searching only the ends of a job's newest files."""
    last_values: dict[str, float] = {}
    for url in reversed(list_curve_files(job_url)[-_NUM_TAIL_FILES:]):
        head = storage.read_range(url, 0, _MAX_HEADER_BYTES)
        header_line, newline, _ = head.data.partition(b"\n")
        if not newline:  # a new file may still be empty
            continue
        header = json.loads(header_line)
        # Skip a file of a later format, and a file whose metrics were all found in newer files.
        if header["format"] > FORMAT_VERSION or last_values.keys() >= set(header["metrics"]):
            continue

        # Read the rows in about the last ``_TAIL_BYTES``. Start one byte early, since S3 rejects a range that
        # starts at the end of the file.
        dtype = _row_dtype(len(header["metrics"]))
        header_bytes = len(header_line) + 1
        num_skipped_rows = max(0, head.num_bytes - header_bytes - _TAIL_BYTES) // dtype.itemsize
        tail_start = header_bytes + num_skipped_rows * dtype.itemsize
        data = storage.read_range(url, tail_start - 1, 2 * _TAIL_BYTES).data[1:]
        rows = CurveRows(tuple(header["metrics"]), np.frombuffer(data, dtype, len(data) // dtype.itemsize))
        for metric in header["metrics"]:
            values = rows.column(metric)
            finite_values = values[np.isfinite(values)]
            if len(finite_values):
                last_values.setdefault(metric, float(finite_values[-1]))
    return last_values


class CurveWriter:
    """Collects the curve rows of one attempt, and stores them when ``write`` is called.

    The writer is not thread-safe.

    Args:
        job_url: the job's folder.
        attempt: the attempt's name.
        first_step: the number of steps that are done when the attempt starts.
        records: the steps logged so far. They fill gaps in the curve files, which come from a lost file or
            from an attempt that wrote no curves.
    """

    def __init__(
        self, job_url: str, attempt: str, first_step: int, records: Sequence[Mapping[str, Any]] = ()
    ) -> None:
        self._job_url = job_url
        self._attempt = attempt
        self._first_step = first_step
        self._records = list(records)
        self._prefix = ""
        """The start of the URLs of this attempt's files. It is empty until the first ``write``."""
        self._pending: list[tuple[RowKind, Mapping[str, Any]]] = []
        self._file_number = 0
        self._written = rows_of_records([])
        """The rows in the current file."""
        self.add(RowKind.START, first_step, {})

    def add(self, kind: RowKind, step: int, values: Mapping[str, Any]) -> None:
        """Buffer a row. It gets the current time unless ``values`` has a ``time``."""
        numbers = {
            name: value if math.isfinite(value) else math.inf
            for name, value in values.items()
            if isinstance(value, int | float)
        }
        self._pending.append((kind, {"time": time.time(), **numbers, "step": step}))

    def write(self) -> None:
        """Store the buffered rows. If the storage fails, they are kept for the next call."""
        if not self._prefix:
            self._follow_earlier_files()
        while self._pending:
            kinds, records = zip(*self._pending[:_MAX_ROWS], strict=True)
            new = rows_of_records(records, self._written.metrics)
            new.rows["kind"] = kinds
            self._append(new)
            del self._pending[:_MAX_ROWS]

    def _append(self, new: CurveRows) -> None:
        """Add rows to the current file, or start a new file if it is full or the metrics differ."""
        current = self._written
        fits = new.metrics == current.metrics and len(current.rows) + len(new.rows) <= _MAX_ROWS
        needs_next_file = not fits and len(current.rows) > 0
        file_number = self._file_number + 1 if needs_next_file else self._file_number
        content = CurveRows(new.metrics, np.concatenate([current.rows, new.rows])) if fits else new
        url = f"{self._prefix}-{file_number:06d}.rows"
        storage.write_atomic(url, content.header + content.rows.tobytes(), durable=False)
        self._file_number = file_number
        self._written = content

    def _follow_earlier_files(self) -> None:
        """Choose file names that sort after those of earlier attempts, and buffer the missing steps."""
        urls = list_curve_files(self._job_url)
        saved_step = _find_checkpoint(urls, self._first_step)
        if saved_step < self._first_step:  # the steps since then were made elsewhere, or their rows are lost
            missing = [record for record in self._records if record["step"] > saved_step]
            self._pending[:0] = [(RowKind.STEP, record) for record in missing]
            if urls:
                # This row invalidates the stored rows after ``saved_step``, which the missing steps replace.
                self._pending.insert(0, (RowKind.START, {"step": saved_step}))
        self._records = []
        attempt_number = 0
        if urls:
            newest_name = urls[-1].rpartition("/")[2]
            attempt_number = int(newest_name.partition("-")[0]) + 1
        self._prefix = storage.join(self._job_url, "curves", f"{attempt_number:05d}-{self._attempt}")


def _find_checkpoint(urls: Sequence[str], max_step: int) -> float:
    """Return the latest step up to ``max_step`` at which a checkpoint was saved or loaded, or else 0.

    Damaged files are skipped.
    """
    for url in reversed(urls):
        try:
            rows = read_curve_file(url).rows
        except FormatError:
            continue
        # Every row other than a step row is at a step that was saved or loaded.
        steps = rows["step"][(rows["kind"] != RowKind.STEP) & (rows["step"] <= max_step)]
        if len(steps):
            return float(steps[-1])
    return 0.0
