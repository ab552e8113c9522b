"""Check that the passes over a run give the same results on SLURM as in one process, also under kills.

The run is of real pages. With kills, a task of each job gets SIGKILL while it works on a shard, and so does
the command, which is then typed again. It must keep the finished shards, and leave nothing but its bill.

    python -m tools.faults.passes                       # 1 and 16 tasks, without and with kills
    python -m tools.faults.passes --reference OLD/src   # the expected results are those of another checkout
"""

import contextlib
import hashlib
import itertools
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tools.faults.removal.search import find_traces, list_files
from tools.lib import injection
from tools.lib.cluster import Cluster, running_cluster
from tools.lib.pass_runs import make_run, read_pages
from tools.lib.program import TOKENMILL, Row, exit_on_sigterm, new_row, report, work_folder
from tools.lib.runs import IMPORTS, VARIABLES, driver_environment, print_versions, slurm_options

HOOK = Path(__file__).resolve().parent / "hook"
NUM_FILES = 20
MAX_SECONDS = 1800


def read_outcome(run: Path, code: int, printed: str) -> Any:
    """Return the exit code, the JSON, and the checksum of every file of the run's jobs."""
    files = {path: hashlib.sha256(path.read_bytes()).hexdigest() for path in list_files(run / "jobs")}
    return code, json.loads(printed or "null"), files


def read_published(run: Path, code: int, printed: str) -> Any:
    """Return the exit code, and the checksum of every published file."""
    return code, {path: hashlib.sha256(path.read_bytes()).hexdigest() for path in list_files(run / "public")}


@dataclass(frozen=True, kw_only=True)
class Pass:
    """A command, and what is compared of it."""

    words: Sequence[str | Path]
    interrupted_in: str
    """The job in which the command is killed."""
    code: int = 0
    prepare: Callable[[Path], None] = lambda _: None
    """Changes the run first."""
    secrets: Sequence[str] = ()
    """Texts that no job folder or log of the pass may hold."""
    with_tasks: Callable[[int], Sequence[str]] = lambda number: ("--tasks", str(number))
    jobs: str = "passes/*/run/jobs"
    """The folder of its jobs, as a glob from the run's."""
    read_outcome: Callable[[Path, int, str], Any] = read_outcome


def damage(run: Path) -> None:
    """Change one byte of a file, cut another one, and delete a third."""
    changed, cut, gone = sorted(run.glob("jobs/tokens-*/data/train/*"))[:15:5]
    data = changed.read_bytes()
    injection.act(changed.write_bytes, data[:99] + bytes([data[99] ^ 1]) + data[100:])
    injection.act(cut.write_bytes, cut.read_bytes()[:-1])
    injection.act(gone.unlink)


def list_passes(run: Path) -> dict[str, Pass]:
    """Return the passes by name."""
    pages = read_pages()
    texts = [" ".join(page["text"].split()[10:20]) for page in pages[::50] if len(page["text"].split()) > 20]
    domain = pages[7]["url"].split("/")[2].removeprefix("www.")
    entries = ["--domain", domain, *(f"--text={text}" for text in texts)]
    published = [f"inputs.documents={run}:clean.documents", f"publish.folder={run}/public"]
    published.append("jobs.parquet.sharding.target_bytes=30000")
    return {
        "verify": Pass(words=["verify", run], interrupted_in="checksums", code=1, prepare=damage),
        "summary": Pass(words=["training-summary", run, "--all-domains"], interrupted_in="trace"),
        "search": Pass(
            words=["inspect", run, "clean", "--search", "health OR die", "--limit", "50"],
            interrupted_in="index",
        ),
        "remove": Pass(
            words=["remove", run, *entries, "--yes"], interrupted_in="rewrite", secrets=[domain, *texts]
        ),
        "publish": Pass(
            words=[
                "run",
                "publish",
                "--run-dir",
                run / "publishing",
                *(f"--set={each}" for each in published),
            ],
            interrupted_in="upload",
            with_tasks=lambda number: [
                "--set=jobs.upload.sharding.target_bytes=1000",
                *(f"--set=jobs.{job}.resources.tasks={number}" for job in ("parquet", "upload")),
            ],
            jobs="publishing/jobs",
            read_outcome=read_published,
        ),
    }


def plan_kills(case: Pass, run: Path, marks: Path) -> dict[str, str]:
    """Return the variables with which tasks load the hook that kills them and the command."""
    shutil.rmtree(marks, ignore_errors=True)
    marks.mkdir()
    plan = {"run": run, "marks": marks, "job": case.interrupted_in, "command": run.parent / "log.pid"}
    return {"PYTHONPATH": f"{HOOK}:{IMPORTS}", "PASS_KILLS": json.dumps(plan, default=str)}


def call(
    words: Sequence[str | Path], env: dict[str, str], log: Path, watch: Callable[[], None]
) -> tuple[int, str]:
    """Run a command, and call ``watch`` meanwhile; return its exit code and what it has printed."""
    printed = log.with_suffix(".json")
    with printed.open("w") as out, log.open("a") as err:
        # In this checkout, the reference would find our recipes before its own.
        process = subprocess.Popen(
            [TOKENMILL, *words, "--json"], env=env, cwd=log.parent, stdout=out, stderr=err
        )
    log.with_suffix(".pid").write_text(str(process.pid))
    deadline = time.monotonic() + MAX_SECONDS
    try:
        while process.poll() is None and time.monotonic() < deadline:
            watch()
            time.sleep(0.2)
    finally:
        process.kill()
    return process.wait(), printed.read_text()


