"""The step at which real frameworks resume after a time limit or a preemption, with and without tokenmill.

Each training waits at a fixed step, between two of its regular checkpoints, until SLURM interrupts it. The
oracle is what an experienced user would submit with sbatch or submitit, and submit again after a time limit.
"""

import math
import queue
import random
import shlex
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from tools.compare.stops.table import MAX_SECONDS, wait_for
from tools.lib.cluster import Cluster, running_cluster
from tools.lib.program import TOKENMILL, TOOLS, Row, new_row

from tokenmill.base.quantities import parse_duration
from tokenmill.mapping.rank_variables import find_free_port

EVENTS = ("time limit", "preemption")
NUM_PARALLEL = 8
"""Trainings at once. Each has two nodes of its own, so that a preemption hits no other."""
NOTICE_SECONDS = 30
MIN_LEFT_SECONDS = 50
"""Least time from shortening a job to its limit. SLURM checks for due notices only every 30 seconds."""
NOTICE = f"--signal=USR1@{NOTICE_SECONDS}"
ACCELERATE = "accelerate launch --multi_gpu --num_processes=2"
NANOGPT_CONFIG = """
import re
from probe import NUM_STEPS, SAVE_EVERY, Probe

device, dtype, compile, dataset = "cpu", "float32", False, "random"
n_layer, n_head, n_embd, block_size, batch_size, gradient_accumulation_steps = 1, 1, 8, 8, 2, 1
max_iters, eval_interval, eval_iters = NUM_STEPS - 1, SAVE_EVERY, 1
probe = Probe()

def print(text, show=print):
    show(text)
    if match := re.match(r"iter (\\d+):", text):
        probe.end_step(int(match[1]) + 1)
"""
"""nanoGPT runs a config in the globals of its train.py, so this one can follow the printed steps."""


@dataclass(frozen=True, kw_only=True)
class Framework:
    """A training program, and the commands with which it is submitted."""

    program: str = ""
    """Its file in ``programs``; nanoGPT comes from a path."""
    flags: tuple[str, ...] = ()
    """The flags for both sbatch and ``submit``."""
    command: str = ""
    """The rest of the line of ``tokenmill submit``."""
    batch_script: str = ""


FRAMEWORKS = {
    "lightning": Framework(
        program="lightning_fit",
        flags=("--nodes=2", "--ntasks-per-node=1", NOTICE),
        command="-- python train.py",
        batch_script="MASTER_ADDR=127.0.0.1 MASTER_PORT={port} srun python train.py",
    ),
    "accelerate": Framework(
        program="trainer_fit",
        flags=(NOTICE,),
        command=f"-- {ACCELERATE} train.py",
        batch_script=f"""srun bash -c 'trap "" USR1; exec {ACCELERATE} \
            --main_process_port={{port}} train.py' """,
    ),
    "torchrun": Framework(
        program="ddp_fit",
        flags=("--nodes=2", "--ntasks-per-node=1", NOTICE),
        command="-- torchrun train.py",
        batch_script="""srun bash -c 'trap "" USR1; exec torchrun --nnodes=2 --node-rank=$SLURM_NODEID \
            --master-addr=127.0.0.1 --master-port={port} train.py' """,
    ),
    "nanogpt": Framework(
        command="--no-torchrun-variables --on-restart=--init_from=resume --checkpoint=out/ckpt.pt "
        "-- python train.py config.py",
        batch_script="srun python train.py config.py $(test -e out/ckpt.pt && echo --init_from=resume)",
    ),
    "hydra": Framework(program="hydra_fit"),
}


@dataclass(frozen=True)
class Trial:
    """One framework under one event, started by tokenmill or by its oracle."""

    framework: str
    event: str
    is_oracle: bool

    @property
    def name(self) -> str:
        """The name of its project's folder."""
        return f"{self.framework}-{self.event.replace(' ', '-')}-{'oracle' if self.is_oracle else 'own'}"

    def build_command(self, excluded: str, port: int) -> list[str]:
        """Return the command that a user would type, which waits for the end of the job."""
        partition = "low" if self.event == "preemption" else "cpu"
        if self.framework == "hydra":
            options = {"partition": partition, "exclude": f"'{excluded}'", "mem_gb": 1, "max_num_timeout": 3}
            options["timeout_min"] = 2 if self.event == "time limit" else 30
            options["signal_delay_s"] = NOTICE_SECONDS
            launcher = "submitit_slurm" if self.is_oracle else "tokenmill"
            sweep = ["python", "train.py", "--multirun", "+seed=0,1", f"hydra/launcher={launcher}"]
            return [*sweep, *(f"hydra.launcher.{name}={value}" for name, value in options.items())]
        framework = FRAMEWORKS[self.framework]
        flags = [
            f"--partition={partition}",
            f"--exclude={excluded}",
            "--time=30",
            "--mem=2G",
            *framework.flags,
        ]
        if self.is_oracle:
            flags += ["--wait", "--requeue", "--output=slurm.out", "--open-mode=append"]
            return ["sbatch", *flags, f"--wrap={framework.batch_script.format(port=port)}"]
        return [TOKENMILL, "submit", "--run-dir=run", *flags, *shlex.split(framework.command)]


