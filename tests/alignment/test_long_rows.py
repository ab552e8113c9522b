"""Unless the user chooses a limit, rows are trained up to the model's context, or the run is refused."""

from dataclasses import replace

import pytest
from tools.lib.alignment_jobs import files, run_task, task_of, write_model, write_rows, write_sizes

import tokenmill
from tokenmill.alignment.configs import SamplingOptions, TuningConfig
from tokenmill.alignment.examples import Examples
from tokenmill.alignment.session import open_session
from tokenmill.api.estimates import check_estimates, estimate_jobs
from tokenmill.api.tuning.row_checks import find_row_stops
from tokenmill.errors import ConfigError, InputError
from tokenmill.models.presets import preset
from tokenmill.recipes import load_recipe
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.files import load_tokenizer

CONTEXT = 8192
AUTO = {"max_tokens": "auto", "as_chat": False, "heldout_share": 0}


def rows_of(*lengths):
    """Return rows whose answers have these numbers of tokens."""
    return [{"prompt": f"{number}", "completion": "~" * length} for number, length in enumerate(lengths)]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("long-rows")
    inputs = write_model(folder)
    write_sizes(folder / "published", preset("llama-8b", 128_256))
    (folder / "published/tokenizer.json").write_bytes(load_tokenizer(inputs["tokenizer"]).data)
    return {**inputs, "context_from": files(folder / "published")}


def prepare(folder, model, rows, num_shards=1, **options):
    inputs = {**model, "rows": write_rows(folder.with_suffix(".jsonl"), rows)}
    return run_task("prepare", AUTO | options, replace(task_of(folder, inputs), num_shards=num_shards))


def load_sft(folder, model, rows, *overrides):
    write_rows(folder / "rows.jsonl", rows)
    published = model["context_from"][0].url.rpartition("/")[0]
    inputs = [f"inputs.model={published}", f"inputs.conversations={folder / 'rows.jsonl'}"]
    return load_recipe("sft", [*inputs, "jobs.examples.config.as_chat=false", *overrides])


@pytest.mark.parametrize(
    ("lengths", "options", "num_kept", "limits"),
    [
        ([5, 5], {}, 2, [2048]),
        ([5, 3000], {}, 2, range(3001, 3005)),
        ([5] * 19 + [9000], {}, 19, [2048]),
        ([5, 9000], {"truncation": "keep_start"}, 2, [CONTEXT]),
        ([5, 3000], {"max_tokens": 100}, 1, [100]),
    ],
)
def test_limit_follows_the_rows_up_to_the_context(tmp_path, model, lengths, options, num_kept, limits):
    outputs = prepare(tmp_path / "job", model, rows_of(*lengths), **options)
    sha256 = load_tokenizer(outputs["tokenizer"]).sha256
    examples = Examples(outputs["examples"], "train", ["conversations"], sha256)
    assert len(examples) == num_kept
    assert examples.max_tokens in limits


def test_job_and_plan_refuse_to_drop_more_than_a_twentieth_of_the_rows(tmp_path, model):
    rows = rows_of(*[5] * 18, 9000)
    with pytest.raises(InputError, match=rf"(?s)of 19 rows.*--max-length {CONTEXT}"):
        prepare(tmp_path / "job", model, rows)
    [stop] = find_row_stops(load_sft(tmp_path, model, rows), str(tmp_path / "run"), print)
    assert f"--max-length {CONTEXT}" in stop
    typed = load_sft(tmp_path, model, rows, f"jobs.examples.config.max_tokens={CONTEXT}")
    assert not find_row_stops(typed, str(tmp_path / "run"), print)


def test_share_of_dropped_rows_refers_to_all_shards(tmp_path, model):
    sparse = prepare(tmp_path / "sparse", model, rows_of(5, 9000), num_shards=2)["examples"]
    full = prepare(tmp_path / "full", model, rows_of(*[5] * 18), num_shards=2)["examples"]
    with open_session(TuningConfig(), task_of(tmp_path / "all", {**model, "examples": sparse + full})):
        pass
    task = task_of(tmp_path / "few", {**model, "examples": sparse})
    with pytest.raises(InputError, match="--max-length"), open_session(TuningConfig(), task):
        pass


def test_long_rows_on_cpus_get_recomputation_and_then_a_refusal(tmp_path, model, monkeypatch):
    examples = prepare(tmp_path / "job", model, rows_of(5, 8000))["examples"]
    limits = {}
    monkeypatch.setattr("tokenmill.alignment.session.gather_limit_bytes", lambda *_: limits["bytes"])

    def choose_recomputation(limit_bytes):
        limits["bytes"] = limit_bytes
        task = task_of(tmp_path / str(limit_bytes), {**model, "examples": examples})
        with open_session(TuningConfig(), task) as session:
            return session.options.parallel.recompute_kind

    chosen = []
    with pytest.raises(ConfigError, match=r"(?s)longest row.*memory_bytes=.*--max-length \d+"):
        chosen.extend(choose_recomputation(int(10**9 * 0.9**power)) for power in range(70))
    assert list(dict.fromkeys(chosen)) == ["none", "full"]


