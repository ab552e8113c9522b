"""Measure the times that a person waits for. First tokens are compared with transformers and llama.cpp.

    python -m tools.bench.waiting SmolLM2-135M-Instruct CRAWL/00000.warc.gz --llama-cpp BUILD/bin
    python -m tools.bench.waiting SmolLM2-135M-Instruct CRAWL/00000.warc.gz --only web first-token

The rows compare wall time, so the machine must be idle. The recipes run from a new copy of this checkout,
with Python's bytecode. tools.bench.inference says how to build llama.cpp.
"""

import compileall
import shutil
import subprocess
import sys
from pathlib import Path

from tools.bench.waiting import cold, first_token, jobs
from tools.lib.program import ROOT, Row, format_row, machine, new_parser, report, work_folder

AREAS = ("web", "jobs", "first-token")


def copy_checkout(checkout: Path) -> Path:
    """Copy this checkout without its compiled kernels into a new folder, and return that folder."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=ROOT, text=True).split("\0"):
        if (ROOT / name).is_file():
            (checkout / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, checkout / name)
    compileall.compile_dir(checkout / "src", quiet=1)
    return checkout


def main() -> int:
    """Print the table and the JSON line."""
    parser = new_parser(__doc__)
    parser.add_argument("model", type=Path, help="a Hugging Face folder")
    parser.add_argument("archive", type=Path, help="a WARC file of about 4 MB")
    parser.add_argument("--llama-cpp", type=Path, help="folder with llama-completion")
    parser.add_argument("--only", nargs="+", choices=AREAS, default=AREAS, help="what to measure")
    parser.add_argument("--rounds", type=int, default=3, help="turns of the warm commands (%(default)s)")
    parser.add_argument("--folder", type=Path, help="a new folder in which to keep the runs and logs")
    options = parser.parse_args()
    print(machine())
    model = options.model.resolve()
    rows: list[Row] = []
    with work_folder(options.folder) as work:
        checkout = copy_checkout(work / "checkout")
        areas = {
            "web": lambda: cold.web_rows(checkout, work, options.archive.resolve()),
            "jobs": lambda: jobs.rows(checkout, work, model, options.rounds),
            "first-token": lambda: first_token.rows(work, model, options.rounds, options.llama_cpp),
        }
        for name in options.only:
            measured = areas[name]()
            print("\n".join(map(format_row, measured)), flush=True)
            rows += measured
    return report("bench/waiting", rows)


if __name__ == "__main__":
    sys.exit(main())
