"""Measure ``import tokenmill``, and the first use of its functions, each in new processes.

python -m tools.bench.import_time               # the median of 5 processes; the import must take under 0.1 s
python -m tools.bench.import_time --repeats 21

Results:

`import tokenmill` takes 26 ms on two busy EPYC cores.
"""

import statistics
import subprocess
import sys

from tools.lib.program import machine, new_parser, new_row, report

MAX_IMPORT_MS = 100
FUNCTIONS = ("open_run", "run", "read_documents", "evaluate", "load_model")
PROGRAM = """
import time
began = time.perf_counter()
import tokenmill
{use}
print(1000 * (time.perf_counter() - began))
"""


def measure_ms(use: str, repeats: int) -> float:
    """Return the median wall time of the import and a statement, after one run that fills the caches."""
    command = [sys.executable, "-c", PROGRAM.format(use=use)]
    times = [float(subprocess.check_output(command)) for _ in range(repeats + 1)]
    return statistics.median(times[1:])


def main() -> int:
    """Print a row for the import, and one for each function."""
    parser = new_parser(__doc__)
    parser.add_argument("--repeats", type=int, default=5, help="processes for each row")
    repeats = parser.parse_args().repeats
    if repeats < 1:
        parser.error(f"--repeats must be 1 or more, not {repeats}")
    print(machine())
    rows = [new_row("import tokenmill", measure_ms("", repeats), "ms", 1, at_most=MAX_IMPORT_MS)]
    rows += [new_row(f"with {name}", measure_ms(f"tokenmill.{name}", repeats), "ms", 0) for name in FUNCTIONS]
    return report("import_time", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
