"""A small training in place of a long one: two ranks and a spare node, on NFS, as an ordinary user.

All settings are the defaults but the time scales below; only data with loss spikes also sets their guard.
The user's module (``long_run_entry``) logs the steps, so that no time is taken from tokenmill's records.
"""

import compileall
import json
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from tools.lib import long_run_entry
from tools.lib.hosts import Hosts, QueuedJob
from tools.lib.runs import write_yaml

import tokenmill
from tokenmill import storage
from tokenmill.tokens.shards import ShardWriter

__all__ = ["HOME", "POLL_SECONDS", "LongRun", "Step", "StuckError", "write_recipe"]

HOME = "/home/user1"
POLL_SECONDS = 2.0
SITE = {"partition": "low", "environment": ["PYTHONPATH"], "poll_seconds": POLL_SECONDS}
"""Jobs of this partition can be preempted."""
RESOURCES = {"tasks": 2, "tasks_per_node": 1, "spare_nodes": 1, "lease_seconds": 10}
TIME_SCALES = {
    "checkpoint_every_seconds": 4,
    "gang_timeout_seconds": 40,
    "slow_step_seconds": 12,
    "straggler_seconds": 30,
}
WAIT_SECONDS = 240.0
"""Time after which a run counts as stuck."""
_SEQ_LEN = 32
_BATCH_SIZE = 2
_VOCAB_SIZE = 64


class StuckError(Exception):
    """The run does not do what it should, and would need a user's command."""


@dataclass(frozen=True, kw_only=True)
class Step:
    """A step that one rank has completed."""

    time: float
    step: int
    rank: int
    host: str
    pid: int
    started: float
    """Time at which the rank's process was started."""
    attempt: str
    job_id: str
    num_requeues: int


def _write_tokens(path: Path, ids: range, num_steps: int) -> None:
    writer = ShardWriter(vocab_size=_VOCAB_SIZE, tokenizer_sha256="0" * 64, end_id=0)
    count = num_steps * _BATCH_SIZE * _SEQ_LEN
    writer.add(np.random.default_rng(0).integers(ids.start, ids.stop, count).tolist())
    with storage.create(str(path)) as file:
        writer.write(file)


def write_recipe(folder: Path, entry: str, num_steps: int, spikes: Sequence[int] = ()) -> Path:
    """Write a training and its data, which it names relative to the folder.

    The text consists of two tokens, so its loss soon settles at ln 2. The batches numbered ``spikes`` consist
    of all other tokens. If there are any, ``guard.spike_factor`` is set: by default no spike is detected.
    """
    _write_tokens(folder / "text.tokens", range(1, 3), 2 * num_steps)
    _write_tokens(folder / "noise.tokens", range(3, _VOCAB_SIZE), 10)
    size = _BATCH_SIZE * _SEQ_LEN
    mixture = {"text": "0:1", "noise": "0:0"}
    for batch in spikes:
        mixture["text"] += f" {(batch - 1) * size}:0 {batch * size}:1"
        mixture["noise"] += f" {(batch - 1) * size}:1 {batch * size}:0"
    config: dict[str, Any] = {"preset": "test", "seq_len": _SEQ_LEN, "batch_size": _BATCH_SIZE}
    config |= {"microbatch_size": 1, "num_steps": num_steps, "mixture": mixture}
    if spikes:
        config["guard"] = {"spike_factor": 3}
    config |= {"schedule": {"peak_learning_rate": 0.01, "warmup_steps": 10}}
    train = {"entry": entry, "layout": "gang", "inputs": {name: name for name in mixture}, "config": config}
    value = {"name": "long", "inputs": {name: f"{name}.tokens" for name in mixture}}
    jobs = {"train": train | {"resources": {"tasks": RESOURCES["tasks"]}}}
    return write_yaml(folder / "recipe.yaml", value | {"jobs": jobs})


