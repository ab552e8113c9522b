"""The first-step check finds faulty fast paths, changes no result, and stores its verdict.

It compares a pass that uses the fast paths (optimized kernels) with a pass in plain mode, which has them all
off. Sketches are small summaries of the compared tensors, and the tape holds values of the plain pass in host
memory.
"""

import itertools
import logging
import math
import re
from dataclasses import replace
from unittest import mock

import pytest
import torch
from first_step_ranks import check, check_layout, faulty_swiglu, train_checked, train_until_the_search
from nccl_programs import under_nccl
from tools.lib.alignment_jobs import task_of
from tools.lib.parity_runs import FOUR_RANKS, MODELS, TWO_RANKS, gpu_paths, make_learner
from tools.lib.ranks import pool, succeeded
from training_programs import MODEL, changed, one_world
from training_runs import files, metrics, one

from tokenmill.errors import GpuMemoryError
from tokenmill.kernels import grouped_mm, rope, swiglu
from tokenmill.kernels.checking import verdicts
from tokenmill.kernels.checking.failed_passes import find_memory_error, spare_next_attempt
from tokenmill.kernels.checking.fast_paths import FAST_PATHS, is_on, off_now, turned_off
from tokenmill.kernels.checking.search import find_faulty
from tokenmill.kernels.checking.verdicts import forcing_checks, read_verdicts, verdicts_url
from tokenmill.models.experts import Router
from tokenmill.operations.training_labels import collect_events
from tokenmill.parallel.linear import OwnMatmuls
from tokenmill.training.first_step import check as comparison
from tokenmill.training.first_step import job, passes, pretraining
from tokenmill.training.first_step.sketches import LOSS, PlainSketches, Sketches
from tokenmill.training.optimization.fp8 import use_fp8
from tokenmill.training.parallel_config import ParallelConfig

SMALL = replace(MODEL, vocab_size=131, num_layers=1)
CONFIG = changed(model=replace(MODEL, num_layers=1), num_steps=2, batch_size=4)
LAYOUTS = TWO_RANKS | FOUR_RANKS


def small_learner(model=SMALL, dtype=torch.float32):
    return make_learner(one_world(), model, ParallelConfig(), dtype)


def stored(folder):
    [url] = folder.glob("progress/first_step_check/*")
    return read_verdicts(str(url))


def shards(folder):
    return {name: data for name, data in files(folder, 2).items() if name.endswith(".safetensors")}


def test_faulty_kernel_search_finds_any_pair_of_faulty_kernels():
    for pair in itertools.combinations(list(FAST_PATHS)[::3], 2):
        assert find_faulty(lambda pair=pair: 9.0 * any(map(is_on, pair)), FAST_PATHS, 9.0) == pair
    assert not off_now()


def test_faulty_kernel_search_also_checks_the_fallback_of_a_faulty_kernel():
    assert find_faulty(lambda: math.nan if is_on("fla") or is_on("ssd") else 0, ["fla"], math.nan) == (
        "ssd",
        "fla",
    )


def test_faulty_kernel_search_does_not_blame_kernel_that_only_adds_rounding_error():
    assert find_faulty(lambda: 0.95 * is_on("norm") + 0.1 * is_on("rope"), ["norm", "rope"], 1.05) == (
        "norm",
    )


def test_faulty_kernel_search_blames_nothing_if_reference_pass_also_deviates():
    assert find_faulty(lambda: 9.0, ["norm"], 9.0) == ()


def test_tensor_sketches_estimate_deviation_and_locate_a_single_wrong_token():
    values, noise = torch.randn(2, 4096, 64, generator=torch.Generator().manual_seed(0))
    expected, found = Sketches(), Sketches()
    expected.add_tokens("rows", values)
    expected.add_gradient("w", values, 1)
    found.add_tokens("rows", torch.cat([values[:-1], -values[-1:]]))
    found.add_gradient("w", 2 * (values + 0.1 * noise), 2)
    reference = PlainSketches(expected, one_world().everyone, 0.0)
    assert reference.measure_deviations(found) == pytest.approx(
        {"rows": 2, "rows over all tokens": 2 / 4096, "the gradient of w": 0.1}, rel=0.4
    )
    assert reference.locate("rows", found) == "rows at token 4095 of rank 0"


