"""All jobs that run a model on CPUs choose their matmuls and their threads by the same rules."""

from dataclasses import replace
from unittest import mock

import pytest
import torch
from onednn_programs import train_with_onednn
from rounding import rounding_limit
from tools.lib import parity_runs
from tools.lib.alignment_jobs import metrics_of, run_job, run_task, task_of, write_rows
from tools.lib.ranks import pool, succeeded
from trained import make_trained_model

from tokenmill.models import cpu_threads
from tokenmill.models.presets import preset
from tokenmill.parallel import onednn
from tokenmill.run_folder.jobs.job import Resources
from tokenmill.training import recompute

pytestmark = pytest.mark.skipif(
    not hasattr(torch.ops.mkldnn, "_linear_pointwise"), reason="torch lacks oneDNN's operator"
)
_PRETRAINING = {
    "preset": "test",
    "device": "cpu",
    "seq_len": 8,
    "num_steps": 2,
    "batch_size": 1,
    "microbatch_size": 1,
    "schedule": {"warmup_steps": 1},
}


@pytest.fixture(autouse=True)
def _small_sizes_count(monkeypatch):
    monkeypatch.setattr(onednn, "_CACHE_LIMITS", {})  # they would stay in the environment of later tests
    monkeypatch.setattr(onednn, "_MIN_ROWS", 1)
    monkeypatch.setattr(onednn, "_MIN_MULTIPLICATIONS", 0)
    monkeypatch.setattr(cpu_threads, "_MIN_TRAINED_PARAMETERS", 0)
    monkeypatch.setattr(cpu_threads, "_MIN_INFERENCE_PARAMETERS", 0)


def spy_on_onednn():
    return mock.patch.object(onednn, "_multiply_transposed", wraps=onednn._multiply_transposed)


@pytest.mark.parametrize("kind", ["pretraining", "fine-tuning", "evaluation", "batch"])
def test_jobs_choose_matmuls_and_threads_by_the_same_rules(kind, small, tmp_path, monkeypatch):
    trained = make_trained_model(tmp_path)
    model = {"checkpoint": trained.checkpoint, "tokenizer": trained.tokenizer}
    tuning = {"num_steps": 1, "batch_size": 2, "heldout_examples": 0, "check_general_ability": False}
    generation = {"max_new_tokens": 1, "engine": {"device": "cpu"}}
    prompts = write_rows(tmp_path / "prompts.jsonl", [{"id": "1", "text": "the river"}])
    entry, config, inputs = {
        "pretraining": ("tokenmill.training.trainer.run", _PRETRAINING, {"tokens": trained.heldout}),
        "fine-tuning": ("sft", tuning, small["conversations"]),
        "evaluation": ("tokenmill.evaluation.runner.run", {}, model | {"heldout": trained.heldout}),
        "batch": ("tokenmill.inference.batch.job.run", generation, model | {"documents": prompts}),
    }[kind]
    questions = set()
    thread_counts = [1]
    monkeypatch.setattr(torch, "set_num_threads", thread_counts.append)  # real threads stall a busy machine

    def suits_onednn(hidden_size, device, dtype):
        questions.add((hidden_size, device.type, dtype, thread_counts[-1]))
        return True

    monkeypatch.setattr(onednn, "suits_onednn", suits_onednn)
    task = task_of(tmp_path / "job", inputs)
    job = replace(task.job, inputs=dict.fromkeys(inputs, ""), resources=Resources(threads=2))
    with spy_on_onednn() as spy:
        run_task(entry, config, replace(task, job=job))
    assert questions == {(preset("test", 320).hidden_size, "cpu", torch.float32, 2)}
    assert spy.called or kind == "batch"  # its decoder has kernels of its own for the built-in families


@pytest.mark.parametrize("layout", ["pp-1f1b", pytest.param("tp+sp", marks=pytest.mark.slow)])
def test_every_rank_of_pretraining_uses_onednn_and_gets_the_gradients_of_mkl(layout):
    case = parity_runs.TWO_RANKS[layout]
    # The gradient of a key bias is rounding alone, so it cannot be compared in float32.
    model = replace(parity_runs.MODELS["llama untied"], qkv_bias=False)
    results = succeeded(pool(2).run(train_with_onednn, model, case.parallel, mesh=case.mesh))
    assert all(num_calls > 0 for _, num_calls in results)
    # Both sides have the same layout, because the float32 optimizer overwrites some of a rank's gradients.
    expected = succeeded(
        pool(2).run(parity_runs.train, model, case.parallel, 1, torch.float32, mesh=case.mesh)
    )
    limit = rounding_limit(1000, size=4)
    for (trace, _), other in zip(results, expected, strict=True):
        assert trace.losses == pytest.approx(other.losses, rel=limit)
        for piece, other_piece in zip(trace.first_gradients, other.first_gradients, strict=True):
            if piece.values.numel():
                error = (piece.values - other_piece.values).abs().max()
                assert error <= limit * other_piece.values.abs().max(), piece.name


def test_selective_recomputation_does_not_repeat_the_matmuls_of_onednn(monkeypatch):
    monkeypatch.setattr(recompute, "is_onednn_faster", lambda: True)
    saved_ops = recompute._saved_ops.__wrapped__(recompute._SELECTIVE_OPS)
    assert torch.ops.mkldnn._linear_pointwise.default in saved_ops


@pytest.mark.parametrize(
    ("options", "has_onednn_layers"),
    # LoRA replaces every linear layer of a block by a frozen one, which keeps MKL even without an adapter.
    [({}, True), ({"lora": {"rank": 2, "layers": ["query", "value"]}}, False)],
    ids=["full", "lora"],
)
def test_sft_has_the_same_losses_with_and_without_onednn(
    options, has_onednn_layers, small, tmp_path, monkeypatch
):
    num_steps = 3
    config = {"num_steps": num_steps, "batch_size": 4, "learning_rate": 0.01, "heldout_examples": 0}
    config |= {"check_general_ability": False, "check_first_step": False, **options}

    def train(*, uses_onednn):
        monkeypatch.setattr(onednn, "suits_onednn", lambda *_: uses_onednn)
        operator = torch.ops.mkldnn._linear_pointwise
        with mock.patch.object(torch.ops.mkldnn, "_linear_pointwise", wraps=operator) as spy:
            outputs = run_job("sft", config, tmp_path / str(uses_onednn), **small["conversations"])
        assert spy.called == (uses_onednn and has_onednn_layers)
        return [(record["loss"], record["gradient_norm"]) for record in metrics_of(outputs)]

    expected = train(uses_onednn=False)
    assert len(expected) == num_steps
    # The libraries differ in the order of their sums. Two orders of n terms differ by at most n * eps times
    # the sum of the terms' sizes. We allow that for the model's widest layer, once for each step.
    rtol = num_steps * preset("test", 320).intermediate_size * torch.finfo(torch.float32).eps
    actual = train(uses_onednn=True)
    torch.testing.assert_close(actual, expected, rtol=rtol, atol=0)
