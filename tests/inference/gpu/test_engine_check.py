"""An engine's comparison with plain mode, with the decoder of GPUs on CPU tensors."""

import json
from dataclasses import replace
from unittest import mock

import pytest
import torch
from decoded_models import MODELS, engine_of, generated
from lib.ranks import pool, succeeded
from lib.tasks import new_task
from stage_programs import check_by_gang, check_with_error, checking_on_cpu, wrong_paged_attention

from tokenmill.inference import packed_rows
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.gpu import first_step
from tokenmill.inference.gpu.probe import adding_noise, run_probe
from tokenmill.inference.requests import ScoreRequest
from tokenmill.kernels.checking.fast_paths import is_on, job_scope, off_now
from tokenmill.parallel.mesh import Mesh


@pytest.fixture(autouse=True)
def as_on_a_gpu():
    with checking_on_cpu():
        yield


def unchecked(engine):
    return Engine(engine.model, replace(engine.config, check_first_step=False))


@pytest.mark.slow_except("experts")
@pytest.mark.parametrize("model", MODELS)
def test_a_sound_model_passes_and_gives_the_same_results(model):
    engine = engine_of(MODELS[model], dtype="float32")
    expected = generated(unchecked(engine))
    random_state = torch.get_rng_state()
    assert generated(engine) == expected
    assert engine.first_step.verdict.outcome == "passed"
    assert torch.equal(torch.get_rng_state(), random_state)
    assert not off_now()


def fail_to_compile(_):
    raise RuntimeError("out of shared memory")


@pytest.mark.parametrize("fault", [lambda row: row * 1.001, lambda row: row * torch.nan, fail_to_compile])
def test_a_fault_in_the_last_row_of_decode_steps_is_named_and_turned_off(fault, caplog):
    engine = engine_of({})
    expected = generated(unchecked(engine))
    with wrong_paged_attention(fault):
        assert generated(engine) == expected
    assert off_now() == {"paged_attention"}
    assert caplog.text.count("without paged_attention") == 1


def test_a_fault_that_only_scoring_meets_is_found(monkeypatch):
    engine = engine_of({"attention_soft_cap": 3.0})
    requests = [ScoreRequest(context=(1, 2, 3), continuations=((4, 5), (6, 7)))]
    expected = unchecked(engine).loglikelihood(requests)
    sound = packed_rows.attention
    monkeypatch.setattr(packed_rows, "attention", lambda *inputs: sound(*inputs) + 0.01 * is_on("attention"))
    assert engine.loglikelihood(requests) == expected
    assert off_now() == {"attention"}


def test_a_restart_takes_the_stored_verdict_unless_the_dtype_differs(tmp_path):
    def start(**options):
        engine = engine_of({}, **options)
        engine.first_step.task = new_task(tmp_path / "jobs" / "answer")
        with job_scope(), mock.patch.object(first_step, "run_probe", wraps=run_probe) as probe:
            Batcher(engine).close()
            return off_now(), probe.called

    with wrong_paged_attention(torch.neg):
        assert start() == ({"paged_attention"}, True)
    [stored] = tmp_path.rglob("engine.json")
    assert json.loads(stored.read_text())["outcome"] == "faulty"
    assert start(noise=0.1) == ({"paged_attention"}, False)
    assert start(dtype="float32") == (set(), True)


def test_no_kernel_is_blamed_for_a_diverged_model_or_a_full_gpu():
    diverged = engine_of({})
    diverged.model.norm.weight.fill_(torch.nan)
    diverged.check_first_step()
    crowded = engine_of({})
    with wrong_paged_attention(mock.Mock(side_effect=torch.OutOfMemoryError)):
        crowded.check_first_step()
    assert diverged.first_step.verdict.outcome == crowded.first_step.verdict.outcome == "unchecked"
    assert not off_now()


def test_rounding_does_not_change_the_experts_of_the_probe():
    engine = engine_of(MODELS["experts"])
    chosen = []
    engine.model.layers["1"].mlp.router.register_forward_hook(lambda _, __, out: chosen.append(out[1]))
    run_probe(engine)
    with adding_noise(engine, 0.5):
        run_probe(engine)
    before, after = torch.cat(chosen).chunk(2)
    assert torch.equal(before, after)
    assert before.unique().tolist() == [0, 1, 2, 3]


@pytest.mark.slow_except("dp")
@pytest.mark.parametrize("axis", ["dp", "tp", "pp"])
def test_the_fault_of_one_rank_is_turned_off_on_all(axis):
    assert succeeded(pool(2).run(check_by_gang, mesh=Mesh(**{axis: 2}))) == [{"paged_attention"}] * 2


@pytest.mark.slow
def test_a_kernel_that_raises_in_a_divided_model_costs_one_attempt(tmp_path):
    attempt = [check_with_error, str(tmp_path / "jobs" / "answer")]
    assert succeeded(pool(2).run(*attempt, mesh=Mesh(tp=2))) == ["no such kernel"] * 2
    assert succeeded(pool(2).run(*attempt, mesh=Mesh(tp=2))) == [({"paged_attention"}, "passed")] * 2
