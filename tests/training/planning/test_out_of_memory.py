"""After a GPU runs out of memory, the next attempt uses less memory.

``null_gpu memory/`` covers the allocator itself.
"""

import builtins
import contextlib
import itertools
import re
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from reported_gpu import REPORTED, world_on
from stored_attempts import find_cause, quarantine_reason
from tools.lib.alignment_jobs import task_of

from tokenmill import recipes
from tokenmill.alignment import session
from tokenmill.alignment.configs import OfflineConfig
from tokenmill.config import values
from tokenmill.errors import ConfigError, GpuMemoryError, JobError
from tokenmill.executors.gangs.ending import errors_recorded_by, record_error
from tokenmill.executors.nodes.suspects import StepEnd
from tokenmill.executors.references.named_files import load_hardware
from tokenmill.models.presets import preset
from tokenmill.run_folder.evidence.failures import error_class, grow_resources
from tokenmill.run_folder.jobs.job import Resources
from tokenmill.training.checkpointing.checkpointer import RunIdentity
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.planning import auto_options, out_of_memory
from tokenmill.training.planning.auto_options import choose_options
from tokenmill.training.planning.fitting import usable_bytes
from tokenmill.training.planning.out_of_memory import guarding_memory
from tokenmill.training.trainer_config import TrainerConfig

MODEL = preset("llama-8b", 128_256)
FULL = torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")


@pytest.fixture
def allocator(monkeypatch):
    state = SimpleNamespace(share=1.0, settings=[])
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: None)
    monkeypatch.setattr(torch.cuda, "get_per_process_memory_fraction", lambda _: state.share)
    monkeypatch.setattr(
        torch.cuda, "set_per_process_memory_fraction", lambda x, _: setattr(state, "share", x)
    )
    monkeypatch.setattr(torch._C, "_accelerator_setAllocatorSettings", state.settings.append, raising=False)
    monkeypatch.setattr("gc.collect", lambda: 0)
    return state


@pytest.fixture(params=["train", "sft"])
def attempt(request, allocator, monkeypatch, tmp_path, caplog):
    """Return a function that runs rank 5 of 8, and returns its options, planned GiB, cap and error."""
    caplog.set_level("INFO")
    task = replace(task_of(tmp_path, {}), rank=5, world_size=8)

    @contextlib.contextmanager
    def pretrain(world, parallel):
        config = TrainerConfig(model=MODEL, seq_len=8192, batch_size=64, microbatch_size=1, parallel=parallel)
        identity = RunIdentity(model=values.plain(MODEL), config={}, tokenizer_sha256="")
        config, choice = choose_options(config, task, world, identity)
        with guarding_memory(task, world.device, choice):
            yield SimpleNamespace(options=config)

    def tune(world, parallel):
        source = SimpleNamespace(state=SimpleNamespace(model=values.plain(MODEL)))
        monkeypatch.setattr(session.tensor_files, "open_pieces", lambda _: source)
        monkeypatch.setattr(session, "load_dated_tokenizer", lambda _, **__: None)
        monkeypatch.setattr(session, "max_tokens_of", lambda _: 2048)
        monkeypatch.setattr(session, "choose_task_device", lambda *_: world.device)
        monkeypatch.setattr(session, "connect", lambda *_, **__: contextlib.nullcontext(world))
        return session.open_session(OfflineConfig(parallel=parallel, check_first_step=False), task)

    def run(error=None, gpu="h100", recorded=None, **options):
        parallel = ParallelConfig(**options)
        world = world_on(monkeypatch, *REPORTED[gpu], parallel.mesh(8))
        found = SimpleNamespace(error=None, job=request.param)
        try:
            with (pretrain if request.param == "train" else tune)(world, parallel) as opened:
                found.options, found.cap = opened.options, allocator.share
                record_error(recorded)
                if error:
                    raise error
        except (GpuMemoryError, JobError) as raised:
            found.error = raised
        found.gib = float(re.findall(r"(?:estimated to use|at most) ([\d.]+)", caplog.text)[-1])
        return found

    return run


