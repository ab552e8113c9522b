"""Poll the curves of a training job, reading only what is new each time.

The web UI, the report and sweeps read curves through ``CurveReader``. It normally reads the binary curve
files. It falls back to the logged steps (``metrics.jsonl``, or the parts of it that were saved with
checkpoints) in two cases. A job may have written no curve files. And a complete job may have damaged
curve files, since they are not written durably.
"""

import json
import math
import os
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from tokenmill import storage
from tokenmill.errors import FormatError
from tokenmill.operations.curves.curve_files import (
    CurveRows,
    list_curve_files,
    read_curve_file,
    rows_of_records,
)
from tokenmill.operations.curves.history import Curves
from tokenmill.operations.curves.logged_steps import list_step_files
from tokenmill.operations.curves.scores import read_score_curves
from tokenmill.run_folder.ledger import JobFolder

_BLOCK_BYTES = 1 << 20
"""Bytes of JSON lines that are parsed at once. Their Python objects take ten times as much memory."""
_NUM_REMOTE_THREADS = 16


class CurveReader:
    """Polls the curves of a job. The reader is not thread-safe.

    Attributes:
        problems: a message for each file that could not be read completely, by URL.
        is_behind: whether the last poll ran out of time, so that the next poll will return more steps.
    """

    def __init__(self, folder: JobFolder) -> None:
        self._folder = folder
        self._has_checked_curve_files = False
        self._are_curve_files_damaged = False
        self._reset()

    def _reset(self) -> None:
        """Forget all rows, so that the next poll reads the files from the beginning."""
        self._urls: list[str] = []
        self._parts: list[CurveRows] = []
        """The rows read so far: one entry for each curve file, or for each block of logged steps."""
        self._blocks: Iterator[CurveRows] = iter(())
        """The blocks of logged steps that have not been parsed yet."""
        self._curves = Curves([])
        self.problems: dict[str, str] = {}
        self.is_behind = False

    @property
    def num_bytes(self) -> int:
        """The memory that the rows read so far take, in bytes."""
        return sum(part.rows.nbytes for part in self._parts)

    def poll(self, max_seconds: float = math.inf) -> Curves:
        """Return the current curves. If nothing is new, this is the same object as last time.

        Args:
            max_seconds: time after which the parsing of logged steps pauses until the next poll.

        Raises:
            TokenmillError: the storage fails.
        """
        # Check the manifest before reading. Otherwise rows that were read just before the job ended would
        # look truncated.
        needs_check = not self._has_checked_curve_files and self._folder.manifest() is not None
        curve_files = [] if self._are_curve_files_damaged else list_curve_files(self._folder.url)
        urls = curve_files or list_step_files(self._folder)
        # Start over unless the files read so far are still the first ones in the list.
        if urls[: len(self._urls)] != self._urls:
            self._reset()
        if curve_files:
            self._read_curve_files(urls)
        else:
            self._read_step_files(urls, time.monotonic() + max_seconds)
        scores = read_score_curves(self._folder, {name for part in self._parts for name in part.metrics})
        num_rows = sum(len(part.rows) for part in self._parts)
        if num_rows != self._curves.num_rows or scores != self._curves.scores:
            self._curves = Curves(self._parts, scores)
        # Once the job is complete, check its curve files once, and fall back to the logged steps if they are
        # damaged.
        if needs_check and curve_files:
            self._are_curve_files_damaged = self._lacks_logged_steps()
            self._has_checked_curve_files = True
            if self._are_curve_files_damaged:
                return self.poll(max_seconds)
        return self._curves

    def _lacks_logged_steps(self) -> bool:
        """Return whether the curve files are damaged, or end before the last logged step."""
        urls = list_step_files(self._folder)
        if not urls:
            return False
        if self.problems:
            return True
        with storage.open_input(urls[-1]) as file:
            file_bytes = file.seek(0, os.SEEK_END)
            file.seek(max(0, file_bytes - _BLOCK_BYTES))
            last_line = file.read().rstrip().rpartition(b"\n")[2]
        try:
            return bool(self._curves.column("step").max(initial=-1) < json.loads(last_line)["step"])
        except (ValueError, KeyError, TypeError):  # the logged steps are damaged too, so keep the curve files
            return False

    def _read_curve_files(self, urls: list[str]) -> None:
        """Read the new rows of the newest known curve file, and all new files."""
        if self._parts and self._urls[-1] not in self.problems:  # only the newest file grows
            self._parts[-1] = read_curve_file(self._urls[-1], self._parts[-1])
        new_urls = urls[len(self._urls) :]
        with ThreadPoolExecutor(_NUM_REMOTE_THREADS) as pool:
            read_all = map if storage.is_local(self._folder.url) else pool.map
            self._parts += list(read_all(self._read_or_leave_out, new_urls))
        self._urls = urls

    def _read_or_leave_out(self, url: str) -> CurveRows:
        """Read a curve file. A damaged file is noted in ``problems``, and gives no rows."""
        try:
            return read_curve_file(url)
        except FormatError as error:
            self.problems[url] = f"The curves may lack steps, since {error.what}: {url}"
            return rows_of_records([])

    def _read_step_files(self, urls: list[str], deadline: float) -> None:
        """Parse the logged steps in new files until ``deadline``, continuing where the last poll paused."""
        if not self.is_behind:
            self._blocks = self._parse_files(urls[len(self._urls) :])
            self._urls = urls
        self.is_behind = True
        try:
            for block in self._blocks:
                # The file of an interrupted attempt may overlap with the files of the next attempt.
                last_step = self._parts[-1].rows["step"][-1] if self._parts else -1
                new_rows = block.rows[block.rows["step"] > last_step]
                if len(new_rows):
                    self._parts.append(CurveRows(block.metrics, new_rows))
                if time.monotonic() > deadline:
                    return
        except BaseException:
            self._reset()  # the generator has ended, so the next poll would miss the remaining steps
            raise
        self.is_behind = False

    def _parse_files(self, urls: Sequence[str]) -> Iterator[CurveRows]:
        for url in urls:
            with storage.open_input(url) as file:
                # The call of `readline` completes the block's last line.
                while data := file.read(_BLOCK_BYTES) + file.readline():
                    records = self._parse_lines(data, url)
                    yield rows_of_records([record for record in records if isinstance(record, dict)])

    def _parse_lines(self, data: bytes, url: str) -> Iterator[object]:
        import orjson  # imported here, since the training package imports this module without orjson

        for line in filter(bytes.strip, data.split(b"\n")):
            try:
                yield orjson.loads(line)
            except orjson.JSONDecodeError:
                try:
                    yield json.loads(line)  # Python writes NaN, which orjson refuses
                except ValueError:
                    self.problems[url] = f"The curves lack steps, since some lines are not JSON: {url}"
