"""The plan chooses unset options so that a job fits in memory, or refuses with fixes that work."""

import contextlib
import json
import random
import re
import shlex
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from reported_gpu import REPORTED, world_on
from tools.lib.alignment_jobs import task_of, write_model, write_sizes
from typer.testing import CliRunner

from tokenmill import storage
from tokenmill.alignment.configs import TuningConfig
from tokenmill.alignment.examples import max_tokens_of
from tokenmill.alignment.microbatches import balanced
from tokenmill.alignment.planning.fit import choose, setup_of
from tokenmill.alignment.planning.memory import num_learning
from tokenmill.alignment.session import open_session
from tokenmill.alignment.updater import Updater
from tokenmill.alignment.weights import Role
from tokenmill.api.estimates import check_estimates, estimate_jobs, fit_recipe
from tokenmill.cli import app
from tokenmill.config import values
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.references.named_files import load_hardware
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.presets import preset
from tokenmill.recipes import find_recipe, load_recipe
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.training.planning.checkpoint_disk import checkpoint_bytes
from tokenmill.training.planning.estimate import estimate_training
from tokenmill.training.planning.fitting import MAX_SHARE
from tokenmill.training.planning.job_start import GpuLimits, MemoryBudget
from tokenmill.training.trainer_config import TrainerConfig

ROWS = {"sft": ["conversations"], "dpo": ["preferences"], "verifiable-rewards": ["problems"]}
ROWS |= dict.fromkeys(("rlhf", "back-to-basics"), ("conversations", "preferences"))
QLORA = ("jobs.sft.config.lora.rank=16", "jobs.sft.config.nf4=true")


def gpus(job, number):
    return f"jobs.{job}.resources.tasks={number}", f"jobs.{job}.resources.gpus=1"


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("planning")
    (folder / "rows.jsonl").write_text("{}\n")
    for name in ("8b", "70b"):
        write_sizes(folder / name, preset(f"llama-{name}", 128_256))
    return lambda recipe, model: [
        f"inputs.model={folder / model}",
        *(f"inputs.{name}={folder / 'rows.jsonl'}" for name in ROWS[recipe]),
    ]


@pytest.fixture
def plan(inputs, tmp_path):
    def planned(name, model, *overrides, hardware=""):
        loaded = load_recipe(name, [*inputs(name, model), *overrides])
        recipe, estimates = fit_recipe(loaded, name, str(tmp_path / "run"), hardware, overrides)
        assert [each.identity for each in lay_out(recipe, "/run").values()] == [
            each.identity for each in lay_out(loaded, "/run").values()
        ]
        return {job.name: job.resources for job in recipe.jobs}, estimates

    return planned


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("recipe", "model", "overrides", "jobs"),
    [
        ("sft", "8b", gpus("sft", 8), ["sft"]),
        ("sft", "70b", gpus("sft", 64), ["sft"]),
        ("sft", "70b", (*gpus("sft", 64), "jobs.sft.config.parallel={tp: 8, pp: 2}"), ["sft"]),
        ("sft", "70b", (*gpus("sft", 1), *QLORA), ["sft"]),
        ("dpo", "8b", gpus("dpo", 8), ["reference", "dpo"]),
        ("verifiable-rewards", "8b", gpus("policy", 8), ["policy", "compare"]),
        (
            "rlhf",
            "8b",
            (*gpus("sft", 8), *gpus("reward", 8), *gpus("policy", 8), "jobs.policy.config.method=ppo"),
            ["sft", "reward", "policy", "compare"],
        ),
    ],
)
def test_plan_fits_alignment_jobs_given_only_model_data_and_gpu_count(plan, recipe, model, overrides, jobs):
    _, estimates = plan(recipe, model, *overrides)
    assert list(estimates) == jobs
    for each in estimates.values():
        assert not each.problem
        assert each.values["dtype"] == "bfloat16"
        assert 16e9 < each.values["total_bytes"] < 80e9


