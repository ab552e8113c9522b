"""Our side of tools.bench.alignment: one training, whose figures are the last line."""

import json
import resource
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from unittest import mock

from tools.lib.alignment_jobs import VOWELS, files, metrics_of, run_job, write_rows

from tokenmill.alignment import loop
from tokenmill.alignment.preferences import reference

JOBS = {"sft": ("sft", "conversations"), "dpo": ("dpo", "preferences"), "rloo": ("on_policy", "prompts")}


def timed(function: Callable[..., Any], seconds: list[float]) -> Callable[..., Any]:
    """The function, noting the CPU time of every call."""

    def call(*arguments: Any) -> Any:
        started, result = time.process_time(), function(*arguments)
        seconds.append(time.process_time() - started)
        return result

    return call


def measure(job: Mapping[str, Any]) -> dict[str, float]:
    """Train; a step of DPO includes the reference's pass, which another job makes."""
    folder, (module, kind) = Path(job["folder"]), JOBS[job["method"]]
    plain = [{name: value[0]["content"] for name, value in row.items()} for row in job["rows"]]
    inputs = run_job(
        "tokenmill.training.checkpointing.pretrained.run_import",
        {},
        folder / "import",
        model=files(Path(job["model"])),
    )
    rows = write_rows(folder / "rows.jsonl", plain)
    inputs |= run_job("prepare", {"kind": kind, "heldout_share": 0}, folder / "examples", rows=rows, **inputs)
    config, steps, before = {"num_steps": job["steps"], "batch_size": job["batch_size"]}, list[float](), [0.0]
    config["parallel"] = {"recompute": "full" if job["recompute"] else "none"}
    if module == "dpo":
        with mock.patch.object(reference, "with_reference", timed(reference.with_reference, before)):
            inputs |= run_job("reference", {}, folder / "reference", **inputs)
    if module == "on_policy":
        config |= {"rewards": [VOWELS], "max_new_tokens": job["new_tokens"], "offload": job["recompute"]}
    with mock.patch.object(loop, "_step", timed(loop._step, steps)):
        records = metrics_of(run_job(module, config, folder / "train", **inputs))
    return {
        "seconds": sum(steps[1:]) / len(steps[1:]) + sum(before),
        "bytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024,
        "first_loss": records[0]["loss"],
        "length": records[-1].get("length", 0),
    }


if __name__ == "__main__":
    print(json.dumps(measure(json.load(sys.stdin))))
