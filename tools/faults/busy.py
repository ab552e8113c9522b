"""Run `web` on a busy local cluster, with ten times as many tasks as slots; as root, in about ten minutes.

    python -m tools.faults.busy --crawl FOLDER --language-model lid.176.ftz

Another user holds 18 of the 20 nodes, and keeps taking half of the other slots with short jobs of a higher
priority. The run is attached, detached, and packed. Each of its jobs must be submitted once, and its files
must equal those of one local task.

The queue is read twice a second, to see how long a job waits for a complete parent, and how long tasks stay
after the last shard. A detached run ends with its gate, which writes the report and waits like any job.
"""

import contextlib
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

from tools.lib import injection
from tools.lib.cluster import Cluster, running_cluster
from tools.lib.program import Row, exit_on_sigterm, new_row, report, timed_row, work_folder
from tools.lib.runs import (
    disk_checksums,
    driver_environment,
    print_versions,
    run_cli,
    slurm_options,
    try_cli,
    wait_until,
)

from tokenmill.run_folder.reading import folders_of

NUM_NODES = 20
NUM_FREE_NODES = 2
CPUS_PER_NODE = 4
NUM_TASKS = NUM_NODES * CPUS_PER_NODE
OTHER_USER = "nobody"
MAX_DELAY_SECONDS = 10
SHARDED_JOBS = ("extract", "filter", "signatures", "dedup", "clean", "decontaminate", "measures", "tokens")
MODES = {
    "attached": ("never", ()),
    "detached": ("never", ("--detach",)),
    "packed": ("always", ("--detach",)),
}
"""The site's ``packing``, and the options of the command."""


