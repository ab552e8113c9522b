"""The sequences of ``faults/sequences`` in which a user steps into one training again and again.

What a command has computed and read is known from ``sequences_reader``, and the checkpoints from the disk.
"""

import contextlib
import hashlib
import itertools
import json
import multiprocessing
import random
import shutil
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from tools.faults.sequences.commands import Terminal, require
from tools.faults.sequences.files import is_complete, list_jobs
from tools.faults.sequences.recipes import RECIPES, append_rows, make_text
from tools.lib.runs import wait_until

STEP_WEIGHTS = {"change": 5, "back": 4, "copy": 2, "evaluate": 2, "stop": 2, "gc": 2, "layout": 0.5}
"""A layout is drawn rarely, since its two further processes take longer than all other steps together."""
SEQ_LEN = 16
KEEP_STEPS = 4
CHANGES = {
    "schedule.peak_learning_rate": (0.001, 0.002, 0.003),
    "optimizer.weight_decay": (0.1, 0.2),
    "optimizer.max_gradient_norm": (1.0, 0.1),
    "batch_size": (2, 4, 6),
    "checkpoint_every_steps": (1, 2, 4),
    "keep_checkpoints": (1, 2, 3),
    "heldout_every_steps": (50, 3),
    "ema_decay": (0.0, 0.9),
}
_LAYOUTS = ("parallel.sharding=parameters", "parallel.tp=2", "parallel.pp=2")
_ONE_RANK = ("parallel.sharding=auto", "parallel.tp=1", "parallel.pp=1", "resources.tasks=1")
_TRAINER = {
    "preset": "test",
    "device": "cpu",
    "seq_len": SEQ_LEN,
    "batch_size": 2,
    "microbatch_size": 1,
    "num_steps": 12,
    "checkpoint_every_steps": 2,
    "keep_checkpoints_every_steps": KEEP_STEPS,
    "schedule": {"shape": "constant", "warmup_steps": 1},
}
Sample = tuple[int, ...]


@dataclass(kw_only=True)
class Branch:
    """The steps that lead to the newest checkpoint of one job folder."""

    batches: list[set[Sample]] = field(default_factory=list)
    kept: list[Path] = field(default_factory=list)
    """The permanent checkpoints of its run on the way."""


class TrainingLab:
    """A corpus in a folder of its own, which is the working folder of each sequence."""

    def __init__(self, work: Path, terminal: Terminal) -> None:
        self._folder = work / "trainings"
        self._terminal = terminal
        self._folder.mkdir()
        with contextlib.chdir(self._folder):
            self._write_recipes()
            terminal.give("run corpus.yaml --run-dir corpus")
            [shard] = list_jobs(Path("corpus"))["tokens"].glob("data/train/*.tokens")
            manifest = json.loads((list_jobs(Path("corpus"))["tokens"] / "manifest.json").read_text())
            ids = np.fromfile(shard, "<u2", int(manifest["counters"]["train_tokens"]), offset=128).tolist()
        starts = range(0, len(ids) - SEQ_LEN, SEQ_LEN)
        self._samples = {tuple(ids[start : start + SEQ_LEN]) for start in starts}
        require(len(self._samples) == len(starts), "two samples of the corpus are equal")

    def _write_recipes(self) -> None:
        generator = random.Random(0)
        append_rows(Path("words.jsonl"), [{"text": make_text(generator, 2000)}])
        append_rows(Path("pages.jsonl"), [{"text": make_text(generator, 30)} for _ in range(8)])
        item = {"task": "a", "id": "1", "query": "the", "choices": ["mill", "of"], "gold": 0}
        append_rows(Path("items.jsonl"), [item])
        reader = {"kind": "tools.faults.sequences.reader.Reader", "folder": str(self._folder)}
        train = RECIPES["base"]["train"] | {"config": _TRAINER | {"losses": [reader]}}
        recipes = {
            "corpus": ({"words": "words.jsonl", "pages": "pages.jsonl"}, RECIPES["corpus"]),
            "base": ({"shards": "corpus:tokens.train"}, {"train": train}),
        }
        for name, (inputs, jobs) in recipes.items():
            Path(f"{name}.yaml").write_text(json.dumps({"name": name, "inputs": inputs, "jobs": jobs}))

    def play(self, seed: int, num_steps: int) -> list[str]:
        """Run one sequence, and return the names of its steps; raises ``SequenceError``."""
        generator = random.Random(seed)
        names = generator.choices([*STEP_WEIGHTS], [*STEP_WEIGHTS.values()], k=num_steps)
        self._terminal.history.clear()
        with contextlib.chdir(self._folder):
            shutil.rmtree("runs", ignore_errors=True)
            steps = TrainingSteps(self._terminal, generator, self._samples)
            for name in names:
                steps.take(name)
        return names