class Trials:
    """Runs trials concurrently on one cluster."""

    def __init__(self, cluster: Cluster, work: Path, nanogpt: Path | None) -> None:
        self._cluster = cluster
        self._work = work
        self._nanogpt = nanogpt
        self._environment = cluster.environment | {
            "PATH": f"{Path(sys.executable).parent}:{cluster.environment['PATH']}",
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
            "GLOO_SOCKET_IFNAME": "lo",
        }
        self._free_pairs: queue.SimpleQueue[int] = queue.SimpleQueue()
        for pair in range(NUM_PARALLEL):
            self._free_pairs.put(pair)

    def run(self, trial: Trial) -> int | None:
        """Return the step at which the training has resumed, the lowest of a sweep; None after a failure."""
        pair = self._free_pairs.get()
        nodes = [f"n{2 * pair + 1}", f"n{2 * pair + 2}"]
        try:
            step = self._interrupt_and_finish(trial, nodes)
        except (AssertionError, OSError, subprocess.SubprocessError) as error:
            print(f"{trial.name} has failed: {error}", file=sys.stderr, flush=True)
            return None
        finally:
            self._free_pairs.put(pair)
        print(f"{trial.name} has resumed at step {step}", file=sys.stderr, flush=True)
        return step

    def _interrupt_and_finish(self, trial: Trial, nodes: Sequence[str]) -> int:
        folder = self._make_project(trial)
        others = [f"n{number + 1}" for number in range(2 * NUM_PARALLEL) if f"n{number + 1}" not in nodes]
        command = trial.build_command(",".join(others), find_free_port())
        names = ["0", "1"] if trial.framework == "hydra" else ["0"]
        paused = [folder / f"paused-{name}" for name in names]
        finished = [folder / f"finished-{name}" for name in names]

        def has_paused() -> bool:
            return all(path.exists() and path.read_text() for path in paused)

        client = self._start(folder, command)
        try:
            wait_for(lambda: has_paused() or client.poll() is not None, trial.name)
            assert has_paused(), _read_end(folder)
            if trial.event == "preemption":
                self._cluster.preempt(",".join(nodes))
            elif trial.framework != "hydra":  # a sweep needs no torch, so its own limit is long enough
                self._shorten(paused[0].read_text())
            client.wait(MAX_SECONDS)
            if trial.is_oracle and not all(map(Path.exists, finished)):
                client = self._start(folder, command)
            code = client.wait(MAX_SECONDS)
        finally:
            client.kill()
        assert all(map(Path.exists, finished)), _read_end(folder)
        assert code == 0 or trial.is_oracle, _read_end(folder)
        return min(int((folder / f"resumed-{name}").read_text()) for name in names)

    def _make_project(self, trial: Trial) -> Path:
        folder = self._work / trial.name
        folder.mkdir()
        programs = TOOLS / "compare/own_scripts/programs"
        shutil.copy(programs / "probe.py", folder)
        if program := FRAMEWORKS[trial.framework].program:
            shutil.copy(programs / f"{program}.py", folder / "train.py")
            return folder
        assert self._nanogpt, "nanoGPT needs --nanogpt"
        for name in ("train.py", "model.py", "configurator.py"):
            shutil.copy(self._nanogpt / name, folder)
        (folder / "config.py").write_text(NANOGPT_CONFIG)
        (folder / "data/random").mkdir(parents=True)
        tokens = b"".join(bytes([token, 0]) for token in random.Random(0).randbytes(1000))  # as uint16
        for split in ("train", "val"):
            (folder / f"data/random/{split}.bin").write_bytes(tokens)
        return folder

    def _start(self, folder: Path, command: Sequence[str]) -> subprocess.Popen[bytes]:
        with open(folder / "log", "a") as log:
            return subprocess.Popen(command, cwd=folder, env=self._environment, stdout=log, stderr=log)

    def _shorten(self, job: str) -> None:
        """Bring a job's limit near. A short limit from the start could pass during the imports."""
        elapsed = self._cluster.client("squeue", "--noheader", f"--jobs={job}", "--format=%M").strip()
        minutes = math.ceil((parse_duration(elapsed, "squeue") + MIN_LEFT_SECONDS) / 60)
        self._cluster.client("scontrol", "update", f"JobId={job}", f"TimeLimit={minutes}")


def _read_end(folder: Path) -> str:
    return "".join(path.read_text()[-2000:] for path in (folder / "log", *folder.glob("slurm.out")))


def _build_row(framework: str, event: str, steps: Mapping[Trial, int | None]) -> Row:
    own = steps[Trial(framework, event, is_oracle=False)]
    oracle = steps[Trial(framework, event, is_oracle=True)]
    is_right = own is not None and oracle is not None and own >= oracle > 0
    return new_row(f"{framework} after a {event}", own or 0, "steps kept", peer=oracle, ok=is_right)


def compare_resuming(work: Path, frameworks: Sequence[str], nanogpt: Path | None) -> list[Row]:
    """Return a row for each framework and event. It passes if we keep every step that the oracle keeps."""
    pairs = [(framework, event) for framework in frameworks for event in EVENTS]
    trials = [Trial(framework, event, is_oracle) for framework, event in pairs for is_oracle in (False, True)]
    with (
        ThreadPoolExecutor(NUM_PARALLEL) as pool,
        running_cluster(nodes=2 * NUM_PARALLEL, options=("--slurmd-timeout=120",)) as cluster,
    ):
        steps = dict(zip(trials, pool.map(Trials(cluster, work, nanogpt).run, trials), strict=True))
    return [_build_row(framework, event, steps) for framework, event in pairs]
