"""CPU time and memory of `--output FILE --keep-columns` after `dedup`, at one size and ten times that.

    python -m tools.bench.output_table                # 500,000 and 5,000,000 rows of Parquet
    python -m tools.bench.output_table --rows 50000

The table has an integer id, a sentence of random words, a category, a score, a date, a timestamp and a list.
A tenth of its sentences are copies. The cost of the file is the CPU time of `resume --output` less that of
a plain `resume`. pyarrow checks that the file has the input's rows and types.

Results, from single measurements on two busy cores, with 150 bytes of text in a row:

                 CPU seconds        largest process
    rows         dedup  the file    dedup   the file
    500,000      17.4   4.6         327 MB  253 MB
    5,000,000    151.5  44.6        735 MB  472 MB

The rows are read once. If a column or a wider type first appears after 4 MB of rows, they are read twice.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from tools.lib.program import TOKENMILL, Row, new_parser, new_row, report, timed_row, work_folder

MAX_SHARE = 1 / 3
"""Of the deduplication's CPU time."""
MAX_GROWTH = 12
MAX_MEMORY_MB = 1000
GROUP_ROWS = 50_000


class Usage(NamedTuple):
    """The CPU time of a command with its child processes, and the memory of the largest process."""

    seconds: float
    memory_mb: float


def run_command(work: Path, *words: str) -> Usage:
    """Run tokenmill, and return what it has used."""
    command = [TOKENMILL, *words, "--executor", "local", "--quiet"]
    with subprocess.Popen(command, cwd=work, stdout=sys.stderr) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise subprocess.CalledProcessError(os.waitstatus_to_exitcode(status), command)
    return Usage(usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / 1e6)


def build_group(start: int, num_rows: int) -> pa.Table:
    """Return the rows from an id on."""
    random = np.random.default_rng(start)
    words = ["".join(map(chr, letters)) for letters in random.integers(97, 123, (5000, 5))]
    texts = [
        " ".join(words[index] for index in row) for row in random.integers(0, 5000, (num_rows, 25)).tolist()
    ]
    ids = np.arange(start, start + num_rows)
    return pa.table(
        {
            "id": ids,
            "text": [texts[row - 1 if row % 10 == 9 else row] for row in range(num_rows)],
            "category": [words[row % 20] for row in range(num_rows)],
            "score": random.random(num_rows),
            "day": pa.array(19_000 + ids % 1000, pa.int32()).cast(pa.date32()),
            "at": pa.array(1_700_000_000_000 + 1001 * ids, pa.timestamp("ms", "UTC")),
            "tags": [words[row % 7 : row % 7 + row % 3] for row in range(num_rows)],
        }
    )


def count_right_rows(given: Path, written: Path) -> int:
    """Return how many written rows are in batches that equal the input's rows with the same ids."""
    source = pq.ParquetFile(given)
    count = 0
    for batch in pq.ParquetFile(written).iter_batches(GROUP_ROWS):
        ids = batch["id"].to_numpy()
        first = ids[0] // GROUP_ROWS
        expected = source.read_row_groups(range(first, ids[-1] // GROUP_ROWS + 1))
        if expected.take(ids - first * GROUP_ROWS).equals(pa.table(batch)):
            count += len(ids)
    return count


def measure(num_rows: int, work: Path) -> tuple[float, list[Row]]:
    """Return the CPU seconds of the file, and the rows of the report for one size."""
    with pq.ParquetWriter(work / "in.parquet", build_group(0, 10).schema) as writer:
        for start in range(0, num_rows, GROUP_ROWS):
            writer.write_table(build_group(start, min(GROUP_ROWS, num_rows - start)))
    dedup = run_command(work, "run", "dedup", "--data", "in.parquet", "--run-dir", "run")
    idle = run_command(work, "resume", "run")
    output = run_command(work, "resume", "run", "--output", "out.parquet", "--keep-columns")
    seconds = output.seconds - idle.seconds
    num_right = count_right_rows(work / "in.parquet", work / "out.parquet")
    size = f"{num_rows:,} rows"
    return seconds, [
        timed_row(
            f"--output against dedup, {size}",
            seconds,
            "CPU s",
            2,
            peer=round(dedup.seconds, 2),
            ratio=round(seconds / dedup.seconds, 3),
            at_most=round(MAX_SHARE, 3),
        ),
        new_row(f"memory of --output, {size}", output.memory_mb, "MB", 0, at_most=MAX_MEMORY_MB),
        new_row(f"memory of dedup, {size}", dedup.memory_mb, "MB", 0, at_most=MAX_MEMORY_MB),
        new_row(f"equal to the input, {size}", num_right, "rows", ok=num_right == num_rows - num_rows // 10),
    ]


def measure_sizes(num_rows: int, factor: int) -> Iterator[Row]:
    """Yield the rows of both sizes, and the growth between them."""
    with work_folder() as work:
        small, rows = measure(num_rows, work)
    yield from rows
    if factor == 1:
        return
    with work_folder() as work:
        large, rows = measure(factor * num_rows, work)
    yield from rows
    limit = MAX_GROWTH * factor / 10
    yield timed_row(
        f"CPU time of --output for {factor} times the rows", large / small, "times", 1, at_most=limit
    )


def main() -> int:
    """Measure both sizes."""
    parser = new_parser(__doc__)
    parser.add_argument("--rows", type=int, default=500_000, help="of the smaller table")
    parser.add_argument("--factor", type=int, default=10, help="of the larger table; 1 leaves it out")
    options = parser.parse_args()
    return report("output_table", list(measure_sizes(options.rows, options.factor)), table=True)


if __name__ == "__main__":
    sys.exit(main())