@pytest.mark.not_quick
def test_plan_enables_recomputation_and_parameter_sharding_only_when_memory_is_tight(plan):
    def chosen(model, *overrides, hardware=""):
        return plan("sft", model, *overrides, hardware=hardware)[1]["sft"].values["config"]

    roomy = chosen("8b", *gpus("sft", 8), "jobs.sft.config.lora.rank=16")
    assert roomy == {
        "microbatch_tokens": 8192,
        "parallel.recompute": "none",
        "parallel.sharding": "optimizer",
    }
    tight = chosen("70b", *gpus("sft", 32))
    assert (tight["parallel.recompute"], tight["parallel.sharding"]) == ("full", "parameters")
    assert chosen("8b", *gpus("sft", 8), hardware="h200") == roomy != chosen("8b", *gpus("sft", 8))


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("microbatch_tokens", 3000),
        ("parallel.recompute", "selective"),
        ("parallel.recompute", "full"),
        ("parallel.sharding", "parameters"),
        ("offload", "true"),
    ],
)
def test_plan_keeps_options_that_the_user_set(plan, key, value):
    _, estimates = plan("verifiable-rewards", "8b", *gpus("policy", 8), f"jobs.policy.config.{key}={value}")
    assert estimates["policy"].values["config"][key] == value
    assert f"{key}={value}" in estimates["policy"].summary


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("recipe", "model", "overrides", "advice"),
    [
        ("sft", "8b", gpus("sft", 1), "jobs.sft.config.lora.rank=16"),
        ("sft", "70b", gpus("sft", 1), "jobs.sft.config.nf4=true"),
        ("sft", "70b", (*gpus("sft", 64), "jobs.sft.config.parallel.sharding=optimizer"), "sharding=auto"),
        (
            "sft",
            "8b",
            (*gpus("sft", 8), "jobs.examples.config.max_tokens=500000"),
            "examples.config.max_tokens",
        ),
        ("dpo", "70b", gpus("dpo", 64), "jobs.reference.layout=gang"),
        ("verifiable-rewards", "8b", gpus("policy", 1), "jobs.policy.resources.tasks="),
    ],
)
def test_every_fix_suggested_for_a_job_that_exceeds_gpu_memory_makes_it_fit(
    plan, recipe, model, overrides, advice
):
    with pytest.raises(ConfigError, match=r"(?s)does not fit.*at most 75\.3 GiB.*got: [\d,.]+ GiB") as raised:
        check_estimates(plan(recipe, model, *overrides)[1])
    assert advice in raised.value.fix
    job = raised.value.where.removeprefix("job ").partition(":")[0]
    for words, size in re.findall(r"(--set .*?) \(([\d.]+) GiB\)", raised.value.fix):
        fixed = plan(recipe, model, *overrides, *shlex.split(words)[1::2])[1][job]
        assert not fixed.problem
        assert fixed.values["total_bytes"] / 2**30 == pytest.approx(float(size), abs=0.051)
        assert fixed.values["total_bytes"] <= MAX_SHARE * fixed.values["limit_bytes"]


@pytest.mark.not_quick
def test_plan_requires_whole_policy_to_fit_on_the_gpu_of_a_rollout_task(plan):
    assert plan("rlhf", "70b", "jobs.rollouts.resources.gpus=1")[1]["rollouts"].values == {}
    array = ("jobs.rollouts.resources.gpus=1", "jobs.policy.config.rollouts.num_parts=8")
    resources, estimates = plan("rlhf", "8b", *array)
    assert 16e9 < estimates["rollouts"].values["total_bytes"] < 19e9
    assert resources["rollouts"].memory_bytes > 4e9
    with pytest.raises(
        ConfigError, match=r"(?s)job rollouts: sampling.*jobs.policy.config.rollouts.num_parts=0"
    ):
        check_estimates(plan("rlhf", "70b", *array)[1])


