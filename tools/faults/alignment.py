"""Check that alignment ends with bit-identical weights however it is interrupted.

python -m tools.faults.alignment            every method is killed in sampling, scoring, learning and saving
python -m tools.faults.alignment --slurm    the recipe rlhf on a real SLURM of this machine: a gang trains,
                                            an array samples, and jobs of a higher partition preempt both
"""

import itertools
import json
import multiprocessing
import os
import pkgutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from tools.lib import injection
from tools.lib.alignment_jobs import METHODS, Files, run_job, run_task, small_inputs, small_recipe, task_of
from tools.lib.cluster import Cluster, node_of, running_cluster
from tools.lib.program import TOKENMILL, Row, new_row, report, work_folder
from tools.lib.runs import Process, driver_environment, slurm_options, wait_until

from tokenmill.models.checkpoint.tensor_files import Checkpoint, open_folder, open_pieces
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

STAGES = {
    "sampling": ("tokenmill.inference.generation.batching.Batcher.step", 20),
    "scoring": ("tokenmill.alignment.reinforcement.rewards.Rewards.__call__", 2),
    "learning": ("tokenmill.training.optimization.optimizer.AdamW.step", 3),
    "saving": ("tokenmill.models.checkpoint.tensor_files.write_shard", 2),
    "handing over": ("tokenmill.alignment.loop.write_model", 1),
}
"""Stage -> one of its functions, and the number of calls after which an attempt is killed."""
NUM_STEPS, MAX_STALENESS, SECONDS = 60, 2, 1200.0


def num_different(one: Checkpoint, other: Checkpoint) -> int:
    """Number of tensors that are not bit-identical."""
    return sum(not torch.equal(one.read(name), other.read(name)) for name in {*one.names, *other.names})


def run_until_killed(stage: str, *job: Any) -> None:
    """Run a job until it is killed."""
    (name, last), calls = STAGES[stage], itertools.count(1)
    function = pkgutil.resolve_name(name)

    def call_then_kill(*arguments: Any, **options: Any) -> Any:
        result = function(*arguments, **options)
        if next(calls) == last:
            injection.act(os.kill, os.getpid(), signal.SIGKILL)
        return result

    with mock.patch(name, call_then_kill):
        run_task(*job)


def killed_rows(method: str, inputs: dict[str, Files], folder: Path) -> Iterator[Row]:
    """Train undisturbed, then with a kill in every stage."""
    module, _, own = METHODS[method]
    config = own | {"num_steps": 10, "batch_size": 4, "learning_rate": 0.01, "checkpoint_every_steps": 2}
    reference, stages, num_kills = run_job(module, config, folder / "calm", **inputs), list(STAGES), 0
    stages = stages if module == "on_policy" else stages[2:]
    for stage in stages:
        job = (stage, module, config, task_of(folder / "killed", inputs, stage))
        process = multiprocessing.get_context("fork").Process(target=run_until_killed, args=job)
        process.start()
        process.join()
        num_kills += process.exitcode == -signal.SIGKILL
    resumed = run_job(module, config, folder / "killed", **inputs)
    results = [open_pieces(each.get("checkpoint") or each["reward_model"]) for each in (reference, resumed)]
    yield new_row(f"{method}, killed in {', '.join(stages)}", num_kills, "kills", at_least=len(stages))
    yield new_row(f"{method}, different", num_different(*results), "tensors", at_most=0)


def preempt(cluster: Cluster, job: JobFolder) -> None:
    """Preempt a job on one of its nodes."""
    running = [each["pid"] for each in job.attempts() if each["outcome"] == "running"]
    cluster.preempt(max(map(node_of, running)))


def disturb(cluster: Cluster, run: Path, driver: Process) -> None:
    """Preempt the gang, and later the array."""
    for name, step in (("policy", 6), ("rollouts", NUM_STEPS // 2)):
        pattern = f"jobs/policy-*/progress/rollouts/answers/{step:06d}"
        wait_until(lambda: driver.poll() is not None or any(run.glob(pattern)), SECONDS)  # noqa: B023
        if driver.poll() is None:
            preempt(cluster, folders_of(str(run))[name])


def slurm_rows(work: Path) -> Iterator[Row]:
    """Run the recipe on processes with one task that samples, then on SLURM with two, and preempt."""
    settings = [
        f"policy.config.num_steps={NUM_STEPS}",
        "policy.config.method=ppo",
        "policy.resources.tasks=2",
    ]
    settings += [f"policy.config.rollouts={{num_parts: 2, max_staleness: {MAX_STALENESS}}}"]
    settings += [
        f"{name}.resources.memory_bytes=1000000000"
        for name in ("sft", "reward", "policy", "rollouts", "compare")
    ]
    command = [TOKENMILL, *small_recipe("rlhf", work, "policy"), "--quiet"]
    command += [f"--set=jobs.{each}" for each in settings]
    subprocess.run(
        [*command, f"--run-dir={work / 'calm'}", "--executor=processes", "--workers=3"], check=True
    )
    run = work / "preempted"
    command += [f"--run-dir={run}", *slurm_options(work / "lab.yaml")]
    command += ["--set=jobs.rollouts.sharding.count=2"]
    with running_cluster() as cluster, subprocess.Popen(command, env=driver_environment(cluster)) as driver:
        try:
            disturb(cluster, run, driver)
            yield new_row("exit code", driver.wait(SECONDS), "", at_most=0)
        finally:
            driver.kill()
    for name in ("policy", "rollouts"):
        ended = {
            each["attempt"] for each in folders_of(str(run))[name].attempts() if each["outcome"] == "stopped"
        }
        yield new_row(f"preempted attempts of {name}", len(ended), "attempts", at_least=1)
    results = [open_folder(str(each / "latest/policy/checkpoint")) for each in (work / "calm", run)]
    yield new_row("different from the undisturbed run", num_different(*results), "tensors", at_most=0)
    lines = next(run.glob("latest/policy/metrics/*")).read_bytes().splitlines()
    yield new_row(
        "staleness", max(json.loads(line)["staleness"] for line in lines), "steps", at_most=MAX_STALENESS
    )


def main() -> int:
    """Run, print the rows and the JSON document; returns the exit code."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS, help="those to kill (all)")
    parser.add_argument("--slurm", action="store_true", help="preempt on SLURM in place of the kills")
    parser.add_argument("--work", type=Path, help="a new folder, which is kept (default: a temporary one)")
    options = parser.parse_args()
    torch.set_num_threads(1)  # threads do not survive a fork
    with work_folder(options.work) as work:
        if options.slurm:
            rows = list(slurm_rows(work))
        else:
            inputs = small_inputs(work)
            rows = [each for m in options.methods for each in killed_rows(m, inputs[METHODS[m][1]], work / m)]
    return report("alignment_faults", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
