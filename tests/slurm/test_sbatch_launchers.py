"""The scripts launchers/*.sbatch, submitted with a real sbatch at a tiny size.

    process_crawl ──▶ pretrain_4d ──┬─▶ evaluate
                                    ├─▶ fine_tune
                                    └─▶ resume

Only options of sbatch and flags after the script's name make them small, as a user would.
"""

import json
import math
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from run_folders import outputs
from story_crawl import BEGINNING, ENDING, NUM_STORIES, write_crawl

import tokenmill
from tokenmill.base.quantities import parse_duration
from tokenmill.operations.report import collect

pytestmark = pytest.mark.slurm

ROOT = Path(__file__).parents[2]
NUM_STEPS = 8
HELD_STEP = 5
"""A disturbed training waits at the end of this step until it has been requeued."""
MAX_WAIT_SECONDS = 1200
"""It only ends a test that hangs."""
MIN_SECONDS_LEFT = 45
"""Time that a job has at least after its limit is shortened."""
NO_GPUS = "--gpus-per-node 0 --cpus-per-task 1"
TWO_RANKS = "--ntasks-per-node 1 --tp 1 --cp 1"
SIXTEEN_RANKS = "--ntasks-per-node 8"
CRAWL_FLAGS = (
    "--data *.warc.gz --vocab-size 512 --validation-share 0.1"
    # The recipe's other blocks would download the language identifier.
    """ --set 'extract.blocks=[{kind: url, list_path: "input:lists"}, {kind: extract}]'"""
    # Compiling the blocks of these two jobs would take longer than all of the jobs.
    " --set 'filter.blocks=[{kind: sample, share: 1.0}]' --set 'clean.blocks=[{kind: sample, share: 1.0}]'"
)


class Project:
    """A user's folder, from which jobs are submitted."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.jobs: list[str] = []
        self._undisturbed: dict[str, str] = {}

    def call(self, *words: str) -> str:
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        modules = os.pathsep.join([str(ROOT / "src"), str(ROOT / "tests/support")])
        environment = os.environ | {"PATH": path, "PYTHONPATH": modules}
        done = subprocess.run(
            words, cwd=self.folder, env=environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def submit(self, name: str, flags: str, *, num_nodes: int = 1, after: str = "") -> str:
        """Submit a launcher to nodes that have no GPUs and little memory; return the id of its job."""
        options = ["--parsable", f"--nodes={num_nodes}", "--gpus-per-node=0", "--mem=0"]
        options += [f"--dependency=afterok:{after}"] if after else []
        job = self.call("sbatch", *options, str(ROOT / f"launchers/{name}.sbatch"), *shlex.split(flags))
        self.jobs.append(job)
        return job

    def show(self, job: str) -> dict[str, str]:
        return dict(re.findall(r"(\w+)=(\S*)", self.call("scontrol", "show", "job", job)))

    def read_log(self, job: str) -> str:
        path = self.folder / f"slurm-{job}.out"
        return path.read_text() if path.exists() else ""

    def wait_for(self, job: str, check: Callable[[str], bool]) -> None:
        """Wait until a function of the job's state is true; fail if the job ends before."""
        end = time.monotonic() + MAX_WAIT_SECONDS
        while not check(state := self.show(job)["JobState"]):
            assert state in ("PENDING", "REQUEUE_HOLD", "CONFIGURING", "RUNNING", "COMPLETING"), (
                self.read_log(job)
            )
            assert time.monotonic() < end, self.read_log(job)
            time.sleep(0.5)

    def finish(self, job: str) -> None:
        self.wait_for(job, lambda state: state == "COMPLETED")

    def reach_time_limit(self, job: str) -> None:
        """Shorten the limit of a running job, and wait until the job is requeued.

        A limit that was short from the start would depend on the speed of the machine.
        """
        shown = self.show(job)
        minutes = math.ceil((parse_duration(shown["RunTime"], "RunTime") + MIN_SECONDS_LEFT) / 60)
        self.call("scontrol", "update", f"JobId={job}", f"TimeLimit={minutes}")
        self.wait_for(job, lambda _: self.show(job)["Restarts"] != shown["Restarts"])
        self.call("scontrol", "update", f"JobId={job}", f"TimeLimit={shown['TimeLimit']}")

    def wait_for_step(self, job: str, name: str, step: int) -> None:
        self.wait_for(job, lambda _: (self.folder / f"{name}.steps/waits-{step}").exists())

    def pretrain(
        self, name: str, layout: str, *, last_step: int, data: str = "runs/web", after: str = ""
    ) -> str:
        """Submit a training on two nodes, which waits at the end of the step after ``last_step``.

        When it is asked to stop there, it does one more step, in which its ranks agree to save.
        """
        self.allow_steps(name, last_step)
        paced = {"kind": "paced_callback.Paced", "folder": f"{self.folder}/{name}.steps"}
        callbacks = json.dumps([paced | {"yields_to_stop": True}])
        flags = f"--data {data} --run-dir runs/{name} {NO_GPUS} {layout} --preset test --dtype float32"
        flags += f" --seq-len 64 --batch-size 8 --steps {NUM_STEPS} --warmup-steps 2 --save-steps 2"
        flags += f" --set train.num_workers=0 --set {shlex.quote(f'train.callbacks={callbacks}')}"
        return self.submit("pretrain_4d", flags, num_nodes=2, after=after)

    def allow_steps(self, name: str, last_step: int) -> None:
        (self.folder / f"{name}.steps").mkdir(exist_ok=True)
        for step in range(last_step + 1):
            (self.folder / f"{name}.steps/{step}").touch()

    def train_undisturbed(self, layout: str) -> Path:
        """Return the folder of a finished training; each layout is trained once."""
        if layout not in self._undisturbed:
            name = f"undisturbed-{len(self._undisturbed)}"
            self.finish(self.pretrain(name, layout, last_step=2 * NUM_STEPS))
            self._undisturbed[layout] = name
        return self.folder / "runs" / self._undisturbed[layout]


