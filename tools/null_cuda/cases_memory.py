"""Jobs that run out of memory in torch's real allocator, and continue with smaller options."""

import contextlib
import functools
import json
import random
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from tools.lib import alignment_jobs as jobs
from tools.lib.program import new_row
from tools.null_cuda import one_rank
from tools.null_cuda.cases import Rows, case, command
from tools.null_cuda.cases_alignment import load, run_steps

from tokenmill.errors import GpuMemoryError

_UNPLANNED_BYTES = 20 * 10**9
_MAX_ATTEMPTS = 5


@case("SFT of 8B beside 20 GB that no plan knows", mode="count")
def unplanned_tensor() -> Rows:
    """The attempts share a process, as those of an array do, so each must free what the last one held."""
    settings = ["inputs.model=LLAMA_8B", "inputs.conversations=chats.jsonl"]
    recipe, sizes = load("sft", [*settings, "jobs.sft.resources+={tasks: 8, gpus: 1}"])
    torch.cuda.caching_allocator_alloc(_UNPLANNED_BYTES)
    run_once = jobs.run_task
    restarts = []

    def run_until_done(*arguments: Any) -> None:
        for number in range(_MAX_ATTEMPTS):
            with contextlib.suppress(GpuMemoryError):
                run_once(*arguments)
                restarts.append(number)
                return

    with (
        mock.patch.object(jobs, "run_task", run_until_done),
        mock.patch.object(one_rank, "world_of", functools.cache(one_rank.world_of)),
    ):
        list(run_steps(recipe, sizes, "sft"))
    options = json.loads(Path("sft/progress/options.json").read_text())
    yield new_row(f"done with {options}", restarts[0], "restarts", at_least=1, at_most=2)
    yield new_row("the allocator held", torch.cuda.max_memory_reserved() / 1e9, "GB", 1, at_most=80.9)


@case("tokenmill run, rank 1 runs out", mode="compute", num_gpus=2)
def whole_run() -> Rows:
    """A pretraining with a single attempt continues from its checkpoint."""
    words = ("river", "stone", "light", "garden", "window", "paper", "summer")
    texts = [" ".join(random.Random(number).choices(words, k=30)) for number in range(300)]
    jobs.write_rows(Path("documents.jsonl").absolute(), [{"text": text} for text in texts])
    train: dict[str, Any] = {"preset": "test", "seq_len": 64, "batch_size": 4, "microbatch_size": 2}
    train |= {"num_steps": 3, "heldout_sequences": 2, "schedule": {"warmup_steps": 1}, "triton": False}
    train |= {"checkpoint_every_steps": 1, "save_in_background": False, "check_first_step": False}
    train["parallel"] = {"ep": 1}
    train["callbacks"] = [{"kind": "tools.null_cuda.overflow.Overflow", "mark": str(Path("mark").absolute())}]
    settings = ["inputs.documents=documents.jsonl", "jobs.tokenizer.config.vocab_size=280"]
    settings += ["jobs.tokens.config.heldout_share=0.1", f"jobs.train.config={json.dumps(train)}"]
    settings += ["jobs.train.resources+={tasks: 2, gpus: 1, max_attempts: 1}"]
    command(["run", "moe", "--run-dir", "run", *(f"--set={each}" for each in settings)])
    [folder] = Path("run/jobs").glob("train-*")
    kinds = [json.loads(path.read_text())["kind"] for path in folder.glob("verdicts/*")]
    assert kinds == ["gpu_oom"], kinds
    logs = "".join(path.read_text() for path in folder.glob("logs/*.log"))
    change = logs.partition("resumes with different automatic options: ")[2].partition(". They")[0]
    assert change, logs
    yield new_row(change, len(kinds), "restarts", at_most=1)
