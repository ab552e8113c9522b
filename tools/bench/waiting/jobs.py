"""The waits for a small evaluation and for the first step of a fine-tuning.

A first run of each compiles the kernels, and does not count.
"""

import contextlib
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import psutil
from tools.lib.program import Row, timed_row

NUM_ITEMS = 10
NUM_ROWS = 12
_POLL_SECONDS = 0.05
_MAX_SECONDS = 1800


class Seconds(NamedTuple):
    """The time on the clock, and that of all processes."""

    wall: float
    cpu: float


def rows(checkout: Path, work: Path, model: Path, rounds: int) -> list[Row]:
    """Return the rows of both waits."""
    work = work.resolve() / "jobs"
    model = model.resolve()
    items, conversations = write_inputs(work)
    evaluate = ["run", "evaluate", f"--set=inputs.checkpoints={model}", f"--set=inputs.items={items}"]
    sft = ["run", "sft", f"--set=inputs.model={model}", f"--set=inputs.conversations={conversations}"]
    scoring = take_median(time_run, checkout, work, evaluate, rounds)
    tuning = take_median(time_first_step, checkout, work, sft, rounds)
    return [
        wait_row(f"the recipe `evaluate` of {NUM_ITEMS} items", scoring),
        wait_row(f"`sft` of {NUM_ROWS} rows through its first step", tuning),
    ]


def write_inputs(work: Path) -> tuple[Path, Path]:
    """Write questions in the layout and of about the length of ARC's, and short conversations."""
    work.mkdir(parents=True, exist_ok=True)
    items = work / "arc_easy.jsonl"
    with items.open("w") as file:
        for number in range(NUM_ITEMS):
            question = (
                f"A plant is {number + 2} centimeters tall and grows by three in a week. How tall is it then?"
            )
            choices = {
                "text": [f"about {number + more} centimeters" for more in range(3, 7)],
                "label": list("ABCD"),
            }
            print(
                json.dumps({"id": str(number), "question": question, "choices": choices, "answerKey": "C"}),
                file=file,
            )
    conversations = work / "sums.jsonl"
    with conversations.open("w") as file:
        for number in range(NUM_ROWS):
            messages = [
                {"role": "user", "content": f"What is {number} plus {number + 3}?"},
                {"role": "assistant", "content": f"The sum is {2 * number + 3}."},
            ]
            print(json.dumps({"messages": messages}), file=file)
    return items, conversations


def start(checkout: Path, words: Sequence[str]) -> subprocess.Popen[bytes]:
    """Start a command with the code of a checkout, in a process group of its own."""
    variables = {**os.environ, "PYTHONPATH": str(checkout / "src"), "PYTHONDONTWRITEBYTECODE": ""}
    command = [sys.executable, "-m", "tokenmill.cli", *words]
    return subprocess.Popen(
        command,
        env=variables,
        cwd=checkout,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        process_group=0,
    )


def stop(process: subprocess.Popen[bytes]) -> str:
    """End a command with all its tasks, and return the rest of its output."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    return process.communicate()[0].decode(errors="replace")


def call(checkout: Path, words: Sequence[str]) -> None:
    """Run a command to its end."""
    process = start(checkout, words)
    try:
        output = process.communicate(timeout=_MAX_SECONDS)[0]
    except BaseException:
        stop(process)
        raise
    if process.returncode:
        raise RuntimeError(f"tokenmill {' '.join(words)} has failed in {checkout}:\n{output.decode()}")


def time_run(checkout: Path, run: Path, words: Sequence[str]) -> Seconds:
    """Return the time of a whole run."""
    before = os.times()
    call(checkout, [*words, "--run-dir", str(run)])
    after = os.times()
    cpu = after.children_user + after.children_system - before.children_user - before.children_system
    return Seconds(after.elapsed - before.elapsed, cpu)


def time_first_step(checkout: Path, run: Path, words: Sequence[str]) -> Seconds:
    """Return the time until a training logs its first step."""
    began = time.monotonic()
    process = start(checkout, [*words, "--run-dir", str(run)])
    try:
        while process.poll() is None and (wall := time.monotonic() - began) < _MAX_SECONDS:
            if any(b" step 1 of " in log.read_bytes() for log in run.glob("jobs/sft-*/logs/*.log")):
                driver = psutil.Process(process.pid)
                family = [driver, *driver.children(recursive=True)]
                # The first four are user and system time, of a process and of its children that have ended.
                return Seconds(wall, sum(sum(each.cpu_times()[:4]) for each in family))
            time.sleep(_POLL_SECONDS)
    finally:
        output = stop(process)
    raise RuntimeError(f"the training has made no step in {checkout}:\n{output}")


def take_median(
    measure: Callable[[Path, Path, Sequence[str]], Seconds],
    checkout: Path,
    work: Path,
    words: Sequence[str],
    rounds: int,
) -> Seconds:
    """Return the median times of a command, after one run that warms the caches."""
    times = []
    for _ in range(1 + rounds):
        times.append(measure(checkout, work / "timed", words))
        shutil.rmtree(work / "timed")
    return Seconds(*map(statistics.median, zip(*times[1:], strict=True)))


def wait_row(work: str, seconds: Seconds) -> Row:
    """Return the row of a wait."""
    return timed_row(work, seconds.wall, "s", 1, cpu_seconds=round(seconds.cpu, 1))
