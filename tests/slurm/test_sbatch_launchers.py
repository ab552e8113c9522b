"""The scripts launchers/*.sbatch, submitted with a real sbatch at a tiny size.

    process_crawl ──▶ pretrain_4d ──┬─▶ evaluate
                                    ├─▶ fine_tune
                                    └─▶ resume

Only options of sbatch and flags after the script's name make them small, as a user would.
"""

import json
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
from tokenmill.operations.report import collect

pytestmark = pytest.mark.slurm

ROOT = Path(__file__).parents[2]
NUM_STEPS = 8
HELD_STEP = 5
"""The disturbed training waits at the end of this step until it has been requeued."""
MAX_WAIT_SECONDS = 1200
"""It only ends a test that hangs."""
NO_GPUS = "--gpus-per-node 0 --cpus-per-task 1"
TWO_RANKS = "--ntasks-per-node 1 --tp 1 --cp 1"
SIXTEEN_RANKS = "--ntasks-per-node 8"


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

    def submit(self, name: str, flags: str, *, num_nodes: int = 1) -> str:
        """Submit a launcher to nodes that have no GPUs and little memory; return the id of its job."""
        options = ["--parsable", f"--nodes={num_nodes}", "--gpus-per-node=0", "--mem=12G"]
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

    def pretrain(self, name: str, layout: str, *, last_step: int) -> str:
        """Submit a training on two nodes, which waits at the end of the step after ``last_step``."""
        self.allow_steps(name, last_step)
        callbacks = json.dumps([{"kind": "paced_callback.Paced", "folder": f"{self.folder}/{name}.steps"}])
        flags = f"--data runs/web --run-dir runs/{name} {NO_GPUS} {layout} --preset test --dtype float32"
        flags += f" --seq-len 64 --batch-size 8 --steps {NUM_STEPS} --warmup-steps 2 --save-steps 2"
        flags += f" --set train.num_workers=0 --set {shlex.quote(f'train.callbacks={callbacks}')}"
        return self.submit("pretrain_4d", flags, num_nodes=2)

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
    flags = "--data *.warc.gz --vocab-size 512 --validation-share 0.1"
    # The recipe's other blocks would download the language identifier.
    flags += """ --set 'extract.blocks=[{kind: url, list_path: "input:lists"}, {kind: extract}]'"""
    for job in ("filter", "clean"):  # compiling their blocks would take longer than all of the jobs
        flags += f" --set '{job}.blocks=[{{kind: sample, share: 1.0}}]'"
    try:
        made.finish(made.submit("process_crawl", flags))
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


def test_the_crawl_loses_its_duplicate(project: Project) -> None:
    counters = read_counters(project.folder / "runs/web")
    assert counters["filter"]["read/documents"] == NUM_STORIES + 2
    assert counters["tokens"]["train_documents"] + counters["tokens"]["heldout_documents"] == NUM_STORIES + 1


@pytest.mark.slow_except("2 ranks")
@pytest.mark.parametrize(
    ("layout", "num_ranks", "mesh"),
    [(TWO_RANKS, 2, "pp 2, dp 1, cp 1, tp 1"), (SIXTEEN_RANKS, 16, "pp 2, dp 2, cp 2, tp 2")],
    ids=["2 ranks", "16 ranks"],
)
def test_a_requeued_training_ends_with_undisturbed_weights(
    project: Project, layout: str, num_ranks: int, mesh: str
) -> None:
    name = f"requeued-{num_ranks}"
    run = project.folder / "runs" / name
    job = project.pretrain(name, layout, last_step=HELD_STEP - 1)
    project.wait_for(job, lambda _: any(run.glob("jobs/train-*/**/step-*/index.json")))
    project.call("scontrol", "requeuehold", job)
    project.wait_for(job, lambda state: state not in ("RUNNING", "COMPLETING"))  # its processes are gone
    first_log = project.read_log(job)
    project.allow_steps(name, NUM_STEPS)
    project.call("scontrol", "release", job)
    project.finish(job)

    shown = project.show(job)
    assert (shown["Restarts"], shown["NumNodes"]) == ("1", "2")
    assert project.read_log(job).startswith(first_log)
    [resumed_step] = set(re.findall(r"resuming after step (\d+)", read_logs(run)))
    assert 0 < int(resumed_step) <= HELD_STEP
    assert f"rank 0 of {num_ranks} ({mesh})" in read_logs(run)
    assert len(read_weights(run)) >= 2
    assert read_weights(run) == read_weights(project.train_undisturbed(layout))


def test_an_evaluation_is_sharded(project: Project) -> None:
    item = {"task": "mill", "query": BEGINNING, "choices": [" barley golden", ENDING], "gold": 1}
    rows = [json.dumps(item | {"id": str(number)}) + "\n" for number in range(4)]
    (project.folder / "items.jsonl").write_text("".join(rows))
    flags = f"--model {project.train_undisturbed(TWO_RANKS)} --items items.jsonl {NO_GPUS}"
    project.finish(project.submit("evaluate", f"{flags} --ntasks-per-node 1 --set evaluate.sharding.count=2"))
    run = project.folder / "runs/evaluate"
    assert len(tokenmill.open_run(run).outputs("evaluate", "details")) >= 2
    assert tokenmill.open_run(run).state == "complete"


def test_a_fine_tuning_takes_its_steps(project: Project) -> None:
    row = {"prompt": BEGINNING, "completion": ENDING}
    (project.folder / "rows.jsonl").write_text(f"{json.dumps(row)}\n" * 8)
    flags = f"--model {project.train_undisturbed(TWO_RANKS)} --data rows.jsonl {NO_GPUS} --ntasks-per-node 1"
    project.finish(project.submit("fine_tune", f"{flags} --max-length 64 --steps 2 --chat-template plain"))
    assert tokenmill.open_run(project.folder / "runs/fine-tune").metrics("sft")[-1]["step"] == 2


def test_resume_continues_a_training(project: Project) -> None:
    """It comes last, since it extends the training that the other tests read."""
    run = project.train_undisturbed(TWO_RANKS)
    project.finish(project.submit("resume", f"{run} --steps {NUM_STEPS + 2}", num_nodes=2))
    assert f"starting after step {NUM_STEPS} " in read_logs(run)
    assert tokenmill.open_run(run).metrics("train")[-1]["step"] == NUM_STEPS + 2
