"""A training with ``--nodes 2-4`` on a real SLURM of four nodes, submitted by tokenmill and by a launcher."""

import json
import math
import os
import re
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

import numpy as np
import pytest
import torch

from tokenmill import storage
from tokenmill.base.quantities import parse_duration
from tokenmill.models.checkpoint.tensor_files import open_folder
from tokenmill.tokens.shards import ShardWriter

pytestmark = [pytest.mark.slurm, pytest.mark.slow, pytest.mark.usefixtures("real_slurm")]

ROOT = Path(__file__).parents[2]
NUM_STEPS = 12
MAX_WAIT_SECONDS = 600
"""It only ends a test that hangs."""
MIN_SECONDS_LEFT = 140
"""Time that a job has at least after its limit is shortened. It is asked to stop 90 seconds before."""
# Seven microbatches divide among none of two, three and four replicas.
TRAINING = (
    "--data a.tokens --heldout b.tokens --preset test --dtype float32 --seq-len 32 --batch-size 7 "
    f"--steps {NUM_STEPS} --warmup-steps 2 --save-steps 2 --gpus-per-node 0 --cpus-per-task 1 "
    "--tp 1 --pp 1 --cp 1 --set train.microbatch_size=1 --set train.num_workers=0 "
    "--set jobs.train.config.vocab_size=0"
).split()
SITE = {"name": "lab", "environment": ["PYTHONPATH"], "poll_seconds": 1, "settle_seconds": 1}