@pytest.mark.parametrize(("num_tokens", "deviation"), [(2, 0.01), (4096, 0.08)])
def test_kernel_check_tolerates_larger_loss_deviation_for_few_tokens(num_tokens, deviation):
    expected, found = Sketches(), Sketches()
    expected.add_mean_loss(torch.tensor(1.0 * num_tokens), num_tokens)
    found.add_mean_loss(torch.tensor(1.08 * num_tokens), num_tokens)
    deviations = PlainSketches(expected, one_world().everyone, 0.0).measure_deviations(found)
    assert deviations == pytest.approx({"the loss": deviation}, rel=1e-4)


@pytest.mark.not_quick
@pytest.mark.slow_except("last row")
@pytest.mark.parametrize(
    "fault", ["forward", "backward", "direction", "last row", "nan", "raises", "raises in backward"]
)
def test_kernel_check_names_the_faulty_kernel(fault):
    with faulty_swiglu(fault):
        verdict = check(small_learner())
    assert (verdict.outcome, verdict.off) == ("faulty", ("swiglu",))


@pytest.mark.not_quick
@pytest.mark.parametrize("fault", ["forward", "backward"])
def test_kernel_check_confines_error_to_its_layer_and_stays_within_predicted_memory(fault):
    learner = small_learner(replace(SMALL, num_layers=3))
    work, tape = passes.batch_workload(learner.model, learner.read_first_microbatch(1)), passes.Tape()
    reference = PlainSketches(
        passes.run_pass(work, tape, count=1, recomputes=True), one_world().everyone, 0.0
    )
    calls = itertools.count()
    with faulty_swiglu(fault, lambda: next(calls) % 3 == 1):
        found = passes.run_pass(work, tape, count=2, recomputes=False)
    wrong = {name for name, size in reference.measure_deviations(found).items() if size > 1e-5}
    assert wrong
    assert all(
        re.search(r"layers\.1|^the output of block 1|gradient .* output of block 0", each) for each in wrong
    )
    assert 0.8 < sum(each.nbytes for each in tape.values.values()) / work.tape_bytes <= 1


def test_kernel_check_never_passes_deviation_above_ceiling_however_large_the_noise(monkeypatch):
    monkeypatch.setattr(comparison, "_NOISE_MARGIN", 1e9)
    with faulty_swiglu("direction"):
        verdict = check(small_learner())
    assert (verdict.outcome, verdict.off) == ("unchecked", ())
    assert re.search("not checked.*above the ceiling", verdict.describe())


def test_kernel_check_reports_passes_whose_shapes_differ():
    learner = small_learner()
    whole = learner.read_first_microbatch(1)
    twice = replace(whole, inputs=whole.inputs.repeat(2, 1), labels=whole.labels.repeat(2, 1))
    works = [passes.batch_workload(learner.model, each) for each in (whole, twice)]
    work = replace(works[0], run=lambda sketches, _: works[is_on("rope")].run(sketches, 1))
    assert "a different shape" in comparison.check_workload(work).detail


@pytest.mark.not_quick
@pytest.mark.parametrize(("rooms", "outcome"), [([0, 10**9], "passed"), ([0] * 2, "unchecked")])
def test_low_host_memory_shortens_or_skips_the_kernel_check(rooms, outcome, tmp_path, inputs, monkeypatch):
    monkeypatch.setattr(job, "_DIVISORS", (1, 2))
    with (
        forcing_checks(),
        mock.patch("tokenmill.base.system.read_available_bytes", side_effect=rooms) as read,
    ):
        one(tmp_path, inputs, CONFIG)
    assert (stored(tmp_path)["training"].outcome, read.call_count) == (outcome, 2)


def test_kernel_check_respects_slurm_memory_limit_without_a_cgroup(tmp_path, inputs, monkeypatch, caplog):
    monkeypatch.setattr(job, "_DIVISORS", (1,))
    monkeypatch.setenv("SLURM_MEM_PER_NODE", "1")
    with forcing_checks():
        one(tmp_path, inputs, CONFIG)
    assert re.search("not checked.*raise --mem. To check again", caplog.text)