class QueueLog:
    """The history of a run's SLURM jobs in ``squeue``. All mappings are by the name of the recipe's job."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.tokens: dict[str, set[str]] = defaultdict(set)
        self.last_listed: dict[str, float] = defaultdict(float)
        self.last_dependent: dict[str, float] = defaultdict(float)
        """The last time at which some task of the job still waited for a parent."""
        self.num_competing = 0
        """Polls at which the other user had a running job while one of ours was pending."""

    def poll(self) -> list[str]:
        """Read the queue once, and return the state of each job of the other user."""
        lines = self._cluster.client("squeue", "-h", "--format=%u|%j|%T|%E").splitlines()
        now = time.time()
        other_states = []
        is_waiting = False
        for user, slurm_name, state, dependency in (line.split("|") for line in lines):
            if user == OTHER_USER:
                other_states.append(state)
                continue
            name, token, _ = slurm_name.rpartition(".")[2].rsplit("-", 2)
            self.tokens[name].add(token)
            self.last_listed[name] = now
            if "afterok" in dependency:
                self.last_dependent[name] = now
            elif state == "PENDING":
                is_waiting = True
        if is_waiting and "RUNNING" in other_states:
            self.num_competing += 1
        return other_states


def submit_as_other_user(cluster: Cluster, *options: str) -> None:
    """Queue a job of the other user, which goes before all of ours."""
    command = ["sbatch", "--quiet", "--partition=high", "--mem=10", "--output=/dev/null", *options]
    subprocess.run(command, env=cluster.environment, user=OTHER_USER, cwd="/", check=True)


@contextlib.contextmanager
def busy_queue(cluster: Cluster) -> Iterator[QueueLog]:
    """Log the queue during the block, and replace each job of the other user that has ended."""
    log = QueueLog(cluster)
    is_over = threading.Event()

    def watch() -> None:
        while not is_over.wait(0.5):
            num_short_jobs = len(log.poll()) - 1  # the other one holds the nodes
            for _ in range(CPUS_PER_NODE - num_short_jobs):
                injection.act(submit_as_other_user, cluster, "--nodelist=n1", "--wrap=sleep 7")

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield log
    finally:
        is_over.set()
        thread.join()


def build_options(crawl: Path, language_model: Path, num_shards: int) -> list[str]:
    """Return the options of `web` that cut the crawl, and with it each later job, into so many shards."""
    files = sorted(crawl.resolve().glob("*.warc.gz"))
    if not files:
        sys.exit(f"error: {crawl} has no *.warc.gz; give --crawl the folder that holds the WARC files")
    target_bytes = sum(file.stat().st_size for file in files) // num_shards
    values = [
        f"inputs.crawl={crawl.resolve()}/*.warc.gz",
        f"inputs.language_model={language_model.resolve()}",
    ]
    values.append(f"jobs.extract.sharding.target_bytes={target_bytes}")
    for name in SHARDED_JOBS[1:]:  # one shard for each file of the job before
        values += [f"jobs.{name}.sharding.target_bytes=1", f"jobs.{name}.sharding.split_files=false"]
    return [word for value in values for word in ("--set", value)]


def measure_delays(run: Path, log: QueueLog) -> tuple[float, float]:
    """Return the longest wait of a job after the last shard of its parents, and the stay of the last task."""
    folders = folders_of(str(run))
    ended_at = {
        folder.url: max(commit["ended"] for commit in folder.commits()) for folder in folders.values()
    }
    waits = [0.0]
    for name, folder in folders.items():
        parents = [source.folder for source in folder.sources.values() if source.folder]
        if parents and name in log.last_dependent:
            waits.append(log.last_dependent[name] - max(ended_at[parent] for parent in parents))
    last_task_at = max(log.last_listed[name] for name in folders)
    return max(waits), max(0.0, last_task_at - max(ended_at.values()))


def run_on_cluster(
    mode: str, cluster: Cluster, work: Path, options: Sequence[str], expected: object
) -> list[Row]:
    """Run the recipe in one mode, and return its rows."""
    packing, flags = MODES[mode]
    run = work / mode
    site = slurm_options(
        work / f"{mode}.yaml", partition="cpu", packing=packing, share_allocations="never", poll_seconds=10
    )
    words = ["run", "web", "--run-dir", str(run), *site, *flags, *options]
    words += [f"--set=jobs.{name}.resources.tasks={NUM_TASKS}" for name in SHARDED_JOBS]
    with busy_queue(cluster) as log:
        code, output = try_cli(*words, env=driver_environment(cluster))
        (work / f"{mode}.log").write_text(output)
        has_ended = wait_until(lambda: not cluster.client("squeue", "-h", "--me").strip(), 1800, 1)
    folders = folders_of(str(run))
    files = disk_checksums(run)
    num_submissions = sum(len(log.tokens[name] | set(folders[name].launch_order())) for name in folders)
    num_started = len({(each["launch"], each["task"]) for each in folders["extract"].attempts()})
    rows = [
        new_row(f"{mode}: exit code", code, "", ok=code == 0 and has_ended),
        new_row(f"{mode}: the other user ran while we waited", log.num_competing, "polls", at_least=1),
        new_row(f"{mode}: tasks of extract without a shard", NUM_TASKS - num_started, "tasks", at_least=1),
        new_row(f"{mode}: submissions of {len(folders)} jobs", num_submissions, "", at_most=len(folders)),
        new_row(f"{mode}: files as with one task", len(files), "files", ok=files == expected),
    ]
    if files != expected:
        return rows
    wait_seconds, stay_seconds = measure_delays(run, log)
    return [
        *rows,
        timed_row(
            f"{mode}: longest wait for a complete parent", wait_seconds, "s", 1, at_most=MAX_DELAY_SECONDS
        ),
        timed_row(
            f"{mode}: tasks queued after the last shard", stay_seconds, "s", 1, at_most=MAX_DELAY_SECONDS
        ),
    ]


def main() -> int:
    """Print the table and the JSON line."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--crawl", type=Path, required=True, help="folder of WARC files")
    parser.add_argument("--language-model", type=Path, required=True, help="lid.176.ftz")
    parser.add_argument("--shards", type=int, default=2000, help="of each job that reads documents, at least")
    parser.add_argument("--modes", nargs="+", choices=MODES, default=list(MODES))
    parser.add_argument("--work", type=Path, help="folder for the runs, which is kept")
    options = parser.parse_args()
    exit_on_sigterm()
    print_versions()
    words = build_options(options.crawl, options.language_model, options.shards)
    size = ("--cpus", str(CPUS_PER_NODE), "--memory", "32000")
    with (
        work_folder(options.work) as work,
        running_cluster(nodes=NUM_NODES, member=OTHER_USER, options=size) as cluster,
    ):
        run_cli("run", "web", "--run-dir", work / "reference", "--executor", "local", *words)
        expected = disk_checksums(work / "reference")
        num_shards = folders_of(str(work / "reference"))["extract"].num_shards() or 0
        rows = [new_row("shards of extract", num_shards, "shards", at_least=options.shards)]
        held_nodes = f"--nodelist=n[{NUM_FREE_NODES + 1}-{NUM_NODES}]"
        injection.act(submit_as_other_user, cluster, held_nodes, "--exclusive", "--wrap=sleep 86400")
        for mode in options.modes:
            rows += run_on_cluster(mode, cluster, work, words, expected)
    return report("faults/busy", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
