"""Check that every fault ends a training in time, with one clear message and intact checkpoints.

Each case is a recipe with one training of two ranks (three, where the number is what is wrong) that
`tokenmill run` runs as a user would. Time counts from the fault, or from the start, until the command and
all ranks have ended. Required: exit code 1; one message and no traceback; the problem, the rank and a fix in
that message; intact checkpoints; and, if the cause can be removed, that `tokenmill resume` then ends with
weights bit-identical to those of an undisturbed run.

    python -m tools.faults.training            # every case
    python -m tools.faults.training --quick    # one or two of each item, for CI
    python -m tools.faults.training --show     # the messages too
"""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import yaml
from tools.faults.training.cases import CASES, MODEL, SAVE_STEPS, STEPS, Case, write_all_tokens
from tools.lib import injection
from tools.lib.cluster import marked_processes
from tools.lib.program import NO_PEER, Row, new_row, report, work_folder
from tools.lib.runs import (
    PROCESSES,
    driver_environment,
    file_checksum,
    output_files,
    print_versions,
    small_disk,
    try_cli,
    wait_until,
)

from tokenmill import recipes
from tokenmill.errors import TokenmillError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.run_folder.files.checkpoint_index import list_steps, step_folder
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.ledger import JobFolder

MARK = "TRAIN_FAULTS_RUN"
MAX_SECONDS = 400.0
LINGER_SECONDS = 5.0


@dataclass(kw_only=True)
class Run:
    """A training of one case."""

    case: Case
    folder: Path
    """Folder of the case."""
    tokens: Path
    """Folder of token files and of the checkpoint of another model."""
    problems: list[str] = field(default_factory=list)
    seconds: float = 0.0
    """From the fault, or the start, to the end."""
    output: str = ""
    """Message of the run with the fault."""

    def __post_init__(self) -> None:
        self.folder.mkdir(parents=True)
        shutil.copy(self.tokens / "good.tokens", self.folder / "moving.tokens")
        self.flag.touch()
        self.write_recipe()

    @property
    def flag(self) -> Path:
        """File whose existence switches the fault on."""
        return self.folder / "flag"

    @property
    def run_dir(self) -> str:
        """Folder of the run."""
        return str(self.folder / "run")

    @property
    def recipe(self) -> Path:
        """The recipe."""
        return self.folder / "recipe.yaml"

    def write_recipe(self) -> None:
        """Write the recipe."""
        case = self.case
        trainer: dict[str, Any] = {"seq_len": 32, "batch_size": 8, "microbatch_size": 2, "device": "cpu"}
        trainer |= {"num_steps": STEPS, "checkpoint_every_steps": SAVE_STEPS, "log_every_steps": 1}
        trainer |= {"model": {**MODEL, **case.model}, "schedule": {"warmup_steps": 2}}
        trainer |= {"gang_timeout_seconds": 60.0, **case.trainer}
        is_interrupted = case.act in ("lost_shard", "cut_shard")
        fault = {"kind": "kill", "step": 10} if is_interrupted else dict(case.fault)
        config = {"trainer": trainer, "fault": fault | {"flag": str(self.flag)}}
        inputs = {
            name: str((self.folder if file == "moving.tokens" else self.tokens) / file)
            for name, file in case.inputs.items()
        }
        resources = {"tasks": case.tasks, "memory_bytes": 400_000_000, "max_attempts": 1, "max_lost": 1}
        train = {"entry": "tools.faults.training.entry.run", "inputs": {name: name for name in inputs}}
        train |= {"layout": "gang", "config": config, "resources": resources}
        value = {"name": "train-faults", "inputs": inputs, "jobs": {"train": train}}
        self.recipe.write_text(yaml.safe_dump(value))

    @property
    def job(self) -> JobFolder:
        """Folder of the training job; there is a new one only before the first run."""
        for folder in Path(self.run_dir).glob("jobs/train-*"):
            return JobFolder(str(folder))
        return lay_out(recipes.load_recipe(str(self.recipe)), self.run_dir)["train"].folder

    def tokenmill(self, *args: str) -> tuple[int, str, float]:
        """Exit code, output and end time of a command."""
        env = driver_environment() | {MARK: str(self.folder)}
        return *try_cli(*args, env=env, timeout=MAX_SECONDS), time.time()

    def start(self) -> tuple[int, str, float]:
        """Run the recipe."""
        return self.tokenmill("run", str(self.recipe), "--run-dir", self.run_dir, *PROCESSES)

    def resume(self) -> tuple[int, str, float]:
        """Resume the run."""
        return self.tokenmill("resume", self.run_dir)

    def expect(self, is_met: bool, problem: str) -> None:
        """Record a problem unless a condition holds."""
        if not is_met:
            self.problems.append(problem)

    def weights(self) -> dict[str, str]:
        """Checksums of the last checkpoint's tensor files; its index contains the config and differs."""
        files = output_files(self.job).items()
        return {name: file_checksum(path) for name, path in files if name.endswith(".safetensors")}


def since(run: Run, began: float) -> float:
    """Time of the fault, or else of the run's start."""
    path = Path(f"{run.flag}.since")
    return float(json.loads(path.read_text())["time"]) if path.exists() else began


def judge(run: Run, code: int, output: str) -> None:
    """Check how a run ended."""
    case, text = run.case, " ".join(output.split())
    run.expect(code == 1, f"exit code {code}")
    messages = len(re.findall("^error: ", output, re.MULTILINE))
    run.expect(messages == 1, f"{messages} messages")
    run.expect("Traceback" not in output, "a traceback")
    run.expect("fix: " in output, "no fix")
    run.expect(not case.has_ranks or bool(re.search(r"\brank \d|\ball ranks\b", output)), "no rank")
    for phrase in case.says:
        run.expect(phrase in text, f"it does not say {phrase!r}")
    remaining = partial(marked_processes, MARK, str(run.folder))
    run.expect(wait_until(lambda: not remaining(), LINGER_SECONDS), f"processes still run: {remaining()}")
    run.expect(run.seconds <= case.seconds, f"{run.seconds:.0f} s until the end")