@pytest.mark.not_quick
def test_kernel_check_detects_matmul_that_overwrites_accumulated_gradients():
    real = OwnMatmuls.weight_gradient

    def overwrite(self, grad, rows, target):
        return real(self, grad, rows, target and (target[0], False))

    with gpu_paths(), mock.patch.object(OwnMatmuls, "weight_gradient", overwrite):
        assert check(small_learner()).off == ("fused_accumulation",)


@pytest.mark.not_quick
def test_kernel_check_finds_fault_behind_zero_weights_and_leaves_them_zero():
    learner = small_learner()
    down = learner.model.chunks[0].layers["0"].mlp.down.weight.detach().zero_()
    with faulty_swiglu("backward"):
        assert check(learner).off == ("swiglu",)
    assert not down.any()


def test_unreproducible_kernel_mismatch_turns_off_all_optimized_kernels():
    calls = itertools.count()
    with faulty_swiglu("forward", lambda: is_on("swiglu") and not next(calls)):
        verdict = check(small_learner())
    assert (verdict.outcome, verdict.off) == ("unexplained", tuple(FAST_PATHS))


@pytest.mark.not_quick
@pytest.mark.parametrize(("fault", "in_plain"), [("nan", True), ("memory", True), ("memory", False)])
def test_inconclusive_kernel_check_blames_nothing_and_training_continues(fault, in_plain):
    learner = small_learner()
    with faulty_swiglu(fault, lambda: is_on("swiglu") != in_plain):
        verdict = check(learner)
    assert (verdict.outcome, verdict.off) == ("unchecked", ())
    assert learner.learn(1).gradient_norm == small_learner().learn(1).gradient_norm


def test_kernel_check_passes_when_moe_router_scores_tie():
    learner = small_learner(replace(MODELS["moe"], num_layers=2))
    [experts] = learner.model.experts()
    experts.router.weight.detach().fill_(0.01)
    choose = Router._top_experts

    def round_otherwise(self, scores):
        return choose(self, scores + torch.arange(4) * (1e-6 if is_on("wide_matmul") else -1e-6))

    with mock.patch.object(Router, "_top_experts", round_otherwise):
        assert check(learner).outcome == "passed"


@pytest.mark.not_quick
def test_kernel_check_passes_for_model_that_amplifies_rounding_errors(monkeypatch):
    learner = small_learner(replace(SMALL, num_layers=4), torch.bfloat16)
    for name, weight in learner.model.chunks[0].named_parameters():
        if name.startswith("layers.") and weight.dim() > 1:  # sharp attention, as after a long training
            weight.detach().mul_(30)

    rotate = rope.apply_rope_reference

    def round_once(inputs, cos, sin):
        return rotate(inputs.float() if is_on("rope") else inputs, cos, sin).to(inputs.dtype)

    monkeypatch.setattr(rope, "apply_rope_reference", round_once)
    assert check(learner).outcome == "passed"
    with mock.patch.object(passes.BlockWatcher, "_disturb", side_effect=torch.OutOfMemoryError):
        assert "may be a false alarm" in check(learner).describe()
    monkeypatch.setattr(comparison, "_MAX_NOISE_PASSES", 0)
    assert check(learner).outcome == "faulty"


