"""Time of the jobs of the recipe publish at one size and ten times that; the peer is the job's workload.

The destination is a local folder. Each copy of the input becomes one Parquet file.

Results:

`python -m tools.bench.publish DATA/text/books.jsonl.gz` publishes to a local folder. On two busy EPYC cores,
417 MB in 400 Parquet files take 12.5 s to survey, 42.7 s to write and 6.4 s to upload, summed over the
shards. `plan` assumes 20 s per GB for the upload. At that rate 19 TB, about 15T tokens, are 1,233 shards of
five minutes for a folder. For the Hub they are 200 shards of 32 minutes, and then 3.2 hours of commits. These
are extrapolations, which assume that disks and network give each task 50 MB/s.
"""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tools.lib.program import TOKENMILL, Row, new_parser, new_row, report, work_folder

from tokenmill.run_folder.jobs.sizes import measured_input
from tokenmill.run_folder.reading import folders_of


def measure(file: Path, num_copies: int, work: Path) -> Iterator[Row]:
    """Publish copies of a file, and yield the seconds of each job's shards."""
    (work / "in").mkdir()
    for number in range(num_copies):
        shutil.copyfile(file, work / "in" / f"{number}-{file.name}")
    command = [TOKENMILL, "run", "publish", "--run-dir", "run", "--executor", "local", "--quiet"]
    command += ["--set", "inputs.documents=in", "--set", "jobs.publish.config.folder=out"]
    command += ["--set", f"jobs.parquet.sharding.target_bytes={file.stat().st_size}"]
    subprocess.run(command, cwd=work, check=True, stdout=sys.stderr)
    for name, folder in folders_of(str(work / "run")).items():
        workload = folder.job.workload
        num_bytes = folder.planned_bytes(measured_input(folder.job))
        seconds = sum(commit["seconds"] for commit in folder.commits())
        declared = round(workload.seconds(num_bytes), 3) if workload and workload.seconds_per_gb else None
        yield new_row(f"{name}, {num_copies} files, {num_bytes / 1e6:.0f} MB", seconds, "s", 3, peer=declared)


def main() -> int:
    """Measure both sizes."""
    parser = new_parser(__doc__)
    parser.add_argument("file", type=Path, help="documents")
    parser.add_argument("--copies", type=int, default=40, help="of the file, at the smaller size")
    options = parser.parse_args()
    rows: list[Row] = []
    for num_copies in (options.copies, 10 * options.copies):
        with work_folder() as work:
            rows += measure(options.file, num_copies, work)
    return report("publish", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