def check_checkpoints(run: Run, *, min_count: int) -> None:
    """Read every checkpoint that a reader would take for one."""
    steps = list_steps(run.job.at("progress"))
    run.expect(len(steps) >= min_count, f"checkpoints of steps {steps}")
    for step in steps:
        try:
            tensor_files.open_folder(step_folder(run.job.at("progress"), step)).verify()
        except TokenmillError as error:
            run.expect(False, f"step {step}: {error}")


def prepare(run: Run, reference: Run, stack: contextlib.ExitStack) -> None:
    """Set up the case's fault in its folder."""
    saved = step_folder(reference.job.at("progress"), STEPS)
    if run.case.act == "small_disk":
        size = sum(path.stat().st_size for path in Path(saved).iterdir())
        stack.enter_context(small_disk(Path(run.job.at("progress")), int(1.5 * size)))
    if run.case.act == "foreign_checkpoint":
        shutil.copytree(saved, step_folder(run.job.at("progress"), STEPS))
    if run.case.act in ("lost_shard", "cut_shard"):
        code, output, _ = run.start()
        run.expect(code == 1 and "killed" in output, f"the run was not interrupted: {output[-300:]}")
        run.flag.unlink()
        Path(f"{run.flag}.since").unlink(missing_ok=True)
        path = run.folder / "moving.tokens"
        data = path.read_bytes()
        path.unlink()
        if run.case.act == "cut_shard":
            path.write_bytes(data[:-20])


def remove_fault(run: Run) -> None:
    """Take the cause away."""
    run.flag.unlink(missing_ok=True)
    if run.case.act == "small_disk":
        command = ["mount", "-o", "remount,size=64m", run.job.at("progress")]
        subprocess.run(command, check=True)
    if run.case.act in ("lost_shard", "cut_shard"):
        shutil.copy(run.tokens / "good.tokens", run.folder / "moving.tokens")


def inject(run: Run, reference: Run) -> None:
    """Run with the fault, check the failure, and resume without the fault."""
    with contextlib.ExitStack() as stack:
        prepare(run, reference, stack)
        began = time.time()
        is_interrupted = run.case.act in ("lost_shard", "cut_shard")
        code, run.output, ended = run.resume() if is_interrupted else run.start()
        run.seconds = ended - since(run, began)
        judge(run, code, run.output)
        if not run.case.recovers:
            return
        check_checkpoints(run, min_count=1)
        remove_fault(run)
        code, output, _ = run.resume()
        run.expect(code == 0, f"resume ended with {code}: {' '.join(output.split())[-400:]}")
        run.expect(run.weights() == reference.weights() != {}, "other weights than without the fault")


def message_of(output: str) -> str:
    """The error message without the output before it."""
    return "error: " + output.rpartition("\nerror: ")[2].strip()


def row_name(case: Case) -> str:
    """Name of a case's row."""
    return f"{case.item}: {case.injected}"


def row_of(run: Run) -> dict[str, Any]:
    """A line of the table."""
    good, case = not run.problems, run.case
    message = " ".join(message_of(run.output).split())
    print(f"{'ok    ' if good else 'FAILED'} {run.seconds:6.1f} s  {row_name(case)}", flush=True)
    for problem in run.problems:
        print(f"        {problem}", flush=True)
    row = new_row(row_name(case), run.seconds, "s", 1, **NO_PEER, at_most=case.seconds, ok=good)
    is_late = run.seconds > case.seconds  # that is one of its problems
    row["depends_on_load"] = is_late and len(run.problems) == 1
    return row | {"message": re.sub(r"(/\S+)+/", "…/", message), "problems": run.problems}


def run_all(chosen: Sequence[Case], work: Path, *, show: bool) -> list[Row]:
    """The undisturbed run, then each case."""
    write_all_tokens(work)
    reference = Run(case=Case(item="none", injected="nothing", says=()), folder=work / "quiet", tokens=work)
    code, output, _ = reference.start()
    if code:
        sys.exit(f"error: the run without faults ended with {code}: {output}")
    shutil.copytree(step_folder(reference.job.at("progress"), STEPS), work / "checkpoint")
    rows = []
    for number, case in enumerate(chosen):
        if case.act == "small_disk" and os.geteuid() != 0:
            print(f"skipped: only root may mount a small disk ({case.injected})", flush=True)
            continue
        sound = Case(item=case.item, injected=case.injected, says=case.says)
        run = Run(case=case if injection.is_on() else sound, folder=work / f"case-{number:02d}", tokens=work)
        inject(run, reference)
        rows.append(row_of(run))
        if show or run.problems:
            print("        " + message_of(run.output).replace("\n", "\n        "), flush=True)
    return rows


def main() -> int:
    """Inject, print the table and the JSON document; returns the exit code."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="one or two cases of each item")
    parser.add_argument(
        "--only", nargs="+", default=[""], help="cases with some of these words in their line"
    )
    parser.add_argument("--show", action="store_true", help="print every message")
    parser.add_argument("--work", type=Path, help="folder of the runs; kept if it is given")
    options = parser.parse_args()
    print_versions()
    chosen = [case for case in CASES if case.is_quick or not options.quick]
    chosen = [case for case in chosen if any(phrase in row_name(case) for phrase in options.only)]
    with work_folder(options.work) as work:
        return report("train_faults", run_all(chosen, work, show=options.show))


if __name__ == "__main__":
    sys.exit(main())