@pytest.mark.parametrize(
    ("deviations", "fourth_draw", "num_draws"),
    [
        ({"a token": 0.09}, 0.228, 1),
        ({"a token": 0.274}, 0.228, 4),
        ({"a token": 0.274}, 0.03, 8),
        ({"a token": 0.9}, 0.228, 3),
        ({"a token": 0.274, "a gradient": 0.274}, 0.228, 3),
        ({LOSS: 0.274}, 0.228, 3),
    ],
)
def test_kernel_check_draws_extra_noise_samples_only_for_near_miss_on_tokens(
    deviations, fourth_draw, num_draws
):
    """A sound Mamba-2 in bfloat16 had these draws, 0.228 as the fourth, and a token off by 0.274."""
    reference = mock.Mock(has_rows=lambda name: name != "a gradient")
    draws = [0.033, 0.032, 0.085, fourth_draw, *[0.03] * 5]
    reference.measure_deviations.side_effect = [dict.fromkeys(deviations, noise) for noise in draws]
    with mock.patch.object(comparison._Comparison, "_run_plain") as run_plain:
        judge = comparison._Comparison(mock.Mock(model=small_learner().model), None)
        judge._widen_limits(reference, deviations)
    assert run_plain.call_count == num_draws


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch.compile reads it from its inputs
def test_kernel_check_passes_for_fully_compiled_model():
    learner = small_learner()
    learner.model.chunks[0].compile(backend="eager")
    verdict = check(learner)
    assert verdict.outcome == "passed", verdict.detail


@pytest.mark.slow
def test_kernel_check_passes_with_fp8():
    with gpu_paths():
        learner = small_learner(replace(SMALL, num_layers=4), torch.bfloat16)
        use_fp8(learner.model)
        assert check(learner).outcome == "passed"


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_kernel_check_passes_in_every_parallel_layout(layout):
    case = LAYOUTS[layout]
    results = pool(case.mesh.world_size).run(check_layout, "hybrid", case.parallel, "none", mesh=case.mesh)
    [verdict] = set(succeeded(results))
    assert verdict.outcome == "passed"


@pytest.mark.not_quick
@pytest.mark.slow_except("pp-1f1b-none")
@pytest.mark.parametrize(("layout", "fault"), [("fsdp", "none"), ("pp-1f1b", "none"), ("tp", "backward")])
def test_kernel_check_with_mtp_passes_or_blames_the_faulty_kernel(layout, fault):
    case = LAYOUTS[layout]
    [verdict] = set(succeeded(pool(2).run(check_layout, "mtp hybrid", case.parallel, fault, mesh=case.mesh)))
    assert (verdict.outcome, verdict.off) == (("passed", ()) if fault == "none" else ("faulty", ("swiglu",)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layout", "fault", "path"),
    [
        *(
            (layout, "backward", "swiglu")
            for layout in ("fsdp", "zero2", "tp", "pp-interleaved", "cp-zigzag")
        ),
        ("dp+zero1", "nan", "swiglu"),
        ("dp+zero1", "late gather", "overlap"),
    ],
)
def test_all_ranks_blame_the_same_faulty_kernel(layout, fault, path):
    case = LAYOUTS[layout]
    [verdict] = set(succeeded(pool(2).run(check_layout, "llama tied", case.parallel, fault, mesh=case.mesh)))
    assert verdict.off == (path,)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["dp+zero1", "zero2", "ep"])
def test_kernel_check_waits_for_its_collectives_under_nccl(layout):
    case = LAYOUTS[layout]
    results = pool(2).run(under_nccl, check_layout, "moe", case.parallel, "none", mesh=case.mesh)
    assert {verdict.outcome for verdict in succeeded(results)} == {"passed"}


@pytest.mark.not_quick
def test_job_with_faulty_kernel_warns_falls_back_and_reuses_verdict_on_resume(tmp_path, inputs, caplog):
    folder = tmp_path / "jobs/train"
    spy = mock.patch.object(job, "check_workload", wraps=job.check_workload)
    random_state = torch.get_rng_state()
    with forcing_checks(), faulty_swiglu("backward"), spy as checks:
        assert one(folder, inputs, CONFIG, stop_after=1).stopped
        outcome = one(folder, inputs, CONFIG)
        assert torch.equal(torch.get_rng_state(), random_state)
        with faulty_swiglu("none"):
            sound = one(tmp_path / "sound", inputs, replace(CONFIG, check_first_step=False))
    assert checks.call_count == 1
    assert not off_now()
    assert shards(folder) == shards(tmp_path / "sound")
    for ours, theirs in zip(metrics(outcome, folder), metrics(sound, tmp_path / "sound"), strict=True):
        assert all(ours[key] == theirs[key] for key in ("loss", "gradient_norm", "heldout_loss"))
    [event] = collect_events(str(tmp_path), 5)["recent"]
    assert event["details"]["off"] == ["swiglu"]
    assert caplog.text.count("without swiglu (the SwiGLU kernel)") == 2


