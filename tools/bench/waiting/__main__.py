"""Measure the times that a person waits for, against release 0.5.0, transformers and llama.cpp.

    python -m tools.bench.waiting SmolLM2-135M-Instruct CRAWL/00000.warc.gz --llama-cpp BUILD/bin
    python -m tools.bench.waiting SmolLM2-135M-Instruct CRAWL/00000.warc.gz --only web first-token

The rows compare wall time, so the machine must be idle. Beside the release, both sides run from new copies
of their files, with Python's bytecode. tools.bench.inference says how to build llama.cpp.
"""

import compileall
import shutil
import subprocess
import sys
from pathlib import Path

from tools.bench.waiting import cold, first_token, jobs
from tools.lib.program import ROOT, Row, format_row, machine, new_parser, report, work_folder
from tools.lib.releases.history import RELEASES, unpack

RELEASE = next(each for each in RELEASES if each.name == "0.5")
AREAS = ("quickstart", "web", "jobs", "first-token")


def copy_checkouts(work: Path) -> dict[str, Path]:
    """Return copies of this checkout and of the release, neither with a compiled kernel."""
    checkouts = {"now": work / "now", "before": work / "before"}
    unpack(ROOT, RELEASE, checkouts["before"], paths=["."])
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=ROOT, text=True).split("\0"):
        if (ROOT / name).is_file():
            (checkouts["now"] / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, checkouts["now"] / name)
    for checkout in checkouts.values():
        compileall.compile_dir(checkout / "src", quiet=1)
    return checkouts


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
        checkouts = copy_checkouts(work)
        areas = {
            "quickstart": lambda: cold.quickstart_rows(checkouts, work),
            "web": lambda: cold.web_rows(checkouts, work, options.archive.resolve()),
            "jobs": lambda: jobs.rows(checkouts, work, model, options.rounds),
            "first-token": lambda: first_token.rows(work, model, options.rounds, options.llama_cpp),
        }
        for name in options.only:
            measured = areas[name]()
            print("\n".join(map(format_row, measured)), flush=True)
            rows += measured
    return report("bench/waiting", rows)


if __name__ == "__main__":
    sys.exit(main())
