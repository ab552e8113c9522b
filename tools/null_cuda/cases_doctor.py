"""The doctor's checks on a GPU: at their real sizes, free of deadlocks, and passed by sound kernels."""

import contextlib
import os
import pickle
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from unittest import mock

import torch
from tools.lib.program import Row, new_row
from tools.lib.tasks import new_task
from tools.null_cuda.cases import Rows, case
from tools.null_cuda.device import counting
from tools.null_cuda.one_rank import world_of
from tools.null_cuda.replay import replay_rows

from tokenmill.doctor import link_checks, model_checks, rank
from tokenmill.doctor.config import DoctorConfig
from tokenmill.doctor.evidence import Evidence
from tokenmill.doctor.hardware import measured_hardware, training_speed
from tokenmill.doctor.journal import CheckJournal, RankRecord, read_records
from tokenmill.doctor.kernel_checks import check_kernels
from tokenmill.doctor.recipe.config import AlignmentJob, JobCheckConfig
from tokenmill.doctor.recipe.rank import check_job
from tokenmill.doctor.workloads import layouts, small_model
from tokenmill.executors.gangs.flight_recorder import request_flight_record, start_flight_recorder
from tokenmill.executors.references.named_files import load_hardware
from tokenmill.inference.configs import EngineConfig
from tokenmill.models.presets import preset
from tokenmill.parallel.collectives import FileStore, World, all_reduce
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.rendezvous import store_file
from tokenmill.run_folder.jobs.job import Resources

GPU = torch.device("cuda", 0)


def _raised(record: RankRecord) -> list[str]:
    return [f"{name}: {each['raised']}" for name, each in record.checks.items() if "raised" in each]


def _within_tolerance(what: str, record: RankRecord) -> Row:
    assert not _raised(record), _raised(record)
    shares = {name: each["error"] / each["tolerance"] for name, each in record.checks.items()}
    worst = max(shares, key=lambda name: shares[name])
    return new_row(f"{len(shares)} {what}, worst {worst}", shares[worst], "of the tolerance", 3, at_most=0.5)


@case(mode="count", is_quick=True)
def one_gpu() -> Rows:
    """All checks of a rank, and the hardware that follows from them."""
    task = new_task(os.getcwd())
    task.job = replace(task.job, resources=Resources(gpus=1))
    with mock.patch("tokenmill.training.gang.check_sum"), counting() as counts:  # its sum reads as zero
        rank.check_rank(DoctorConfig(matmul_seconds=0.01), task)
    [record] = read_records(task.job_url, task.attempt)
    raised = _raised(record)
    yield new_row(
        f"{len(record.checks)} checks{''.join(f'; {each}' for each in raised)}",
        len(raised),
        "errors",
        at_most=0,
    )
    yield new_row("peak memory", counts.peak_bytes / 1e9, "GB", 1, at_most=27)
    yield new_row("replays of CUDA graphs", counts.replays, "replays", at_least=1)
    evidence = Evidence(world_size=1, records=[record])
    hardware = measured_hardware(evidence, "gpu", [load_hardware("h100")])
    assert hardware is not None
    assert record.value("node/versions", "NCCL")
    assert [each.source for each in training_speed(evidence, hardware)] == ["measured", "plan"]


@case(mode="count")
def small_gpu() -> Rows:
    """The training that is timed on a GPU of 8 GB."""
    with counting() as counts:
        model_checks.check_speed(CheckJournal(new_task(os.getcwd())), world_of(0, Mesh()), "bfloat16", 7e9)
    yield new_row("peak memory", counts.peak_bytes / 1e9, "GB", 1, at_most=6)


@case(mode="count")
def recipe_job() -> Rows:
    """The gangs of ``--recipe`` build an 8B model on the GPU, and reach a verdict; all values are zero."""
    models = {"checkpoint": preset("llama-8b", 128_256)}
    sft = AlignmentJob(entry="tokenmill.alignment.sft.run", config={"lora": {"rank": 16}}, max_tokens=2048)
    checks = {
        "engine": JobCheckConfig(models=models, engine=EngineConfig()),
        "LoRA": JobCheckConfig(models=models, alignment=sft),
    }
    for name, config in checks.items():
        with mock.patch("tokenmill.training.gang.check_sum"), counting() as counts:
            check_job(config, new_task(f"{os.getcwd()}/jobs/{name}"))
        verdicts = list(Path("jobs", name).glob("progress/first_step_check/*/*.json"))
        yield new_row(f"{name}: peak memory", counts.peak_bytes / 1e9, "GB", 1, ok=len(verdicts) == 1)