def check(
    name: str, case: Pass, run: Path, cluster: Cluster, expected: Any, tasks: int, *, kills: bool
) -> list[Row]:
    """Run a pass on the cluster, and compare it."""
    label = f"{name}, {tasks} tasks{', killed' if kills else ''}"
    marks = run.parent / "kills"
    variables = VARIABLES | (plan_kills(case, run, marks) if kills else {})
    words = [
        *case.words,
        *slurm_options(run.parent / "site.yaml", variables=variables),
        *case.with_tasks(tasks),
    ]
    log = run.parent / "log.txt"
    widths: dict[Path, int] = {}
    commits: dict[tuple[str, str], set[str]] = {}

    def watch() -> None:
        with contextlib.suppress(OSError, ValueError):  # the command deletes these at its end
            for job in run.glob(f"{case.jobs}/*"):
                for path in job.glob("submissions/*/intent.json"):
                    widths[path] = json.loads(path.read_bytes())["num_tasks"]
                for path in job.glob("done/*/*.json"):
                    attempt = json.loads(path.read_bytes())["attempt"]
                    commits.setdefault((job.name.rpartition("-")[0], path.name), set()).add(attempt)

    rows = []
    if kills:
        code, _ = call(words, driver_environment(cluster), log, watch)
        # The other tasks go on, so that the next command finds finished shards.
        while case.interrupted_in not in dict(commits.keys()) and cluster.client("squeue", "-h", "-t", "R"):
            watch()
            time.sleep(0.2)
        rows.append(
            new_row(f"{label}: done when the command was killed", len(commits), "shards", ok=code < 0)
        )
    if kills and case.secrets:
        cluster.wait_until_idle(MAX_SECONDS)
        leaks = [path for jobs in run.glob(case.jobs) for path in find_traces(jobs.parent, case.secrets)]
        rows.append(new_row(f"{label}: jobs' files with an entry", len(leaks), "files", at_most=0))
    is_same = case.read_outcome(run, *call(words, driver_environment(cluster), log, watch)) == expected
    widest = max(widths.values(), default=0)
    rows.append(new_row(f"{label}: the same results", widest, "tasks", ok=is_same and widest == tasks))
    if kills:
        num_killed = sum(not mark.read_text() for mark in marks.iterdir())
        rows.append(new_row(f"{label}: tasks killed at work", num_killed, "tasks", at_least=1))
        repeated = sum(len(attempts) > 1 for attempts in commits.values())
        rows.append(new_row(f"{label}: finished shards done again", repeated, "shards", at_most=0))
    if case.jobs == Pass.jobs:
        left = [path.suffix for path in run.glob("passes/*")]
        is_tidy = left == [".json"] and cluster.wait_until_idle()
        rows.append(new_row(f"{label}: only the bill is left", len(left), "files", ok=is_tidy))
    if not all(row["ok"] for row in rows):
        print(log.read_text()[-3000:], flush=True)
    return rows


def main() -> int:
    """Print a table and one JSON object."""
    parser = injection.new_parser(__doc__)
    parser.add_argument(
        "--only", nargs="+", choices=["verify", "summary", "search", "remove", "publish"], help="passes"
    )
    parser.add_argument("--tasks", type=int, nargs="+", default=[1, 16], help=f"at most {NUM_FILES}")
    parser.add_argument("--kills", nargs="+", choices=["no", "yes"], default=["no", "yes"])
    parser.add_argument("--reference", type=Path, help="the folder src that gives the expected results")
    parser.add_argument("--work", type=Path, help="keep the run in this folder, and use it again")
    options = parser.parse_args()
    exit_on_sigterm()
    print_versions()
    reference = driver_environment() | (
        {"PYTHONPATH": str(options.reference.resolve())} if options.reference else {}
    )
    rows = []
    with work_folder(options.work) as folder, running_cluster() as cluster:
        run = folder / "runs/pages"
        before = folder / "kept/before/pages"
        if not before.exists():
            make_run(run, 1, NUM_FILES, {})
            shutil.copytree(run, before, symlinks=True)

        def restore(case: Pass) -> None:
            shutil.rmtree(run)
            shutil.copytree(before, run, symlinks=True)
            case.prepare(run)

        cases = list_passes(run)
        for name in options.only or cases:
            case = cases[name]
            restore(case)
            code, printed = call(case.words, reference, run.parent / "log.txt", lambda: None)
            rows.append(
                new_row(
                    f"{name}, the reference",
                    len(printed),
                    "characters",
                    ok=code == case.code and bool(printed),
                )
            )
            expected = case.read_outcome(run, code, printed)
            for tasks, kills in itertools.product(options.tasks, options.kills):
                restore(case)
                rows += check(name, case, run, cluster, expected, tasks, kills=kills == "yes")
    return report("passes", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