class LongRun:
    """One run of user1, and what can be seen of it from outside.

    Args:
        hosts: the cluster.
        name: of the run's folder on NFS.
    """

    def __init__(self, hosts: Hosts, name: str) -> None:
        self.hosts = hosts
        self.url = f"/srv/nfs/{name}"
        self.folder = hosts.outside(self.url)
        self.world = hosts.outside(str(long_run_entry.WORLD))
        self._steps: list[Step] = []
        self._num_read = 0
        self._reading = threading.Lock()

    def prepare(self, *, num_steps: int, step_seconds: float, spikes: Sequence[int] = ()) -> None:
        """Give each account a copy of this tokenmill, and user1 a module, data, a recipe and a site."""
        shutil.rmtree(self.world, ignore_errors=True)
        for name in ("slow", "broken"):
            (self.world / name).mkdir(parents=True)
        self.world.chmod(0o777)
        self.set_step_seconds(step_seconds)
        home = self.hosts.outside(HOME)
        if (home / "src").exists():  # from an earlier run on this cluster
            return
        shutil.copytree(Path(tokenmill.__file__).parent, home / "src/tokenmill")
        compileall.compile_dir(home / "src", quiet=1, ddir=f"{HOME}/src")
        shutil.copytree(home / "src", self.hosts.outside("/home/user2/src"))
        shutil.copy(long_run_entry.__file__, home / "src/my_training.py")
        write_recipe(home, "my_training.run", num_steps, spikes)
        write_yaml(home / "site.yaml", {"name": "lab", **SITE})
        for user in ("user1", "user2"):
            self.hosts.administer("login", "chown", "-R", f"{user}:lab", f"/home/{user}")

    def tokenmill(self, host: str, user: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command with an account's copy of tokenmill."""
        return self.hosts.on(host, "env", f"PYTHONPATH=/home/{user}/src", "tokenmill", *words, user=user)

    def start(self, *options: str) -> None:
        """Type the command that starts the run; raises StuckError if it fails."""
        self._share_folder()
        result = self.tokenmill("login", "user1", *self._run_words(), "--controller", "job", *options)
        if result.returncode:
            raise StuckError(f"tokenmill run failed:\n{result.stdout}{result.stderr}")

    def start_in_terminal(self, host: str, *options: str) -> None:
        """Type the command with its default, a driver that stays on the login host and ends with it."""
        self._share_folder()
        words = ["env", f"PYTHONPATH={HOME}/src", "tokenmill", *self._run_words(), *options]
        with self.hosts.outside(f"{HOME}/terminal.log").open("wb") as log:
            command = [*self.hosts.enter(host, "user1"), *words]
            subprocess.Popen(command, env={"PATH": "/usr/bin:/bin"}, stdout=log, stderr=log)
        self.wait_for("a first submission", self.hosts.queue, is_queued=False)

    def _share_folder(self) -> None:
        """Create the run folder so that user2 can read the run's status."""
        self.hosts.on("login", "mkdir", "-p", "-m", "2750", self.url, user="user1")

    def _run_words(self) -> list[str]:
        words = ["run", "recipe.yaml", "--run-dir", self.url, "--executor", "slurm", "--site", "site.yaml"]
        settings: Mapping[str, Mapping[str, float]] = {"resources": RESOURCES, "config": TIME_SCALES}
        for part, values in settings.items():
            words += [f"--set=jobs.train.{part}.{name}={value}" for name, value in values.items()]
        return words

    def set_step_seconds(self, seconds: float) -> None:
        """Set the time that the stand-in GPU takes for a step."""
        storage.write_atomic(str(self.world / "step_seconds"), str(seconds).encode())

    def steps(self, rank: int = 0) -> list[Step]:
        """The steps of a rank in all attempts, in the order of their ends."""
        path = self.world / "steps.jsonl"
        with self._reading:
            new = path.read_bytes()[self._num_read :] if path.exists() else b""
            whole = new[: new.rfind(b"\n") + 1]
            self._num_read += len(whole)
            self._steps += [Step(**json.loads(line)) for line in whole.splitlines()]
            return [step for step in self._steps if step.rank == rank]

    def running_job(self, name: str) -> QueuedJob | None:
        """The running job of the gang (``train``) or of the controller (``job``)."""
        jobs = (job for job in self.hosts.queue() or () if f".{name}-" in job.name)
        return next((job for job in jobs if job.state == "RUNNING"), None)

    def is_complete(self) -> bool:
        """Whether the training has published its outputs."""
        return any(self.folder.glob("jobs/train-*/manifest.json"))

    def wait_for(
        self, what: str, check: Callable[[], object], seconds: float = WAIT_SECONDS, *, is_queued: bool = True
    ) -> None:
        """Wait until a check holds; raises StuckError if it does not in time, or the queue stays empty."""
        began = time.monotonic()
        last_queued = began
        while not check():
            time.sleep(0.1)
            now = time.monotonic()
            if now - last_queued > 5 and self.hosts.queue() != []:
                last_queued = now
            if is_queued and now - last_queued > 10:
                raise StuckError(f"the run has left the queue before {what}")
            if now - began > seconds:
                raise StuckError(f"{seconds:.0f} s have passed without {what}")

    def wait_for_restart(self, before: Step) -> Step:
        """Return the first step of the attempt after that of a step."""
        self.wait_for("a step of a new attempt", lambda: self.steps()[-1].attempt != before.attempt)
        return next(step for step in self.steps() if step.started > before.time)

    def wait_for_save(self) -> None:
        """Wait until the gang has saved a step that it makes from now on, and continues."""
        began = time.time()

        def has_saved() -> bool:
            steps = self.steps()
            recent = {
                step.step for step in steps[:-1] if step.time > began and step.attempt == steps[-1].attempt
            }
            indexes = self.folder.glob("jobs/train-*/progress/step-*/index.json")
            return any(int(path.parent.name.removeprefix("step-")) in recent for path in indexes)

        self.wait_for("a new checkpoint", has_saved)
