"""Time and disk that `tokenmill plan` predicts, against the real run of the same recipe.

    python -m tools.bench.plan_summary own-model --set inputs.documents=docs --set budget.minutes=1

Use an idle machine whose kernels are compiled. The CPU time shows how far other load has stretched the run.
"""

import contextlib
import json
import resource
import subprocess
import sys
import time
from pathlib import Path

from tools.lib.program import TOKENMILL, Row, new_parser, report, timed_row, work_folder

MAX_FACTOR = 3.0
POLL_SECONDS = 0.5


def stored_bytes(folder: Path) -> int:
    """Return the bytes in a folder that a run is changing; hard links count once."""
    sizes = {}
    with contextlib.suppress(FileNotFoundError):
        for path in folder.rglob("*"):
            if path.is_file():
                stat = path.stat()
                sizes[stat.st_ino] = stat.st_size
    return sum(sizes.values())


def cpu_seconds() -> float:
    """Return the CPU time of all child processes that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def compare(work: str, planned: float, real: float, unit: str) -> Row:
    """Return a row whose value is the plan's, and whose peer is the run's."""
    limits = {"at_least": round(1 / MAX_FACTOR, 2), "at_most": MAX_FACTOR}
    return timed_row(work, planned, unit, 1, peer=round(real, 1), ratio=round(planned / real, 2), **limits)


def main() -> int:
    """Plan, run and compare; further options go to both commands."""
    parser = new_parser(__doc__)
    parser.add_argument("recipe")
    parser.add_argument("--work", type=Path, help="an empty folder, which is kept")
    options, rest = parser.parse_known_args()
    with work_folder(options.work) as folder:
        arguments = [options.recipe, "--run-dir", str(folder / "run"), *rest]
        plan = json.loads(subprocess.check_output([TOKENMILL, "plan", *arguments, "--json"]))["summary"]
        began = time.monotonic()
        cpu_before = cpu_seconds()
        peak_bytes = 0
        with subprocess.Popen([TOKENMILL, "run", *arguments, "--quiet"], stdout=sys.stderr) as run:
            while run.poll() is None:
                time.sleep(POLL_SECONDS)
                peak_bytes = max(peak_bytes, stored_bytes(folder))
        rows = [
            compare("wall time", plan["known_seconds"], time.monotonic() - began, "s"),
            compare("CPU time", 3600 * plan["core_hours"], cpu_seconds() - cpu_before, "s"),
            compare(f"peak disk of {options.recipe}", plan["disk_bytes"] / 1e6, peak_bytes / 1e6, "MB"),
        ]
    return run.returncode or report("plan_summary", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