@pytest.mark.not_quick
def test_low_gpu_memory_shortens_kernel_check_and_enables_recomputation_after_fallback(
    tmp_path, inputs, caplog
):
    config = replace(CONFIG, mask_documents=True)
    caplog.set_level(logging.INFO)
    for name, least in (("short", 2), ("none", math.inf)):
        fits = mock.patch.object(
            pretraining, "_predict_fit", return_value=lambda divisor, _, least=least: divisor >= least
        )
        with forcing_checks(), faulty_swiglu("forward" if name == "short" else "none"), fits:
            one(tmp_path / name, inputs, config)
    assert "uses only 1/2 of each sequence" in caplog.text
    assert caplog.text.count("every block is now recomputed") == 1
    assert stored(tmp_path / "none")["training"].outcome == "unchecked"
    assert shards(tmp_path / "short") == shards(tmp_path / "none")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "in_plain", "outcomes"),
    [
        ("raises", False, {"swiglu": "faulty", "training": "passed"}),
        ("memory", True, {"training": "unchecked"}),
    ],
)
def test_error_during_multi_rank_kernel_check_fails_only_the_first_attempt(
    fault, in_plain, outcomes, tmp_path, inputs
):
    first, second = (
        pool(2).each(train_checked, fault, in_plain, str(tmp_path), inputs, CONFIG, attempt, {}, 2)
        for attempt in ("a0", "a1")
    )
    assert all(isinstance(each, Exception) for each in first)
    succeeded(second)
    assert {subject: each.outcome for subject, each in stored(tmp_path).items()} == outcomes


@pytest.mark.slow
def test_job_killed_during_faulty_kernel_search_has_all_optimized_kernels_turned_off(tmp_path, inputs):
    pool(2).each(train_until_the_search, str(tmp_path), inputs, CONFIG, "a0", {}, 2)
    assert stored(tmp_path)["training"].off == tuple(FAST_PATHS)


def test_cached_kernel_verdict_is_specific_to_gpu_software_layout_and_options(monkeypatch):
    def url(setup="tp=1"):
        return verdicts_url("job", torch.device("cpu"), setup)

    urls = [url(), url(), url("tp=2")]
    with turned_off(["rope"]):
        urls.append(url())
    monkeypatch.setattr(verdicts, "device_model", lambda _: "H200")
    urls.append(url())
    monkeypatch.setattr(verdicts, "_describe_software", verdicts._describe_software.__wrapped__)
    monkeypatch.setattr(torch, "__version__", "9.0")
    assert urls[0] == urls[1]
    assert len({*urls, url()}) == 5


@pytest.mark.parametrize("name", ["alignment/first_step.py", "alignment/model.py", "inference/engine.py"])
def test_cached_kernel_verdict_is_invalidated_when_relevant_source_changes(name, monkeypatch, tmp_path):
    (tmp_path / name).parent.mkdir()
    monkeypatch.setattr(verdicts, "__file__", str(tmp_path / "kernels/checking/verdicts.py"))
    monkeypatch.setattr(verdicts, "_LIBRARIES", ())
    before = verdicts._describe_software.__wrapped__()
    (tmp_path / name).write_text("changed = True")
    assert verdicts._describe_software.__wrapped__() != before


@pytest.mark.parametrize(
    "error", [torch.OutOfMemoryError(), RuntimeError("Triton Error [CUDA]: out of memory")]
)
@pytest.mark.parametrize(("number", "lowers_budget"), [(1, False), (2, True), (7, False)])
def test_oom_in_kernel_check_lowers_memory_budget_only_in_the_optimized_pass(
    error, number, lowers_budget, tmp_path
):
    checks = job.JobCheck(task_of(tmp_path, {}), one_world().everyone, [], lambda *_: True)
    checks._everyone = mock.Mock(size=2, rank=1)
    checks._num_passes = number - 1
    with pytest.raises((RuntimeError, GpuMemoryError)) as caught, checks._watching_pass("training"):
        raise error
    assert (find_memory_error(caught.value) is not None) == lowers_budget
    assert "training" in stored(tmp_path)