class Training:
    """A pretraining in its own folder, whose steps end only when the test allows them to."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        for name in ("allowed", "samples"):
            (folder / name).mkdir(parents=True)
        for name, num_tokens in (("a", 8000), ("b", 200)):
            writer = ShardWriter(vocab_size=64, tokenizer_sha256="0" * 64, end_id=0)
            writer.add(np.random.default_rng(num_tokens).integers(1, 64, num_tokens).tolist())
            with storage.create(str(folder / f"{name}.tokens")) as file:
                writer.write(file)
        (folder / "site.yaml").write_text(json.dumps(SITE))
        callbacks = [
            {"kind": "sample_log.SampleLog", "folder": str(folder / "samples")},
            {"kind": "paced_callback.Paced", "folder": str(folder / "allowed"), "yields_to_stop": True},
        ]
        self.flags = [*TRAINING, "--run-dir", "run", "--set", f"train.callbacks={json.dumps(callbacks)}"]

    def start(self, *words: str) -> subprocess.Popen[bytes]:
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        modules = os.pathsep.join([str(ROOT / "src"), str(ROOT / "tests/support")])
        with (self.folder / "command.out").open("ab") as log:
            environment = os.environ | {"PATH": path, "PYTHONPATH": modules}
            self.command = subprocess.Popen(
                [*words, *self.flags], cwd=self.folder, env=environment, stdout=log, stderr=log
            )
        return self.command

    def allow_steps(self, last_step: int) -> None:
        for step in range(last_step + 1):
            (self.folder / f"allowed/{step}").touch()

    def wait_until(self, check) -> None:
        deadline = time.monotonic() + MAX_WAIT_SECONDS
        while not check():
            assert self.command.poll() is None, (self.folder / "command.out").read_text()
            assert time.monotonic() < deadline, (self.folder / "command.out").read_text()
            time.sleep(0.2)

    def read_steps(self) -> dict[tuple[int, ...], list[dict]]:
        """Return the entries of the ranks, for each step of each attempt, oldest first."""
        steps = defaultdict(list)
        for path in sorted(self.folder.glob("samples/*.json"), key=lambda path: path.stat().st_mtime):
            entry = json.loads(path.read_text())
            names = ("SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_NTASKS", "step")
            steps[tuple(int(entry[name] or 0) for name in names)].append(entry)
        return {
            key: ranks
            for key, ranks in steps.items()
            if len(ranks) == int(ranks[0]["SLURM_NTASKS"] or 1)  # all ranks have logged the step
        }

    def wait_for_size(self, num_ranks: int) -> None:
        self.wait_until(lambda: any(len(ranks) == num_ranks for ranks in self.read_steps().values()))

    def run_to(self, step: int, *, num_ranks: int) -> list[dict]:
        """Let the training wait at the end of a step, and return the entries of its ranks."""

        def find_ranks() -> list[dict]:
            complete = [ranks for ranks in self.read_steps().values() if len(ranks) == num_ranks]
            return next((ranks for ranks in complete if ranks[0]["step"] == step), [])

        self.allow_steps(step - 1)
        self.wait_until(find_ranks)
        return find_ranks()

    def read_weights(self) -> dict[str, torch.Tensor]:
        [checkpoint] = self.folder.glob(f"run/jobs/train-*/progress/step-{NUM_STEPS:06d}")
        return open_folder(str(checkpoint)).tensors()


def collect_rows(ranks: list[dict]) -> set[tuple[int, ...]]:
    """Return the samples of a step. It is a set, since a check before the first step reads some again."""
    return {tuple(row) for rank in ranks for row in rank["rows"]}


def slurm(*words: str) -> str:
    return subprocess.run(words, capture_output=True, text=True, check=True, timeout=60).stdout.strip()


def resume_nodes() -> None:
    """Return the nodes that are down to service. One that registers meanwhile returns by itself."""
    for node in set(slurm("sinfo", "--noheader", "--Node", "--states=down", "--format=%N").split()):
        subprocess.run(["scontrol", "update", f"NodeName={node}", "State=RESUME"], check=False)


def show(job: str) -> dict[str, str]:
    return dict(re.findall(r"(\w+)=(\S*)", slurm("scontrol", "show", "job", job)))


@pytest.fixture(scope="module")
def one_rank(tmp_path_factory):
    training = Training(tmp_path_factory.mktemp("one-rank"))
    training.allow_steps(NUM_STEPS)
    local = training.start("tokenmill", "run", "llama-8b", "--ntasks", "1", "--mem", "2G")
    assert local.wait() == 0, (training.folder / "command.out").read_text()
    return training


@pytest.fixture
def other_job():
    """The id of a job that holds a whole node. Afterwards the queue is empty, and all nodes are up."""
    job = slurm("sbatch", "--parsable", "--exclusive", "--output=/dev/null", "--wrap=sleep 3600")
    while show(job)["JobState"] == "PENDING":
        time.sleep(0.2)
    yield job
    slurm("scancel", "--me")
    resume_nodes()


def submit_with_tokenmill(training: Training) -> subprocess.Popen[bytes]:
    resources = ["--nodes", "2-4", "--ntasks-per-node", "1", "--mem", "2G", "--time", "30"]
    return training.start("tokenmill", "run", "llama-8b", "--site", "site.yaml", *resources)


def submit_launcher(training: Training) -> subprocess.Popen[bytes]:
    script = (ROOT / "launchers/pretrain_4d.sbatch").read_text()
    edited = script.replace("#SBATCH --nodes=4\n", "#SBATCH --nodes=2-4\n#SBATCH --no-kill\n")
    (training.folder / "mine.sbatch").write_text(edited)
    options = ["--wait", "--gpus-per-node=0", "--mem=0", "--output=command.out"]
    return training.start("sbatch", *options, "mine.sbatch", "--ntasks-per-node", "1")


@pytest.mark.parametrize("submit", [submit_with_tokenmill, submit_launcher], ids=["run", "launcher"])
def test_training_on_three_then_two_then_four_nodes_equals_one_rank(tmp_path, one_rank, other_job, submit):
    training = Training(tmp_path)
    command = submit(training)
    try:
        # It starts on the three free nodes, and saves.
        ranks = training.run_to(3, num_ranks=3)
        job = ranks[0]["SLURM_JOB_ID"]
        training.wait_until(lambda: any(tmp_path.glob("run/jobs/train-*/progress/step-000002/index.json")))

        # Without accounting, SLURM cannot update a job that has lost a node. So its limit is shortened now.
        minutes = math.ceil((parse_duration(show(job)["RunTime"], "RunTime") + MIN_SECONDS_LEFT) / 60)
        slurm("scontrol", "update", f"JobId={job}", f"TimeLimit={minutes}")

        # It loses a node, and continues in the same allocation.
        lost_node = max({rank["SLURMD_NODENAME"] for rank in ranks} - {show(job)["BatchHost"]})
        slurm("scontrol", "update", f"NodeName={lost_node}", "State=DOWN", "Reason=test")
        training.wait_for_size(2)
        ranks = training.run_to(7, num_ranks=2)
        assert (ranks[0]["SLURM_JOB_ID"], show(job)["Restarts"]) == (job, "0")

        # All nodes become free, and it reaches its time limit.
        resume_nodes()
        slurm("scancel", other_job)
        training.wait_until(lambda: slurm("sinfo", "--noheader", f"--nodes={lost_node}", "-o%t") == "idle")
        training.wait_for_size(4)
        training.allow_steps(NUM_STEPS)
        assert command.wait(MAX_WAIT_SECONDS) == 0, (tmp_path / "command.out").read_text()
    finally:
        command.kill()
        command.wait()

    expected = {ranks[0]["step"]: collect_rows(ranks) for ranks in one_rank.read_steps().values()}
    assert [len(rows) for rows in expected.values()] == [7] * NUM_STEPS
    steps = training.read_steps().values()
    assert list(dict.fromkeys(map(len, steps))) == [3, 2, 4]
    assert {ranks[0]["step"] for ranks in steps} == expected.keys()
    for ranks in steps:
        assert collect_rows(ranks) == expected[ranks[0]["step"]]
    assert len(list(tmp_path.glob("run/jobs/train-*"))) == 1
    torch.testing.assert_close(training.read_weights(), one_rank.read_weights(), atol=1e-5, rtol=0)
