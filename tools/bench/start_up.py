"""Compare the CPU time of a warm `web` on one small archive with that of release 0.5.0.

    python -m tools.bench.start_up CRAWL/00000.warc.gz lid.176.ftz

The two take turns, after a run each that compiles. The time is that of all processes, with two workers.
"""

import os
import statistics
import subprocess
import sys
from pathlib import Path

from tools.lib.program import TOOLS, new_parser, new_row, report, work_folder
from tools.lib.releases.history import RELEASES, unpack
from tools.lib.runs import PROCESSES, identical_row, manifest_checksums, print_versions

RELEASE = next(each for each in RELEASES if each.name == "0.5")


def measure(checkout: Path, run: Path, inputs: list[str]) -> float:
    """Return the CPU seconds of a run with the code of a checkout."""
    before = os.times()
    command = [
        sys.executable,
        "-m",
        "tokenmill.cli",
        "run",
        "web",
        "--run-dir",
        str(run),
        *inputs,
        *PROCESSES,
    ]
    variables = {**os.environ, "PYTHONPATH": str(checkout / "src"), "PYTHONDONTWRITEBYTECODE": ""}
    subprocess.run(command, env=variables, cwd=checkout, check=True, capture_output=True)
    after = os.times()
    return after.children_user + after.children_system - before.children_user - before.children_system


def main() -> int:
    """Print the table and the JSON line."""
    parser = new_parser(__doc__)
    parser.add_argument("archive", type=Path, help="a WARC file of some megabytes")
    parser.add_argument("model", type=Path, help="lid.176.ftz")
    parser.add_argument("--repeats", type=int, default=3, help="runs of each (%(default)s)")
    options = parser.parse_args()
    print_versions()
    inputs = [
        f"--set=inputs.crawl={options.archive.resolve()}",
        f"--set=inputs.language_model={options.model.resolve()}",
    ]
    with work_folder() as work:
        unpack(TOOLS.parent, RELEASE, work / "release")
        checkouts = {"now": TOOLS.parent, "before": work / "release"}
        times: dict[str, list[float]] = {name: [] for name in checkouts}
        for number in range(1 + options.repeats):
            for name, checkout in checkouts.items():
                times[name].append(measure(checkout, work / f"{name}{number}", inputs))
        files = identical_row(
            "the same files", manifest_checksums(work / "now1"), manifest_checksums(work / "before1")
        )
    now, before = (statistics.median(times[name][1:]) for name in checkouts)
    row = new_row(
        "warm web", now, "CPU s", 2, peer=round(before, 2), ratio=round(now / before, 3), at_most=0.4
    )
    return report("bench/start_up", [row, files], table=True)


if __name__ == "__main__":
    sys.exit(main())