def _between_ranks(number: int) -> None:
    journal, world = CheckJournal(new_task(f"{os.getcwd()}/{number}")), world_of(number, Mesh(dp=4))
    link_checks.check_pairs(journal, world, "aabb")
    link_checks.check_collectives(journal, world, "aabb")
    dense = {name: each for name, each in layouts(4).items() if each.ep == 1}  # routing needs values
    with mock.patch.object(model_checks, "layouts", return_value=dense):
        model_checks.check_layouts(journal, world, "bfloat16")


@case(mode="count")
def two_nodes() -> Rows:
    """Pairs, collectives and the layouts but ep, one after the other on one connection."""
    return replay_rows("pairs, collectives and layouts of 4 ranks", _between_ranks, 4)


@case(mode="count")
def file_rendezvous() -> Rows:
    """NCCL's process groups on the store of one node, whose file is unlinked before they are made."""
    with store_file() as path:
        store = FileStore(path, timeout_seconds=60)
    for other in (1, 2, 3):
        store.arrive(other)
    num_keys = store.handle.num_keys()
    mesh = Mesh(dp=2, tp=2)
    world = World(rank=0, mesh=mesh, device=torch.device("cuda", 0), store=store, timeout_seconds=60)
    all_reduce(torch.ones(8, device=GPU), world.group(["tp"]))
    torch.cuda.synchronize()  # only this completes a collective of the stand-in
    torch.distributed.destroy_process_group()
    yield new_row("rank 0's arrival and NCCL's id", store.handle.num_keys() - num_keys, "keys", at_least=2)


def _print_recorded() -> None:
    """Print the number of all-reduces in the record of a rank that has made one."""
    task = new_task(os.getcwd())
    start_flight_recorder(task)
    all_reduce(torch.ones(8, device=GPU), world_of(0, Mesh(dp=2)).everyone)
    path = Path("flight_recorder", task.attempt, "rank_0")
    deadline = time.monotonic() + 30
    record: dict[str, list[dict[str, str]]] = {}
    while not record and time.monotonic() < deadline:  # torch's thread opens the pipe in its own time
        request_flight_record(task)
        time.sleep(1.5)
        with contextlib.suppress(OSError, EOFError, pickle.UnpicklingError):
            record = pickle.loads(path.read_bytes())  # noqa: S301 - torch has written it
    print(sum(each["profiling_name"] == "nccl:all_reduce" for each in record.get("entries", ())), flush=True)
    os._exit(0)  # torch's threads would wait for ranks that do not exist


@case(mode="count")
def flight_recorder() -> Rows:
    """The record that the hang watchdog asks for; in a new process, since this one has the recorder off."""
    variables = {
        key: value for key, value in os.environ.items() if not key.startswith(("TORCH_FR", "TORCH_NCCL"))
    }
    program = f"import torch; from {__name__} import _print_recorded; _print_recorded()"
    found = subprocess.check_output([sys.executable, "-c", program], env=variables, text=True)
    yield new_row("all-reduces in the record", int(found), "collectives", at_least=1)


@case(mode="compute")
def kernels() -> Rows:
    """Every kernel, by Triton's interpreter or as torch's fused one."""
    for dtype in (torch.float32, torch.bfloat16):
        journal = CheckJournal(new_task(os.getcwd()))
        check_kernels(journal, GPU, dtype)
        yield _within_tolerance(f"kernels in {dtype}", journal.record)


@case(mode="compute")
def generation() -> Rows:
    """Eagerly and by CUDA graphs, with a model that is small enough for the interpreter."""
    journal = CheckJournal(new_task(os.getcwd()))
    sizes = replace(small_model(is_gpu=True), num_layers=1, num_heads=2, num_kv_heads=1, hidden_size=128)
    with mock.patch.object(model_checks, "small_model", return_value=sizes):
        model_checks.check_generation(journal, GPU, "bfloat16")
    yield _within_tolerance("generations", journal.record)
