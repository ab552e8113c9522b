"""Seconds from a node's failure to the next step, and the goodput that follows from them; as root.

The real trainer runs with two ranks and one spare node on a SLURM cluster of separate hosts. Once it steps, a
colleague fills the queue, so a gang that gave up its allocation would wait for an hour. Then a node loses its
power, or a rank is killed. The gang must step again in the same SLURM job, without a requeue.

    fault ──detection──> the new ranks' processes start ──restart──> their first step is complete

Goodput is the share of the time in which steps are made that count:

    goodput = (1 - blocking / period) * (1 - loss / time between failures)
    loss    = detection + restart + the verdict + what only a real cluster adds + the unsaved steps

The output lists the assumptions. The restart is measured with two ranks. The supervisor's verdict, which
reads and closes a record of every rank, is measured at full size, on written records and a local disk.
"""

import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tools.lib.hosts import SLURMD_TIMEOUT, ClusterError, Hosts, running_hosts
from tools.lib.long_run import LongRun, StuckError
from tools.lib.program import Row, exit_on_sigterm, new_parser, new_row, report, timed_row
from tools.lib.runs import print_versions

from tokenmill.executors.nodes.blame import judge_attempt
from tokenmill.executors.nodes.suspects import StepEnd
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding
from tokenmill.training.trainer_config import TrainerConfig

NUM_NODES = 4
"""For two ranks, the spare and the controller."""
NUM_WAITING = 20
STEP_SECONDS = 0.1
FAULTS = ("node failure", "killed rank")

# arXiv:2407.21783, section 3.3.4
LLAMA_GPUS = 16_384
LLAMA_SECONDS_BETWEEN_FAILURES = 54 * 86_400 / 419
AIMS = {512: 99.0, 16_384: 93.0}
"""GPUs -> goodput in percent."""

DETECTION_SECONDS = 300.0
CONNECT_SECONDS = 60.0
LOAD_SECONDS = 60.0
BLOCKING_SECONDS = 2.0
WRITE_SECONDS = 60.0
SHARED_DISK_FACTOR = 10
SHORT_CLOCK_SECONDS = 300.0
ASSUMPTIONS = f"""\
Assumptions of the goodput:
- Llama 3's rate of 419 interruptions in 54 days on {LLAMA_GPUS:,} GPUs, in proportion to the GPUs.
- Every interruption is a silent node: SLURM's default SlurmdTimeout of {DETECTION_SECONDS:.0f} s comes on top
  of the measured detection. A rank that raises an error or is killed is noticed without that wait.
- A spare node is always left, so no interruption costs a wait in the queue.
- On top of the measured restart come {CONNECT_SECONDS:.0f} s to connect NCCL and warm up,
  and {LOAD_SECONDS:.0f} s to load a real model.
- The verdict takes {SHARED_DISK_FACTOR} times as long on a shared file system.
- A checkpoint blocks the steps for {BLOCKING_SECONDS:.0f} s,
  and is then written in the background in {WRITE_SECONDS:.0f} s.
- No time is lost to evaluations, loss spikes, stragglers or time limits."""


@dataclass(frozen=True, kw_only=True)
class Trial:
    """One run with one fault; times in seconds."""

    cold_start: float
    """From the command to the first step, with an empty queue."""
    detection: float
    restart: float
    is_in_place: bool
    """The job is the same, was not requeued, and is the only one of the gang that was ever submitted."""
    num_waiting: int
    """Jobs of the colleague that still wait after the restart."""


def measure(hosts: Hosts, name: str, fault: str) -> Trial:
    """Start a run, fill the queue, inject a fault, and clear the cluster again."""
    run = LongRun(hosts, name)
    run.prepare(num_steps=10_000, step_seconds=STEP_SECONDS)
    typed = time.time()
    run.start()
    run.wait_for("a first step", run.steps)
    fill = ("--partition=low", f"--array=1-{NUM_WAITING}", "--output=/dev/null", "--wrap=sleep 3600")
    hosts.administer("login2", "sbatch", *fill, user="user2")
    run.wait_for_save()
    job = run.running_job("train")
    assert job is not None, "a gang that saves is in the queue"
    victim = next(step for step in (run.steps(1)[-1], run.steps()[-1]) if step.host != job.batch_host)
    failed = time.time()
    if fault == "node failure":
        hosts.crash(victim.host)
    else:
        hosts.signal(victim.host, victim.pid, "KILL")
    after = run.wait_for_restart(victim)
    waiting = hosts.administer("login", "squeue", "-h", "--array", "--user=user2", "--states=PENDING")
    num_submissions = len(list(run.folder.glob("jobs/train-*/submissions/*/receipt*.json")))
    clear(run, victim.host)
    return Trial(
        cold_start=run.steps()[0].time - typed,
        detection=after.started - failed,
        restart=after.time - after.started,
        is_in_place=(after.job_id, after.num_requeues, num_submissions) == (job.id, 0, 1),
        num_waiting=len(waiting.splitlines()),
    )


def clear(run: LongRun, host: str) -> None:
    """Cancel all jobs, and wait until every node is idle, also a host that has crashed."""
    hosts = run.hosts
    hosts.administer("login", "scancel", "--user=user2")
    run.tokenmill("login", "user1", "cancel", run.url)
    hosts.boot(host)
    deadline = time.monotonic() + 120
    while set(hosts.administer("login", "sinfo", "-h", "-o", "%T").split()) != {"idle"}:
        if time.monotonic() > deadline:
            raise StuckError(f"the nodes do not become idle:\n{hosts.administer('login', 'squeue')}")
        hosts.resume_nodes()
        time.sleep(0.5)