def test_planned_checkpoint_file_count_and_disk_use_match_hand_calculation(plan):
    options = "num_steps: 40, keep_checkpoints_every_steps: 10, checkpoint_every_seconds: 0"

    def estimate(more):
        return plan("sft", "8b", *gpus("sft", 8), f"jobs.sft.config+={{{options}, {more}}}")[1]["sft"]

    # A folder has eight shards, the index and five files of the tokenizer; five folders hold models.
    # The rest are eight markers, and a file of metrics for each save.
    once = estimate("checkpoint_every_steps: 100")
    assert once.num_files == (1 + 5) * 14 + 8 + 1
    often = estimate("checkpoint_every_steps: 5, schedule: wsd")
    assert often.num_files == (4 + 5) * 14 + 8 + 8
    assert often.disk_bytes - once.disk_bytes == 3 * once.values["checkpoints"]["num_bytes"]


@pytest.mark.not_quick
def test_run_rejects_job_exceeding_gpu_memory_before_creating_the_run_folder(inputs, tmp_path):
    overrides = [f"--set={each}" for each in (*inputs("sft", "70b"), *gpus("sft", 2))]
    result = CliRunner().invoke(app, ["run", "sft", "--run-dir", str(tmp_path / "run"), *overrides])
    assert result.exit_code
    assert "does not fit into the memory of its GPUs" in result.output + str(result.exception)
    assert not (tmp_path / "run").exists()


def test_plan_raises_host_memory_request_unless_the_user_set_it(plan, capsys):
    resources, _ = plan("sft", "8b", *gpus("sft", 8))
    assert resources["sft"].memory_bytes > 6e9 + 4 * 128_256 * 4096  # the embedding in float32
    assert resources["import-model"].memory_bytes > 2 * 4 * 128_256 * 4096
    assert resources["examples"].memory_bytes == 2_000_000_000
    assert not capsys.readouterr().err
    kept, _ = plan("sft", "8b", *gpus("sft", 8), "jobs.sft.resources.memory_bytes=7_000_000_000")
    assert kept["sft"].memory_bytes == 7_000_000_000
    assert f"memory_bytes={resources['sft'].memory_bytes:_}" in capsys.readouterr().err


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("option", "shown"), [("plain=false", "22.7"), ("plain=true", None), ("check_first_step=false", None)]
)
def test_the_memory_of_the_first_step_check_is_shown_but_not_requested(plan, option, shown):
    options = "jobs.examples.config.max_tokens=32768", f"jobs.sft.config.{option}"
    resources, estimates = plan("sft", "8b", *gpus("sft", 8), *options)
    assert dict(estimates["sft"].tables[0].rows).get("first-step check, on the host, GiB") == shown
    assert resources["sft"].memory_bytes == 13 * 10**9, "eight ranks fit a node of 128 GB"


@pytest.mark.parametrize("written", [{"gpus": 1, "memory_bytes": 2 * 10**9}, {"memory_bytes": 5 * 10**9}])
def test_host_memory_set_in_a_custom_recipe_file_is_kept_with_a_warning(inputs, tmp_path, capsys, written):
    values = yaml.safe_load(Path(find_recipe("sft")).read_text())
    values["jobs"]["sft"]["resources"] = written
    path = tmp_path / "mine.yaml"
    path.write_text(yaml.safe_dump(values))
    loaded = load_recipe(str(path), [*inputs("sft", "8b"), *gpus("sft", 8)])
    recipe, _ = fit_recipe(loaded, str(path), str(tmp_path / "run"))
    assert {job.name: job.resources.memory_bytes for job in recipe.jobs}["sft"] == written["memory_bytes"]
    assert "sft: a task may need more host memory" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("override", "kept"),
    [
        ("jobs.sft.resources.memory_bytes=2_000_000_000", 2_000_000_000),
        ("jobs.sft.resources+={memory_bytes: 6_000_000_000}", 6_000_000_000),
    ],
)
def test_explicit_host_memory_is_kept_even_if_it_equals_the_default_or_recipe_value(
    plan, capsys, override, kept
):
    resources, _ = plan("sft", "8b", *gpus("sft", 8), override)
    assert resources["sft"].memory_bytes == kept
    assert "sft: a task may need more host memory" in capsys.readouterr().err