@pytest.mark.parametrize(
    ("message", "outcomes"),
    [
        ("out of resource: shared memory", {"swiglu": "faulty"}),
        ("Triton Error [CUDA]: out of memory", {"training": "unchecked"}),
        ("Triton Error [CUDA]: an illegal memory access was encountered", {}),
    ],
)
def test_kernel_is_blamed_only_for_exceptions_that_it_caused(message, outcomes, tmp_path):
    with (
        mock.patch.object(swiglu, "use_triton", side_effect=RuntimeError(message)),
        pytest.raises(RuntimeError) as caught,
    ):
        swiglu.swiglu(torch.ones(1), torch.ones(1))
    spare_next_attempt(str(tmp_path), "training", caught.value, rank=1, num_passes=2)
    assert {subject: each.outcome for subject, each in read_verdicts(str(tmp_path)).items()} == outcomes


def test_failing_torch_grouped_mm_is_turned_off_for_the_next_attempt(tmp_path):
    arguments = torch.ones(8, 16), torch.ones(2, 16, 16), torch.tensor([4, 8], dtype=torch.int32)
    with mock.patch.object(grouped_mm.functional, "grouped_mm", side_effect=RuntimeError("cutlass error")):
        with pytest.raises(RuntimeError) as caught:
            grouped_mm.grouped_mm(*arguments)
        spare_next_attempt(str(tmp_path), "training", caught.value, rank=1, num_passes=2)
        [verdict] = read_verdicts(str(tmp_path)).values()
        assert verdict.off == ("torch_grouped_mm",)
        with turned_off(verdict.off):
            assert grouped_mm.grouped_mm(*arguments).eq(16).all()


@pytest.mark.parametrize(
    ("error", "off"),
    [
        (RuntimeError("strides should be multiple of 16 bytes"), [tuple(FAST_PATHS)]),
        (RuntimeError("CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error"), []),
        (RuntimeError("DefaultCPUAllocator: can't allocate memory"), []),
        (RuntimeError("CUDA error: CUBLAS_STATUS_NOT_SUPPORTED when calling gemm"), [tuple(FAST_PATHS)]),
        (RuntimeError("NCCL error: Cuda failure 1 'invalid argument'"), []),
        (OSError(), []),
        (MemoryError(), []),
    ],
)
def test_unattributed_error_turns_off_all_optimized_kernels_unless_node_may_be_faulty(error, off, tmp_path):
    spare_next_attempt(str(tmp_path), "training", error, rank=1, num_passes=2)
    assert [verdict.off for verdict in read_verdicts(str(tmp_path)).values()] == off


def test_unattributed_error_does_not_overwrite_kernel_verdict_of_another_rank(tmp_path):
    for rank, error in enumerate([torch.OutOfMemoryError(), RuntimeError()]):
        spare_next_attempt(str(tmp_path), "training", error, rank=rank, num_passes=2)
    assert read_verdicts(str(tmp_path))["training"].outcome == "unchecked"


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch.compile reads it from its inputs
def test_shortened_kernel_check_does_not_make_compiled_shapes_dynamic(tmp_path, inputs, monkeypatch):
    is_dynamic = []

    def backend(graph, examples):
        is_dynamic.append(any(isinstance(each, torch.SymInt) for each in examples))
        return graph.forward

    def compile_mlp(_, model):
        model.layers["0"].mlp.compile(backend=backend)

    torch.compiler.reset()
    monkeypatch.setattr("tokenmill.training.parallel_model.ParallelModel._compile", compile_mlp)
    monkeypatch.setattr(pretraining, "_predict_fit", lambda *_: lambda divisor, _: divisor > 1)
    with forcing_checks():
        one(tmp_path, inputs, replace(CONFIG, parallel=ParallelConfig(compile=True)))
    assert is_dynamic[:2] == [False, False]