def measure_verdict(num_ranks: int) -> float:
    """Seconds in which the supervisor judges an attempt whose ranks were all killed, eight on a node."""
    with tempfile.TemporaryDirectory() as run_url:
        resources = Resources(tasks=num_ranks)
        job = Job(
            name="train", entry="a.run", layout="gang", sharding=Sharding(mode="whole"), resources=resources
        )
        recipe = Recipe(name="large", inputs={}, jobs=(job,))
        nodes = lay_out(recipe, run_url)
        write_run(recipe, run_url, nodes)
        folder = nodes["train"].folder
        common = {"shard": 0, "attempt": "a-s0r0", "launch": "a", "world_size": num_ranks, "started": 0.0}
        for rank in range(num_ranks):
            folder.write_attempt({**common, "rank": rank, "host": f"n{rank // 8}", "outcome": "running"})
        began = time.monotonic()
        records = folder.rank_records("a-s0r0")
        judge_attempt(folder, "a-s0r0", StepEnd(failed_nodes=("n1",)), records=records)
        folder.quarantine_reason(0)
        return time.monotonic() - began


def estimate_goodput(num_gpus: int, recovery_seconds: float, clock_seconds: float) -> float:
    """Goodput in percent, for a measured time to the next step and a ``checkpoint_every_seconds``."""
    between_failures = LLAMA_SECONDS_BETWEEN_FAILURES * LLAMA_GPUS / num_gpus
    period = clock_seconds - WRITE_SECONDS  # a save begins so early that it is complete in time
    redone = WRITE_SECONDS + period / 2
    loss = DETECTION_SECONDS + recovery_seconds + CONNECT_SECONDS + LOAD_SECONDS + redone
    return 100 * (1 - BLOCKING_SECONDS / period) * (1 - loss / between_failures)


def time_row(work: str, seconds: Sequence[float]) -> Row:
    """Row of a median, with all values."""
    return new_row(work, statistics.median(seconds), "s", 1, each=[round(one, 1) for one in seconds])


def fault_rows(fault: str, trials: Sequence[Trial]) -> list[Row]:
    """Rows of the trials of one fault."""
    in_place = sum(trial.is_in_place for trial in trials)
    waiting = min(trial.num_waiting for trial in trials)
    return [
        new_row(f"{fault}: same job, no requeue, no submission", in_place, "runs", at_least=len(trials)),
        new_row(f"{fault}: waiting behind it", waiting, "jobs", at_least=NUM_WAITING),
        time_row(f"{fault}: to the next step", [trial.detection + trial.restart for trial in trials]),
        time_row(f"{fault}: of that detection", [trial.detection for trial in trials]),
        time_row(f"{fault}: of that restart", [trial.restart for trial in trials]),
    ]


def goodput_rows(recovery_seconds: float) -> list[Row]:
    """Rows of both sizes with the default clock of checkpoints and with a shorter one.

    The aim holds for the better of the two: frequent saves pay only where failures are frequent.
    """
    rows = []
    for num_gpus, aim in AIMS.items():
        verdict_seconds = measure_verdict(num_gpus)
        rows.append(new_row(f"verdict on {num_gpus:,} ranks", verdict_seconds, "s", 1))
        seconds = recovery_seconds + SHARED_DISK_FACTOR * verdict_seconds
        for clock_seconds in (TrainerConfig().checkpoint_every_seconds, SHORT_CLOCK_SECONDS):
            work = f"goodput on {num_gpus:,} GPUs, checkpoint_every_seconds={clock_seconds:.0f}"
            has_aim = (clock_seconds == SHORT_CLOCK_SECONDS) == (num_gpus == LLAMA_GPUS)
            limit = {"at_least": aim} if has_aim else {}
            rows.append(timed_row(work, estimate_goodput(num_gpus, seconds, clock_seconds), "%", 1, **limit))
    return rows


def main() -> int:
    """Run the trials; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("--repeats", type=int, default=3, help="runs for each fault (3)")
    parser.add_argument("--work", type=Path, help="new folder that keeps the cluster's files, with the runs")
    options = parser.parse_args()
    if options.repeats < 1:
        parser.error(f"--repeats {options.repeats}: expected at least 1")
    exit_on_sigterm()
    print_versions(f"SlurmdTimeout {SLURMD_TIMEOUT} s")
    trials: dict[str, list[Trial]] = {fault: [] for fault in FAULTS}
    with running_hosts(NUM_NODES, keep=options.work) as hosts:
        for number, fault in enumerate(FAULTS * options.repeats):
            try:
                trials[fault].append(measure(hosts, f"run{number}", fault))
            except (StuckError, ClusterError) as error:
                print(f"error: {fault}: {error}")
                return report("restart", [new_row(f"{fault}: steps again", 0, "runs", ok=False)], table=True)
    cold_starts = [trial.cold_start for each in trials.values() for trial in each]
    rows = [time_row("cold start: from the command to the first step, with an empty queue", cold_starts)]
    rows += [row for fault in FAULTS for row in fault_rows(fault, trials[fault])]
    rows += goodput_rows(statistics.median(trial.detection + trial.restart for trial in trials[FAULTS[0]]))
    print(ASSUMPTIONS)
    return report("restart", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