def test_cpu_jobs_get_memory_estimates_but_are_neither_changed_nor_rejected(plan, inputs):
    resources, estimates = plan("sft", "8b")
    assert (resources["sft"].memory_bytes, estimates) == (6_000_000_000, {})
    found = estimate_jobs(load_recipe("sft", inputs("sft", "8b")))
    check_estimates(found)
    assert "--mem (resources.memory_bytes), or add --gradient-checkpointing" in found["sft"].problem
    assert list(found["sft"].values["config"].values()) == [256, "none", "optimizer"]


def test_missing_model_gives_no_memory_estimate_and_no_error():
    found = estimate_jobs(load_recipe("sft", gpus("sft", 8), need_inputs=False))
    check_estimates(found)
    assert found["sft"].problem.startswith("no estimate")


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"lora": {"rank": 4}},
        {"lora": {"rank": 2, "layers": ["query", "down"]}},
        {"lora": {"rank": 2, "experts": True}},
        {"lora": {"rank": 2, "target_modules": ["layers.1.self_attn.q_proj", "down_proj"]}},
        {"lora": {"rank": 2, "experts": True, "layers": ["query", "router"]}},
    ],
)
def test_planned_gradient_optimizer_and_checkpoint_bytes_match_the_real_job(small, tmp_path, options):
    config = values.build(TuningConfig, {"dtype": "bfloat16", **options}, "config")
    inputs = small["conversations"]
    if config.lora and config.lora.experts:
        shared = {"shared_intermediate_size": 8, "has_shared_gate": True}
        experts = ExpertsConfig(num_experts=4, num_active=2, intermediate_size=8, **shared)
        inputs = inputs | write_model(tmp_path, replace(preset("test", 320), experts=experts))
    with open_session(config, task_of(tmp_path, inputs)) as session:
        model = session.model(Role(learns=True, lora=config.lora))
        held = Updater(model, config, 2).held()
    asked = setup_of(config, {"checkpoint": model.config}, max_tokens=64, world_size=1, is_gpu=True)
    parts = choose(asked, 1e9).peaks["learning"].parts
    gradients = sum(each.nbytes for each in model.buckets[0].gradients.values())
    state = sum(each.values.nbytes for each in held if each.values.itemsize == 4)
    assert (parts["gradients"], parts["optimizer"]) == (gradients, state)
    assert checkpoint_bytes(num_learning(asked), "bfloat16") == sum(each.values.nbytes for each in held)


def test_planned_muon_optimizer_state_bytes_match_the_real_job(small, tmp_path):
    config = values.build(TuningConfig, {"dtype": "bfloat16", "optimizer": {"kind": "muon"}}, "config")
    with open_session(config, task_of(tmp_path, small["conversations"])) as session:
        model = session.model(Role(learns=True))
        held = Updater(model, config, 2).held()
    asked = setup_of(config, {"checkpoint": model.config}, max_tokens=64, world_size=1, is_gpu=True)
    state = sum(each.values.nbytes for each in held if each.values.itemsize == 4)
    assert choose(asked, 1e9).peaks["learning"].parts["optimizer"] == state


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("gpu", "reserved_bytes", "usable"),
    [
        ("h100", 4e9, 79 * 2**30 - 4e9),
        ("h100", 20e9, 79 * 2**30 - 20e9),
        ("a100", 0, 79 * 2**30 - 4e9),
        ("h200", 4e9, 139 * 2**30 - 4e9),
    ],
)
def test_sft_job_its_plan_and_pretraining_plan_use_the_same_gpu_memory_limit(
    plan, small, tmp_path, monkeypatch, gpu, reserved_bytes, usable
):
    hardware = replace(load_hardware(gpu), reserved_bytes=reserved_bytes)
    (tmp_path / "own.yaml").write_bytes(storage.dump_json(values.plain(hardware)))
    planned = plan("sft", "8b", *gpus("sft", 8), hardware=str(tmp_path / "own.yaml"))[1]["sft"]
    pretraining = estimate_training(TrainerConfig(), EstimateRequest(num_tasks=1, gpus=1, hardware=hardware))
    world = world_on(monkeypatch, *REPORTED[gpu], None)
    monkeypatch.setattr("tokenmill.alignment.session.choose_task_device", lambda *_: world.device)
    monkeypatch.setattr("tokenmill.alignment.session.connect", lambda *_, **__: contextlib.nullcontext(world))
    task = task_of(tmp_path, small["conversations"])
    task.hardware = hardware
    with open_session(TuningConfig(), task) as session:
        found = (
            session.fit.limit_bytes,
            planned.values["limit_bytes"],
            pretraining.values["asked"]["limit_bytes"],
        )
    assert found == (usable, usable, usable)


