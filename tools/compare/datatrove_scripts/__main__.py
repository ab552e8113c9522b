"""Run datatrove's own example scripts with its executors and with `tokenmill datatrove`, and compare.

    python -m tools.compare.datatrove_scripts CHECKOUT --peer VENV/bin/python --tokenizer gpt2/tokenizer.json

VENV has datatrove[io,processing], spaCy, aiohttp and tokenmill, whose source is taken from this repository.
Both sides get the same copy of a script, with local paths, small sizes, seeds and a longer time limit for
extraction (examples.py). datatrove uses the script's own executor, with a local SLURM.
tokenmill runs it on processes and on SLURM, and each time loses a worker in the middle of a rank.

Outputs must be equal byte for byte, after gzip is unpacked. Filters are timed by datatrove's own statistics,
in CPU seconds. Their limit holds for all documents, without the loading of spaCy, which a worker pays once
whatever its ranks' size; the row beside it includes that. "The whole" is every process but SLURM's daemons,
in a further run without a kill, on the kind of executor that datatrove used. At these sizes, much of it is
start-up.

Results:

All output files equal those of datatrove's executors, although a worker is killed in each script. In
`fineweb.py` on busy EPYC cores, the four quality filters are 6.0 times as fast if the loading of spaCy
counts. All six filters are 1.8 times as fast, since those for URLs and languages stay datatrove's.
The four take 0.97 CPU seconds against 9.1, or 1.9 against 11.3 with loading. All six take 11.2 against 20.4.
docs/reference/performance.md has the whole scripts, which are slower.
"""

import argparse
import hashlib
import shutil
import subprocess
import sys
from pathlib import Path

from tools.bench.executors.cluster import become_subreaper
from tools.compare.datatrove_scripts.examples import EXAMPLES, PARTITIONS
from tools.compare.datatrove_scripts.results import Result, check_complete, judge, judge_whole
from tools.compare.datatrove_scripts.runs import HOOK, Lab
from tools.lib.cluster import running_cluster
from tools.lib.program import Row, exit_on_sigterm, format_row, new_parser, report, shared_data, work_folder
from tools.lib.runs import file_checksum, print_versions

EXECUTORS = ("processes", "slurm")
MARK = "datatrove_scripts"
"""The file by which this program knows a folder as its own, in which it may delete."""


def parse_arguments() -> argparse.Namespace:
    """Return the options."""
    parser = new_parser(__doc__)
    parser.add_argument("checkout", type=Path, help="of datatrove, with its folder examples")
    parser.add_argument("--peer", type=Path, required=True, help="Python with datatrove and tokenmill")
    parser.add_argument("--data", type=Path, default=shared_data(), help="with the crawl and its main texts")
    parser.add_argument("--language-model", type=Path, help="of fastText (DATA/lid/lid.176.ftz)")
    parser.add_argument("--tokenizer", type=Path, required=True, help="a tokenizer.json")
    parser.add_argument("--pages", type=int, default=400, help="for FineWeb (%(default)s)")
    parser.add_argument("--only", nargs="+", choices=EXAMPLES, default=list(EXAMPLES), help="scripts")
    parser.add_argument("--executors", nargs="*", choices=EXECUTORS, default=EXECUTORS, help="of tokenmill")
    parser.add_argument("--folder", type=Path, help="keeps all results; datatrove's are used again")
    args = parser.parse_args()
    args.language_model = args.language_model or args.data / "lid/lid.176.ftz"
    for path in (
        args.peer.with_name("tokenmill"),
        args.data / "crawl-data",
        args.language_model,
        args.tokenizer,
    ):
        if not path.exists():
            parser.error(f"{path} does not exist")
    if args.folder and any(args.folder.glob("*")) and not (args.folder / MARK).exists():
        parser.error(f"{args.folder} holds other files; give --folder a new or empty folder")
    return args


def prepare_input(lab: Lab, args: argparse.Namespace) -> str:
    """Write the inputs; returns what datatrove's results depend on, apart from the script."""
    folder = lab.folder / "input"
    shutil.rmtree(folder, ignore_errors=True)
    program = Path(__file__).with_name("peer.py")
    command = [lab.python, program, folder, args.data, args.language_model, str(args.pages)]
    environment = lab.cluster.environment | lab.variables
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"error: the inputs could not be written: {done.stderr[-2000:]}")
    shutil.copy(args.tokenizer, folder / "tokenizer.json")
    print_versions(done.stdout.strip())
    files = [args.tokenizer, args.language_model, HOOK / "sitecustomize.py", *sorted(folder.rglob("*.gz"))]
    return " ".join([done.stdout, str(folder), *map(file_checksum, files)])


def run_peer(lab: Lab, name: str, text: str, inputs: str) -> Result:
    """Run a script with datatrove alone, unless the folder has the complete result of the same run."""
    example = EXAMPLES[name]
    folder = lab.folder / name / "datatrove"
    stamp = folder / hashlib.sha256(repr((text, example.arguments, inputs)).encode()).hexdigest()
    if not stamp.exists() or Result(folder, example).list_gaps():
        lab.run(example, text, "datatrove", folder)
        stamp.touch()
    return Result(folder, example)


def compare_side(lab: Lab, name: str, text: str, side: str, peer: Result) -> list[Row]:
    """Run a script on one of tokenmill's executors, and return its rows."""
    example = EXAMPLES[name]
    folder = lab.folder / name / side
    lab.run(example, text, side, folder, with_kill=True)
    rows = judge(name, side, Result(folder, example), peer)
    if side == peer.facts["executor"]:
        folder = folder.with_name("undisturbed")
        lab.run(example, text, side, folder)
        rows += judge_whole(name, side, Result(folder, example), peer)
    return rows


def main() -> int:
    """Compare the chosen scripts."""
    args = parse_arguments()
    texts = {name: EXAMPLES[name].localize(args.checkout) for name in args.only}
    exit_on_sigterm()
    rows: list[Row] = []
    size = ("--cpus", "2", "--max-array-size", "1001", "--slurmd-timeout", "60")
    with work_folder(args.folder) as folder, running_cluster(nodes=2, options=size) as cluster:
        (folder / MARK).touch()
        become_subreaper()  # nobody else waits for fork servers, whose CPU seconds would be lost
        for partition in PARTITIONS:
            cluster.client("scontrol", "create", f"PartitionName={partition}", "Nodes=ALL")
        lab = Lab(folder=folder, python=args.peer.absolute(), cluster=cluster)
        inputs = prepare_input(lab, args)
        for name, text in texts.items():
            peer = run_peer(lab, name, text, inputs)
            new = [check_complete(f"{name} with datatrove", peer)]
            for side in args.executors if new[0]["ok"] else ():
                new += compare_side(lab, name, text, side, peer)
            print("\n".join(map(format_row, new)), flush=True)
            rows += new
    return report("compare_datatrove_scripts", rows)


if __name__ == "__main__":
    sys.exit(main())