def test_long_row_is_not_blamed_if_the_model_is_too_large_for_usual_rows_too(tmp_path, model, monkeypatch):
    rows = rows_of(5, 2100)
    estimates = estimate_jobs(load_sft(tmp_path, model, rows), "cpu")
    check_estimates(estimates)
    assert "raise --mem" in estimates["sft"].problem
    monkeypatch.setattr("tokenmill.alignment.session.gather_limit_bytes", lambda *_: 1)
    examples = prepare(tmp_path / "job", model, rows)["examples"]
    with open_session(TuningConfig(), task_of(tmp_path / "sft", {**model, "examples": examples})) as session:
        assert session.options.parallel.recompute_kind == "full"


def test_prompts_leave_space_for_the_sampled_answer(tmp_path, model):
    rows = [{"prompt": "~" * length, "answer": "1"} for length in (5, CONTEXT - 100)]
    write_rows(tmp_path / "rows.jsonl", rows)
    published = model["context_from"][0].url.rpartition("/")[0]
    inputs = [f"inputs.model={published}", f"inputs.problems={tmp_path / 'rows.jsonl'}"]

    def find_stops(max_new_tokens):
        options = [
            "jobs.examples.config.as_chat=false",
            f"jobs.policy.config.max_new_tokens={max_new_tokens}",
        ]
        return find_row_stops(
            load_recipe("verifiable-rewards", inputs + options), str(tmp_path / "run"), print
        )

    assert not find_stops(50)
    [stop] = find_stops(200)
    assert f"--max-length {CONTEXT - 200}" in stop
    outputs = prepare(tmp_path / "job", model, rows[:1] * 19 + rows[1:], kind="prompts", reserved_tokens=200)
    assert (
        len(Examples(outputs["examples"], "train", ["prompts"], load_tokenizer(outputs["tokenizer"]).sha256))
        == 19
    )


def test_answers_that_have_grown_beyond_the_space_of_a_kept_prompt_are_refused_at_the_start(tmp_path, model):
    rows = [{"prompt": "~" * (CONTEXT - 100)}]
    outputs = prepare(tmp_path / "job", model, rows, kind="prompts", reserved_tokens=50)
    task = task_of(tmp_path / "policy", {**model, "examples": outputs["examples"]})
    with (
        pytest.raises(InputError, match=f"--max-length {CONTEXT - 200}"),
        open_session(SamplingOptions(max_new_tokens=200), task),
    ):
        pass


@pytest.mark.not_quick
def test_gpu_plan_measures_the_rows_and_suggests_a_limit_that_fits(tmp_path, model):
    gpu = [
        "jobs.sft.resources.gpus=1",
        "jobs.sft.config.lora.rank=16",
        "jobs.sft.config.parallel.recompute=none",
    ]
    check_estimates(estimate_jobs(load_sft(tmp_path, model, rows_of(5, 5), *gpu), "a100-40gb"))
    with pytest.raises(ConfigError, match=r"(?s)rows of up to 8,00\d tokens.*--max-length \d+"):
        check_estimates(estimate_jobs(load_sft(tmp_path, model, rows_of(5, 8000), *gpu), "a100-40gb"))


@pytest.mark.parametrize("name", ["sft", "dpo", "reward-model", "rlhf", "verifiable-rewards", "distill"])
def test_every_stage_of_a_recipe_takes_the_context_of_the_given_model(name):
    jobs = load_recipe(name, need_inputs=False).jobs
    preparers = [job for job in jobs if job.kind.role == "examples"]
    assert {job.config["max_tokens"] for job in preparers} == {"auto"}
    assert {job.inputs["context_from"] for job in preparers} in ({"model"}, {"import-model.checkpoint"})


@pytest.mark.not_quick
def test_training_continues_on_its_prompts_with_longer_answers(tmp_path, model):
    def by_position(completions, **columns):
        return list(range(len(completions)))

    write_rows(tmp_path / "rows.jsonl", [{"prompt": f"{number}", "answer": "1"} for number in range(20)])
    inputs = {"model": model["checkpoint"][0].url.rpartition("/")[0], "tokenizer": model["tokenizer"][0].url}
    options = {"data": str(tmp_path / "rows.jsonl"), "batch_size": 4, "num_generations": 4}
    overrides = {"examples.as_chat": False, "examples.heldout_share": 0.5}
    run_dir = str(tmp_path / "run")
    tokenmill.run(
        "verifiable-rewards",
        run_dir,
        executor="local",
        quiet=True,
        steps=1,
        max_new_tokens=2,
        reward=by_position,
        overrides=overrides,
        **inputs,
        **options,
    )
    before = folders_of(run_dir)
    assert before["examples"].job.config["reserved_tokens"] == 2
    tokenmill.resume(run_dir, quiet=True, steps=2, max_new_tokens=3)
    after = folders_of(run_dir)
    assert after["examples"].url == before["examples"].url
    assert after["policy"].job.branched_from.endswith("@1")
