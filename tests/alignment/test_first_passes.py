"""Alignment jobs check their kernels in the first pass, and the check changes no result."""

from unittest import mock

import numpy as np
import pytest
import torch
from first_step_ranks import align, faulty_swiglu
from stage_programs import checking_on_cpu, wrong_paged_attention
from tools.lib.alignment_jobs import METHODS, metrics_of, run_job
from tools.lib.parity_runs import TWO_RANKS
from tools.lib.ranks import pool, succeeded

from tokenmill.alignment import first_step
from tokenmill.config import values
from tokenmill.inference.gpu.first_step import compare_with_plain
from tokenmill.kernels.checking.verdicts import forcing_checks, read_verdicts
from tokenmill.models.checkpoint import tensor_files

OPTIONS = {"batch_size": 4, "num_steps": 2, "learning_rate": 0.01, "heldout_examples": 2}
OPTIONS |= {"heldout_points": 0, "num_shown_answers": 0}


def stored(folder):
    [url] = {path.parent for path in folder.glob("progress/first_step_check/*/*-*.json")}  # not the engine's
    return {subject.rpartition("-")[0]: each for subject, each in read_verdicts(str(url)).items()}


@pytest.mark.slow_except("qlora")
@pytest.mark.parametrize("method", ["sft", "qlora", "dpo", "reward model", "grpo", "ppo, lora", "distill"])
def test_first_step_check_disables_faulty_kernel_and_job_matches_healthy_run_exactly(method, small, tmp_path):
    module, kind, config = METHODS[method]
    sound = run_job(module, config | OPTIONS, tmp_path / "sound", **small[kind])
    with forcing_checks(), faulty_swiglu("backward"):
        checked = run_job(module, config | OPTIONS, tmp_path / "checked", **small[kind])
    verdicts = stored(tmp_path / "checked").values()
    assert [each.off for each in verdicts if each.outcome != "passed"] == [("swiglu",)]
    port = "reward_model" if method == "reward model" else "checkpoint"
    weights = (tensor_files.open_pieces(each[port]).tensors() for each in (checked, sound))
    torch.testing.assert_close(*weights, rtol=0, atol=0)
    assert [each["loss"] for each in metrics_of(checked)] == [each["loss"] for each in metrics_of(sound)]


@pytest.mark.not_quick
def test_first_step_check_uses_same_dropout_masks_in_compared_passes(small, tmp_path):
    config = OPTIONS | {"lora": {"rank": 2, "dropout": 0.5}, "microbatch_tokens": 16, "num_steps": 1}
    with forcing_checks():
        run_job("sft", config, tmp_path, **small["conversations"])
    verdict = stored(tmp_path)["learning-tokens"]
    assert (verdict.outcome, verdict.off) == ("passed", ())
    assert float(verdict.detail.split()[-1]) < 1e-3  # no noise has widened the limit


def test_sampler_is_checked_once_and_its_faulty_kernel_is_disabled(small, tmp_path):
    module, kind, config = METHODS["grpo"]
    spy = mock.patch("tokenmill.inference.gpu.first_step.compare_with_plain", wraps=compare_with_plain)
    with checking_on_cpu(), wrong_paged_attention(lambda row: row * torch.nan), spy as checks:
        run_job(module, config | OPTIONS, tmp_path, **small[kind])
    [path] = tmp_path.rglob("engine.json")
    assert (checks.call_count, read_verdicts(str(path.parent))["engine"].off) == (1, ("paged_attention",))


def test_scoring_job_detects_faulty_kernel_even_with_little_memory(small, tmp_path, monkeypatch):
    monkeypatch.setattr(first_step, "_fits_plain", lambda fit, divisor, recomputes: divisor > 1)
    with forcing_checks(), faulty_swiglu("forward"):
        run_job("reference", {}, tmp_path, **small["preferences"])
    assert stored(tmp_path)["scoring-tokens"].off == ("swiglu",)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["sft", "qlora", "dpo", "mtp"])
@pytest.mark.parametrize("layout", ["dp+zero1", "fsdp", "tp+sp", "pp-1f1b", "cp-zigzag"])
def test_first_step_check_passes_in_every_parallel_layout_without_changing_gradients(
    method, layout, small, tmp_path
):
    module, kind, config = ("sft", "conversations", {"mtp_depth": 1}) if method == "mtp" else METHODS[method]
    case = TWO_RANKS[layout]
    config = config | OPTIONS | {"parallel": values.plain(case.parallel), "microbatch_tokens": 16}
    if method in ("sft", "mtp"):  # a data parallel rank then has no example
        config["batch_size"] = 1
    checked, other = (
        succeeded(
            pool(2).run(align, name == "a", module, config, tmp_path / name, small[kind], mesh=case.mesh)
        )
        for name in "ab"
    )
    np.testing.assert_equal(checked, other)
    assert {name: each.outcome for name, each in stored(tmp_path / "a").items()} == {
        "scoring-tokens": "passed",  # the measurement before the first step
        "learning-tokens": "passed",
    }