def test_first_step_check_respects_a_lowered_gpu_memory_budget(small, tmp_path, monkeypatch):
    budget = MemoryBudget(usable_bytes=80 * 10**9, limit_bytes=50 * 10**9, allocator_share=0.9)
    gpus = GpuLimits(memory_bytes=85e9, usable_bytes=budget.usable_bytes, has_triton=True, recorded=budget)
    monkeypatch.setattr("tokenmill.alignment.session.gather_gpu_limits", lambda *_, **__: gpus)
    monkeypatch.setattr("tokenmill.alignment.session.guarding_memory", lambda *_: contextlib.nullcontext())
    monkeypatch.setattr("tokenmill.alignment.session.open_checks", lambda *arguments: arguments[-1])
    with open_session(TuningConfig(), task_of(tmp_path, small["conversations"])) as session:
        assert session.checks.limit_bytes == budget.limit_bytes


def test_max_tokens_is_measured_for_example_files_whose_header_lacks_it(small, tmp_path):
    urls = [piece.url for piece in small["preferences"]["examples"]]
    assert max_tokens_of(urls) == 2048  # through the job reference
    header, *lines = Path(urls[0]).read_bytes().splitlines(keepends=True)
    earlier = {key: value for key, value in json.loads(header).items() if key != "max_tokens"}
    (tmp_path / "old.jsonl").write_bytes(storage.dump_json(earlier) + b"".join(lines))
    rows = [json.loads(line) for line in lines]
    longest = max(len(row["prompt"]) + len(answer["ids"]) for row in rows for answer in row["answers"])
    assert max_tokens_of([str(tmp_path / "old.jsonl")]) == longest < 100


def test_balanced_microbatches_never_exceed_the_planned_token_limit():
    draw = random.Random(0)
    for _ in range(300):
        sizes = [draw.randint(1, 60) for _ in range(draw.randint(1, 50))]
        capacity, multiple = draw.randint(1, 200), draw.randint(1, 8)
        members = balanced(sizes, capacity, multiple, is_limit=True)
        assert sorted(number for own in members for number in own) == list(range(len(sizes)))
        assert len(members) % multiple == 0
        limit = min(max(capacity, *sizes), -(-len(sizes) // multiple) * max(sizes))
        assert max(sum(sizes[number] for number in own) for own in members) <= limit


def test_reference_job_gets_a_gpu_only_if_the_dpo_job_has_gpus():
    for overrides, expected in (([], 0), (["jobs.dpo.resources={tasks: 2}"], 0), (gpus("dpo", 8), 1)):
        jobs = {job.name: job for job in load_recipe("dpo", overrides, need_inputs=False).jobs}
        assert jobs["reference"].resources.gpus == expected
    with pytest.raises(ConfigError, match="unknown key 'dp'"):
        load_recipe("dpo", ["jobs.reference.resources.gpus=${jobs.dp.resources.gpus:-0}"], need_inputs=False)


def test_run_remembers_explicitly_named_hardware_but_not_the_default(inputs, tmp_path):
    loaded = load_recipe("sft", [*inputs("sft", "8b"), *gpus("sft", 8)])
    run_url = str(tmp_path / "run")
    assert fit_recipe(loaded, "sft", run_url)[0].hardware is None
    named, estimates = fit_recipe(loaded, "sft", run_url, "h200")
    write_run(named, run_url, lay_out(named, run_url))
    again, later_estimates = fit_recipe(loaded, "sft", run_url)
    assert again.hardware == named.hardware is not None
    assert later_estimates["sft"].values == estimates["sft"].values