class TrainingSteps:
    """One sequence. It begins with a training that has stopped after some steps."""

    def __init__(self, terminal: Terminal, generator: random.Random, samples: set[Sample]) -> None:
        self._terminal = terminal
        self._random = generator
        self._samples = samples
        self._numbers = itertools.count(1)
        self._run = Path("runs/first")
        self._options: dict[str, object] = {"num_steps": _TRAINER["num_steps"]}
        self._is_interrupted = False
        self._branches: dict[Path, Branch] = {}
        self._digests: dict[Path, str] = {}
        """Of every permanent checkpoint that must exist."""
        self._train(f"run base.yaml --run-dir {self._run} --seed {generator.randrange(1, 99)}", Branch(), 5)

    @property
    def _branch(self) -> Branch:
        return self._branches[list_jobs(self._run)["train"]]

    def take(self, name: str) -> None:
        """Take a step, and check that every permanent checkpoint is as it was, and is listed."""
        self._terminal.history.append(f"# {name}")
        getattr(self, name)()
        for path, digest in self._digests.items():
            require(_digest(path) == digest, f"the kept checkpoint {path} is lost or changed")
        history = self._read_history()
        own = {Path(row["folder"]) for row in history["checkpoints"]}
        listed = own | {Path(row["folder"]) for row in history["other_branches"]}
        for path in self._digests:
            is_listed = path.absolute() in (own if path in self._branch.kept else listed - own)
            require(is_listed or not path.is_relative_to(self._run), f"{path} is not listed where it belongs")

    def _read_history(self) -> Any:
        return json.loads(self._terminal.give(f"status {self._run} --checkpoints --json").stdout)[
            "trainings"
        ][0]

    def _spell(self, start: Branch, changes: dict[str, object]) -> str:
        """Return the options for a training from a start, with more steps if it would have too few left."""
        num_done = len(start.batches)
        if num_done + 4 > int(str(self._options["num_steps"])) and self._random.random() < 0.5:
            changes = changes | {"num_steps": num_done + 8}
        if num_done >= int(str((self._options | changes)["num_steps"])):
            changes = changes | {"num_steps": num_done + 4}
        self._options |= changes
        return " ".join(f"--set train.{key}={value}" for key, value in changes.items())

    def _draw_change(self) -> dict[str, object]:
        key = self._random.choice(list(CHANGES))
        return {key: self._random.choice(CHANGES[key])}

    def _train(self, line: str, start: Branch, num_steps: int = 0, *, may_return: bool = False) -> None:
        """Give a command that must continue after a start. With ``may_return`` it may name a known branch."""
        stop = len(start.batches) + (num_steps or self._random.randint(1, 4))
        Path("seen.jsonl").write_text("")
        self._terminal.give(f"{line} --stop-at-step {stop}")
        known = self._branches.get(list_jobs(self._run)["train"])
        self._follow(known if known and may_return else start)
        expected = min(stop, int(str(self._options["num_steps"])))
        num_done = len(self._branch.batches)
        is_far_enough = num_done >= expected or self._is_interrupted
        require(is_far_enough, f"it has stopped after step {num_done}, and not after {expected}")

    def _follow(self, start: Branch) -> None:
        """Check the steps that the last command has computed, and add them to a start."""
        batches: dict[int, set[Sample]] = {}
        for step, row in map(json.loads, Path("seen.jsonl").read_text().splitlines()):
            if tuple(row) in self._samples:  # the check of a custom loss makes up others
                batches.setdefault(step, set()).add(tuple(row))
        first = len(start.batches) + 1
        steps = list(range(first, first + len(batches)))
        require(
            sorted(batches) == steps, f"after step {first - 1} it has computed the steps {sorted(batches)}"
        )
        folder = list_jobs(self._run)["train"]
        require(batches or folder in self._branches, "it has computed no step")
        kept = [folder / f"progress/step-{step:06d}" for step in steps if step % KEEP_STEPS == 0]
        self._digests |= {path: _digest(path) for path in kept}
        require(all(self._digests[path] for path in kept), f"one of {kept} is missing")
        branch = Branch(batches=[*start.batches, *map(batches.__getitem__, steps)], kept=[*start.kept, *kept])
        self._branches[folder] = branch
        read: set[Sample] = set()
        for step, batch in enumerate(branch.batches, 1):
            is_used_up = read | batch == self._samples
            require(is_used_up or read.isdisjoint(batch), f"step {step} reads a sample again")
            read |= batch

    def _choose_checkpoint(self) -> tuple[Path, Branch]:
        """Return one of the listed checkpoints, and the steps that lead to it."""
        row = self._random.choice(self._read_history()["checkpoints"])
        kept = [path for path in self._branch.kept if int(path.name.removeprefix("step-")) <= row["step"]]
        return Path(row["folder"]), Branch(batches=self._branch.batches[: row["step"]], kept=kept)

    def change(self) -> None:
        """Continue with another option."""
        self._train(f"resume {self._run} {self._spell(self._branch, self._draw_change())}", self._branch)

    def stop(self) -> None:
        """Continue, and press Ctrl-C at the first save."""
        self._is_interrupted = True
        with self._terminal.interrupting(True):
            self._train(f"resume {self._run} {self._spell(self._branch, {})}", self._branch, 100)
        self._is_interrupted = False

    def back(self) -> None:
        """Go back to a checkpoint, mostly with another option; sometimes the command is given again."""
        _, start = self._choose_checkpoint()
        options = self._spell(start, self._draw_change() if self._random.random() < 0.7 else {})
        line = f"resume {self._run} --from-step {len(start.batches)} {options}"
        self._train(line, start, may_return=True)
        if self._random.random() < 0.3:
            self._train(line, self._branch)

    def copy(self) -> None:
        """Go on in a new run from a copy of a checkpoint. The command names no seed."""
        source, start = self._choose_checkpoint()
        copied = shutil.copytree(source, f"runs/copied{next(self._numbers)}")
        self._terminal.history.append(f"cp -r {source} {copied}")
        self._run = Path(f"runs/next{next(self._numbers)}")
        self._options = {"num_steps": _TRAINER["num_steps"]}
        options = self._spell(start, self._draw_change())
        line = f"run base.yaml --run-dir {self._run} --resume-from-checkpoint {copied} {options}"
        self._train(line, Branch(batches=start.batches))

    def layout(self) -> None:
        """Take a few steps on two ranks, and return to one."""
        for layout in ([self._random.choice(_LAYOUTS), "resources.tasks=2"], _ONE_RANK):
            options = " ".join(f"--set train.{each}" for each in layout)
            self._train(f"resume {self._run} {options} {self._spell(self._branch, {})}", self._branch)

    def evaluate(self) -> None:
        """Score a running training by its name. It saves several more steps before the model is read."""
        start = self._branch
        num_done = len(start.batches)
        changes = {"num_steps": num_done + 9, "checkpoint_every_steps": 1, "keep_checkpoints": 1}
        line = f"resume {self._run} {self._spell(start, dict(changes))} --stop-at-step {num_done + 6}"
        pause = Path(f"pause-{num_done + 3}")
        pause.touch()
        Path("seen.jsonl").write_text("")
        self._terminal.history.append(f"tokenmill {line} &")
        training = multiprocessing.get_context("fork").Process(target=self._exit_with, args=(line,))
        training.start()

        def finish() -> None:
            pause.unlink(missing_ok=True)
            training.join()

        scores = f"runs/scores{next(self._numbers)}"
        try:
            wait_until(lambda: Path("paused").exists() or not training.is_alive())
            with self._terminal.before_folder(f"{scores}/jobs", finish):
                self._terminal.give(f"evaluate {self._run} --tasks items.jsonl --run-dir {scores}")
        finally:
            finish()
            Path("paused").unlink(missing_ok=True)
        require(training.exitcode == 0, "the training has failed")
        self._follow(start)

    def _exit_with(self, line: str) -> None:
        sys.exit(self._terminal.attempt(line).exit_code)

    def gc(self) -> None:
        """Collect the run. Only that of a finished training may remove its other branches."""
        if self._random.random() < 0.5:
            self._terminal.give(f"gc {self._run} --quiet")
            return
        self._train(f"resume {self._run}", self._branch, 100)
        require(is_complete(self._run), "the training is not complete")
        self._terminal.give(f"gc {self._run} --superseded --quiet")
        for path in list(self._digests):
            if path.is_relative_to(self._run) and path not in self._branch.kept and not _digest(path):
                del self._digests[path]
        current = list_jobs(self._run)["train"]
        self._branches = {current: self._branch}
        self._terminal.give(f"verify {self._run}")


def _digest(checkpoint: Path) -> str:
    """Return the digest of a checkpoint's files; empty if it is not complete."""
    if not (checkpoint / "index.json").exists():
        return ""
    return hashlib.sha256(b"".join(path.read_bytes() for path in sorted(checkpoint.iterdir()))).hexdigest()
