"""Measure whether a datatrove executor's run() gets slower with the number of earlier ones.

    python -m tools.bench.datatrove_loop --executors 96

A script submits one executor of 100 tasks for each dump to the fake SLURM of the tests, which starts none of
them. A time is the CPU time of the script's process, without that of the fake programs.
"""

import json
import os
import statistics
import subprocess
import sys
from pathlib import Path

from tools.lib.program import ROOT, new_parser, new_row, report, work_folder

SCRIPT = """
import atexit, json, pathlib, sys, time
from datatrove.executor import SlurmPipelineExecutor
from datatrove.pipeline.readers import JsonlReader
from datatrove.pipeline.writers import JsonlWriter

calls = []
atexit.register(lambda: pathlib.Path("times.json").write_text(json.dumps([calls, time.process_time()])))
for dump in range(int(sys.argv[1])):
    steps = [JsonlReader(f"in/{dump}"), JsonlWriter(f"out/{dump}")]
    # With one worker the fake's queue stays short; each of its programs reads all of it.
    executor = SlurmPipelineExecutor(steps, 100, "1:00:00", "cpu", workers=1, logging_dir=f"logs/{dump}")
    began = time.process_time()
    executor.run()
    calls.append(time.process_time() - began)
"""
NUM_COMPARED = 8


def measure(work: Path, num_executors: int) -> tuple[list[float], float]:
    """Return the seconds of each call of run(), and of the whole command."""
    (work / "script.py").write_text(SCRIPT)
    (work / "config.json").write_text(json.dumps({"max_running": 0}))
    programs = ROOT / "tests/fake_slurm/bin"
    variables = os.environ | {
        "PATH": f"{programs}:{os.environ['PATH']}",
        "FAKE_SLURM_STATE": str(work),
        "FAKE_SLURM_PYTHON": sys.executable,
    }
    command = [sys.executable, "-m", "tokenmill.cli"]
    words = ["datatrove", "script.py", "--run-dir", "run", "--detach", "--quiet", "--", str(num_executors)]
    try:
        subprocess.run([*command, *words], cwd=work, env=variables, check=True)
    finally:
        subprocess.run([*command, "cancel", "run"], cwd=work, env=variables, check=False, capture_output=True)
    calls, total = json.loads((work / "times.json").read_text())
    return calls, total


def main() -> int:
    """Print the rows and the JSON line."""
    parser = new_parser(__doc__)
    parser.add_argument("--executors", type=int, default=96, help="number of dumps")
    options = parser.parse_args()
    with work_folder() as work:
        calls, total = measure(work, options.executors)
    early = statistics.median(calls[:NUM_COMPARED])
    late = statistics.median(calls[-NUM_COMPARED:])
    rows = [
        new_row(f"run(), median of the first {NUM_COMPARED}", early, "CPU seconds", 3),
        new_row(f"run(), median of the last {NUM_COMPARED}", late, "CPU seconds", 3),
        new_row(f"the whole command, {options.executors} executors", total, "CPU seconds", 1),
    ]
    return report("datatrove_loop", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