@pytest.fixture(scope="module")
def project(real_slurm: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    """A folder in which process_crawl.sbatch has made runs/web."""
    made = Project(tmp_path_factory.mktemp("launchers"))
    write_crawl(made.folder, host="stories.test")
    try:
        made.finish(made.submit("process_crawl", CRAWL_FLAGS))
        yield made
    finally:
        made.call("scancel", *made.jobs)


def read_counters(run: Path) -> dict[str, dict[str, int]]:
    return {job["name"]: job["counters"] for job in collect(str(run))["jobs"]}


def read_weights(run: Path) -> dict[str, str]:
    """Return the checksums of the files with the final weights and optimizer state."""
    return {name: digest for name, digest in outputs(run).items() if re.search(r"/checkpoint/.*\.safe", name)}


def read_logs(run: Path) -> str:
    return "".join(path.read_text() for path in sorted(run.glob("jobs/train-*/**/*.log")))


def test_process_crawl_launcher_removes_duplicate_page(project: Project) -> None:
    counters = read_counters(project.folder / "runs/web")
    assert counters["filter"]["read/documents"] == NUM_STORIES + 2
    assert counters["tokens"]["train_documents"] + counters["tokens"]["heldout_documents"] == NUM_STORIES + 1


@pytest.mark.slow_except("time limit")
@pytest.mark.parametrize(
    ("has_time_limit", "layout", "num_ranks", "mesh"),
    [
        (True, TWO_RANKS, 2, "pp 2, dp 1, cp 1, tp 1"),
        (False, TWO_RANKS, 2, "pp 2, dp 1, cp 1, tp 1"),
        (False, SIXTEEN_RANKS, 16, "pp 2, dp 2, cp 2, tp 2"),
    ],
    ids=["time limit", "2 ranks", "16 ranks"],
)
def test_requeued_training_ends_with_same_weights_as_uninterrupted_run(
    project: Project, has_time_limit: bool, layout: str, num_ranks: int, mesh: str
) -> None:
    name = f"requeued-{len(project.jobs)}"
    run = project.folder / "runs" / name

    # Train until the job is held at a known step and has saved a checkpoint.
    job = project.pretrain(name, layout, last_step=HELD_STEP - 1)
    project.wait_for_step(job, name, HELD_STEP)
    project.wait_for(job, lambda _: any(run.glob("jobs/train-*/**/step-*/index.json")))
    first_log = project.read_log(job)

    # Interrupt the job, by its time limit or by a requeue, and let its second start finish.
    if has_time_limit:
        project.reach_time_limit(job)
    else:
        project.call("scontrol", "requeue", job)
    project.wait_for(job, lambda state: state != "COMPLETING")  # the processes of its first start are gone
    project.allow_steps(name, NUM_STEPS)
    project.finish(job)

    # The job restarted once, kept its log, and resumed from a checkpoint to the same weights.
    shown = project.show(job)
    assert (shown["Restarts"], shown["NumNodes"]) == ("1", "2")
    assert project.read_log(job).startswith(first_log)
    if has_time_limit:
        assert "the same command or" not in project.read_log(job)  # a user who resumes would run it twice
    [resumed_step] = set(re.findall(r"resuming after step (\d+)", read_logs(run)))
    assert 0 < int(resumed_step) <= HELD_STEP + 1
    assert f"rank 0 of {num_ranks} ({mesh})" in read_logs(run)
    assert len(read_weights(run)) >= 2
    assert read_weights(run) == read_weights(project.train_undisturbed(layout))


def submit_evaluation(project: Project, flags: str, *, after: str = "") -> str:
    item = {"task": "mill", "query": BEGINNING, "choices": [" barley golden", ENDING], "gold": 1}
    rows = [json.dumps(item | {"id": str(number)}) + "\n" for number in range(4)]
    (project.folder / "items.jsonl").write_text("".join(rows))
    flags += f" --items items.jsonl {NO_GPUS} --ntasks-per-node 1 --set evaluate.sharding.count=2"
    return project.submit("evaluate", flags, after=after)


@pytest.mark.slow
def test_dependent_launcher_jobs_complete_although_training_hits_time_limit_twice(project: Project) -> None:
    """Each of the three jobs is submitted once, before the first has run."""
    run = project.folder / "runs/chain"
    crawl = project.submit("process_crawl", f"{CRAWL_FLAGS} --run-dir runs/chain-web")
    training = project.pretrain("chain", TWO_RANKS, last_step=2, data="runs/chain-web", after=crawl)
    evaluation = submit_evaluation(project, "--model runs/chain --run-dir runs/chain-scores", after=training)

    # The training job reaches its time limit twice, while the evaluation keeps waiting.
    for held_step, last_step in [(3, 5), (6, NUM_STEPS)]:
        project.wait_for_step(training, "chain", held_step)
        project.reach_time_limit(training)
        assert project.show(evaluation)["JobState"] == "PENDING"
        project.wait_for(training, lambda state: state != "COMPLETING")
        project.allow_steps("chain", last_step)
    project.finish(evaluation)

    # Each restart resumed from a checkpoint, and the weights are those of an uninterrupted run.
    assert project.show(training)["Restarts"] == "2"
    assert project.read_log(training).count("requeued to continue: job train has saved a checkpoint") == 2
    assert set(re.findall(r"resuming after step (\d+)", read_logs(run))) == {"4", "7"}
    assert len(read_weights(run)) >= 2
    assert read_weights(run) == read_weights(project.train_undisturbed(TWO_RANKS))
    assert tokenmill.open_run(project.folder / "runs/chain-scores").state == "complete"


@pytest.mark.slow
def test_training_branch_survives_time_limit_and_resubmitted_original_launcher_fails(
    project: Project,
) -> None:
    run = project.folder / "runs/branched"

    # Train past the checkpoint of step 4, then cancel the job.
    first = project.pretrain("branched", TWO_RANKS, last_step=HELD_STEP - 1)
    project.wait_for_step(first, "branched", HELD_STEP)
    project.wait_for(first, lambda _: any(run.glob("jobs/train-*/progress/step-000004/index.json")))
    project.call("scancel", first)
    project.wait_for(first, lambda state: state == "CANCELLED")

    # Branch from step 4 with another learning rate. The branch reaches a time limit and then finishes.
    branch = project.submit("resume", f"{run} --from-step 4 --lr 1e-5", num_nodes=2)
    project.allow_steps("branched", HELD_STEP)
    project.wait_for_step(branch, "branched", HELD_STEP + 1)
    project.reach_time_limit(branch)
    project.wait_for(branch, lambda state: state != "COMPLETING")
    project.allow_steps("branched", NUM_STEPS)
    project.finish(branch)

    # Submitting the original launcher again must fail, because it would leave the branch.
    copy = project.pretrain("branched", TWO_RANKS, last_step=NUM_STEPS)
    project.wait_for(copy, lambda state: state == "FAILED")

    assert project.show(first)["Restarts"] == "0"
    assert project.read_log(branch).count("continues from the checkpoint of step 4") == 1
    assert "would leave the current branch of the training" in project.read_log(copy)
    assert len(list(run.glob("jobs/train-*"))) == 2
    assert tokenmill.open_run(run).state == "complete"


@pytest.mark.slow
def test_resume_launcher_uses_all_allocated_nodes(project: Project) -> None:
    flags = "--data runs/web --run-dir runs/grown --gpus-per-node 0 --cpus-per-task 1 --tp 1 --pp 1 --cp 1"
    flags += " --ntasks-per-node 1 --preset test --dtype float32 --seq-len 64 --batch-size 8 --steps 4"
    flags += " --warmup-steps 2 --set train.num_workers=0 --stop-at-step 2"
    project.finish(project.submit("pretrain_4d", flags))
    project.finish(project.submit("resume", "runs/grown", num_nodes=2))
    logs = read_logs(project.folder / "runs/grown")
    assert "rank 0 of 2 " in logs
    assert "starting after step 2 " in logs


@pytest.mark.slow
def test_evaluate_launcher_splits_the_work_into_several_shards(project: Project) -> None:
    project.finish(submit_evaluation(project, f"--model {project.train_undisturbed(TWO_RANKS)}"))
    run = project.folder / "runs/evaluate"
    assert len(tokenmill.open_run(run).outputs("evaluate", "details")) >= 2
    assert tokenmill.open_run(run).state == "complete"


@pytest.mark.slow
def test_fine_tune_launcher_trains_for_the_requested_steps(project: Project) -> None:
    row = {"prompt": BEGINNING, "completion": ENDING}
    (project.folder / "rows.jsonl").write_text(f"{json.dumps(row)}\n" * 8)
    flags = f"--model {project.train_undisturbed(TWO_RANKS)} --data rows.jsonl {NO_GPUS} --ntasks-per-node 1"
    project.finish(project.submit("fine_tune", f"{flags} --max-length 64 --steps 2 --chat-template plain"))
    assert tokenmill.open_run(project.folder / "runs/fine-tune").metrics("sft")[-1]["step"] == 2


@pytest.mark.slow
def test_resume_launcher_extends_a_finished_training_run(project: Project) -> None:
    """This test comes last, since it extends the training run that the other tests read."""
    run = project.train_undisturbed(TWO_RANKS)
    project.finish(project.submit("resume", f"{run} --steps {NUM_STEPS + 2}", num_nodes=2))
    assert f"starting after step {NUM_STEPS} " in read_logs(run)
    assert tokenmill.open_run(run).metrics("train")[-1]["step"] == NUM_STEPS + 2