@pytest.mark.slow_except("train")
@pytest.mark.not_quick
def test_each_restart_after_gpu_oom_uses_less_memory_until_error_suggests_a_fix(attempt):
    tried = [attempt(FULL)]
    while isinstance(tried[-1].error, GpuMemoryError):
        tried.append(attempt(FULL))
        assert len(tried) <= 5
    assert tried[1].gib <= 0.9 * tried[0].gib
    assert all(b.gib < a.gib and b.options != a.options for a, b in itertools.pairwise(tried))
    last = tried[-1]
    assert (last.options.parallel.sharding, last.options.parallel.recompute) == ("parameters", "full")
    overrides = re.findall(r"--set ([^\s,]+)", last.error.fix.replace("JOB", last.job))
    assert overrides
    recipes.load_recipe("sft" if last.job == "sft" else "llama-8b", overrides, need_inputs=False)
    assert attempt().cap == 1.0


def test_reduced_memory_options_after_oom_persist_except_on_larger_gpus(attempt):
    large = attempt(gpu="h200").options
    first = attempt(FULL)
    assert attempt().options == attempt().options != first.options
    assert attempt(gpu="h200").options == large


def test_recording_a_gpu_oom_lowers_memory_budget_before_rank_cleanup_finishes(attempt):
    errors = []
    with errors_recorded_by(errors.append):
        first = attempt(recorded=FULL)
    assert list(map(error_class, errors)) == ["gpu_oom"]
    assert attempt().gib < first.gib


@pytest.mark.not_quick
def test_explicit_recompute_option_is_kept_after_gpu_oom(attempt):
    assert {attempt(FULL, recompute="none").options.parallel.recompute for _ in range(4)} == {"none"}


def test_gpu_allocator_is_capped_only_while_the_job_runs(attempt, allocator):
    total = REPORTED["h100"][1]
    found = attempt()
    assert (found.cap * total, allocator.share) == (pytest.approx(usable_bytes(total)), 1.0)
    assert allocator.settings == (["expandable_segments:True"] if found.job == "sft" else [])
    allocator.share = 0.5
    assert attempt().cap == 0.5


@pytest.mark.parametrize(
    "text",
    [
        "ncclUnhandledCudaError: Call to CUDA function failed.\nLast error:\nCuda failure 2 'out of memory'",
        "Last error:\nFailed to CUDA calloc 10485760 bytes",
        "Triton Error [CUDA]: out of memory",
        "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
    ],
)
def test_oom_inside_a_cuda_library_lowers_allocator_cap_for_next_attempt(attempt, text):
    wrapped = ConfigError("a step has failed")
    wrapped.__cause__ = RuntimeError(text)
    first, second = attempt(wrapped), attempt()
    assert second.cap < first.cap
    assert second.gib < first.gib


def test_cuda_error_other_than_oom_does_not_change_memory_options(attempt):
    before = attempt()
    with pytest.raises(RuntimeError):
        attempt(RuntimeError("CUDA error: an illegal memory access was encountered"))
    assert attempt() == before


def test_gpu_oom_restart_uses_no_attempt_blames_no_node_and_adds_no_host_memory():
    own = {"outcome": "error", "class": error_class(GpuMemoryError("full")), "error": "full", "host": "n2"}
    records = [own | {"attempt": str(number)} for number in range(4)]
    resources = Resources(max_attempts=1)
    assert not quarantine_reason(records, resources)
    assert quarantine_reason(records, Resources(max_lost=4)) == "full"
    assert grow_resources(resources, records) == resources
    assert not find_cause(records[:1], StepEnd(nodes=("n1", "n2", "n3"))).nodes


def test_building_oom_advice_imports_no_modules(attempt, monkeypatch):
    imported = []
    load = builtins.__import__
    translate = out_of_memory._translate

    def note(name, *arguments):
        imported.append(name)
        return load(name, *arguments)

    def watch(*arguments):
        with mock.patch.object(builtins, "__import__", note):
            return translate(*arguments)

    monkeypatch.setattr(out_of_memory, "_translate", watch)
    assert any("--set" in attempt(FULL, sharding="parameters", recompute="full").error.fix for _ in range(5))
    assert not imported


def test_oom_advice_assumes_the_speeds_of_the_h100_hardware_file():
    speeds = replace(load_hardware("h100"), device_name="", memory_bytes=0, reserved_bytes=0)
    assert speeds == auto_options._DEFAULT_HARDWARE
