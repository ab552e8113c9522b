"""Workstations with one GPU and with two: no shipped recipe puts two ranks on one of them."""

import functools
import json
import logging
import random
import re
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest import mock

import torch
from tools.lib.program import new_row
from tools.lib.tasks import new_task
from tools.null_cuda.cases import Rows, case, command

from tokenmill import recipes
from tokenmill.errors import SubmissionError
from tokenmill.executors.gangs.roll_call import call_roll
from tokenmill.executors.machine_gpus import GpuPool, read_device
from tokenmill.parallel.gpu_check import choose_task_device
from tokenmill.run_folder.jobs.job import Job


def _choose_devices(job: Job) -> list[torch.device]:
    """Return the device of each rank of a gang, after its roll call."""
    num_ranks = max(1, job.resources.tasks)
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(num_ranks) as pool:
        first = replace(new_task(folder), job=job, world_size=num_ranks)
        tasks = [replace(first, rank=rank, local_rank=rank) for rank in range(num_ranks)]
        list(pool.map(lambda task: call_roll(task, "identity"), tasks))
        return [choose_task_device(read_device(job) or "auto", task) for task in tasks]


def _judge(job: Job) -> str:
    """Return what happens to a gang on this machine; the refusal is that of ``plan`` and of the executors."""
    try:
        GpuPool().room(job, max(1, job.resources.tasks))
    except SubmissionError as error:
        fix = re.match(rf"--set jobs\.{job.name}\.resources\.tasks=(\d+)", error.fix)
        if fix is None:
            return "wrong"
        fixed = replace(job, resources=replace(job.resources, tasks=int(fix[1]), tasks_per_node=0))
        return "refused with a fix" if _judge(fixed) == "on GPUs of their own" else "wrong"
    devices = _choose_devices(job)
    if {device.type for device in devices} == {"cpu"}:
        return "on the CPU" if len(devices) > torch.cuda.device_count() else "wrong"
    is_apart = len({device for device in devices if device.type == "cuda"}) == len(devices)
    return "on GPUs of their own" if is_apart else "wrong"


def _list_gangs(recipe: str) -> list[Job]:
    return [job for job in recipes.load_recipe(recipe, need_inputs=False).jobs if job.layout == "gang"]


def _check_recipes() -> Rows:
    logging.disable(logging.WARNING)
    gangs: dict[str, list[str]] = {"wrong": []}
    with mock.patch("tokenmill.executors.gangs.roll_call.read_code_digest", return_value="digest"):
        for name in recipes.list_recipes():
            for job in _list_gangs(name):
                gangs.setdefault(_judge(job), []).append(f"{name}.{job.name}")
    wrong = gangs.pop("wrong")
    yield new_row(f"ranks that share a GPU or leave it unused {wrong}", len(wrong), "gangs", at_most=0)
    for outcome, names in sorted(gangs.items()):
        yield new_row(outcome, len(names), "gangs")


def _run_two_ranks(expected: set[str]) -> Rows:
    """Plan and run a recipe of two ranks that asks for no GPUs."""
    words = ("river", "stone", "light", "garden", "window", "paper", "summer")
    texts = [" ".join(random.Random(number).choices(words, k=30)) for number in range(300)]
    Path("documents.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    train = "preset: test, seq_len: 16, batch_size: 2, microbatch_size: 1, num_steps: 2, heldout_sequences: 2"
    settings = ["inputs.documents=documents.jsonl", "jobs.tokenizer.config.vocab_size=280"]
    settings += ["jobs.tokens.config.heldout_share=0.1"]
    settings += [f"jobs.train.config={{{train}, schedule: {{warmup_steps: 1}}}}"]
    arguments = ["llama-10m", "--run-dir", "run", *(f"--set={each}" for each in settings)]
    is_announced = "train runs on the CPU" in " ".join(command(["plan", *arguments]).split())
    yield new_row("plan announces the CPU", is_announced, "", ok=is_announced == (expected == {"cpu"}))
    command(["run", *arguments])
    logs = "".join(path.read_text() for path in Path("run").glob("jobs/train-*/logs/*.log"))
    devices = set(re.findall(r"device (cpu|cuda:\d)", logs))
    yield new_row(
        f"trains on {' and '.join(sorted(devices))}", len(devices), "devices", ok=devices == expected
    )


for _name, _count, _devices in (("one GPU", 1, {"cpu"}), ("two GPUs", 2, {"cuda:0", "cuda:1"})):
    case(f"every recipe, {_name}", mode="count", is_quick=True, num_gpus=_count)(_check_recipes)
    case(f"llama-10m, {_name}", mode="compute", num_gpus=_count)(functools.partial(_run_two_ranks, _devices))
