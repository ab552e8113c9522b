"""A sweep builds the jobs of the equivalent single runs, each once. Bad sweeps fail on loading."""

import copy
from pathlib import Path

import pytest

from tokenmill import recipes
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError
from tokenmill.recipes.flags.short_keys import expand_overrides
from tokenmill.run_folder.graph import lay_out

RATE = "jobs.train.config.schedule.peak_learning_rate"
SEED = "jobs.train.config.seed"
VOCABULARY = "jobs.tokenizer.config.vocab_size"


def load(*sweeps, overrides=(), name="llama-10m"):
    return recipes.load_recipe(name, [*overrides, *recipes.overrides_of_options(sweeps)], need_inputs=False)


def identities(recipe):
    return {name: node.identity for name, node in lay_out(recipe, "memory://no-run").items()}


def job_of(recipe, name):
    return next(job for job in recipe.jobs if job.name == name)


def test_sweep_jobs_equal_those_of_single_runs_and_share_upstream_jobs():
    swept = identities(load(f"{RATE}=1e-3,1e-2", f"{SEED}=1,2"))
    expected = {}
    for rate, label in (("1e-3", "rate0_001"), ("1e-2", "rate0_01")):
        for seed in (1, 2):
            single = identities(load(overrides=[f"{RATE}={rate}", f"{SEED}={seed}"]))
            expected[f"train-{label}-seed{seed}"] = single.pop("train")
            expected |= single
    assert swept == expected


def test_sweep_copies_a_job_only_for_swept_keys_that_affect_it():
    recipe = load(f"{VOCABULARY}=1024,2048", f"{SEED}=1,2")
    assert [job.name for job in recipe.jobs if "tokens" in job.name] == ["tokens-size1024", "tokens-size2048"]
    assert job_of(recipe, "train-size2048-seed1").inputs["tokens"] == "tokens-size2048.train"


def test_extending_or_reordering_a_sweep_keeps_existing_job_identities():
    before = identities(load(f"{RATE}=1e-3,1e-2", f"{SEED}=1,2"))
    after = identities(load(f"{SEED}=2,1", f"{RATE}=0.003,0.01,0.001"))
    assert before.items() < after.items()
    assert after.keys() - before.keys() == {"train-rate0_003-seed1", "train-rate0_003-seed2"}


def test_sweep_from_flag_python_override_or_recipe_file_gives_same_recipe(tmp_path):
    path = tmp_path / "mine.yaml"
    path.write_text(Path(recipes.find_recipe("llama-10m")).read_text() + f"sweep:\n  {SEED}: [1, 2]\n")
    expected = load(f"{SEED}=1,2")
    assert load(name=str(path)) == expected
    assert recipes.load_recipe("llama-10m", need_inputs=False, sweep={SEED: range(1, 3)}) == expected
    assert load(overrides=[f"sweep={{{SEED}: [1, 2]}}"]) == expected
    assert load(overrides=[f"sweep.{SEED}=null"], name=str(path)) == load()


def test_an_input_can_be_swept():
    recipe = load("inputs.documents=/a,'/b,c'")
    read = [recipe.inputs[job.inputs["documents"]] for job in recipe.jobs if job.name.startswith("tokens-")]
    assert read == [("/a",), ("/b,c",)]


def test_dpo_sweep_shares_reference_job_unless_swept_key_affects_it():
    assert [job.name for job in load("jobs.dpo.config.loss=sigmoid,ipo", name="dpo").jobs] == [
        *("examples", "reference", "dpo-sigmoid", "dpo-ipo")
    ]
    recipe = load("jobs.dpo.config.dtype=float32,bfloat16", name="dpo")
    assert job_of(recipe, "reference-bfloat16").config["dtype"] == "bfloat16"


def test_swept_rlhf_rollout_job_is_paired_with_policy_job_of_same_seed():
    recipe = load("jobs.policy.config.seed=1,2", name="rlhf")
    assert job_of(recipe, "rollouts-seed2").config["trainer"] == "policy-seed2"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[1,2],[3]", "[[1, 2], [3]]"),
        ("{a: 1, b: [2, 3]},{a: 2}", '[{"a": 1, "b": [2, 3]}, {"a": 2}]'),
        ("\"a,b\",'c]', it's,null", '["a,b", "c]", "it\'s", null]'),
        ("runs/a:train.checkpoint,*.jsonl,1e-5,.inf", '["runs/a:train.checkpoint", "*.jsonl", 1e-05, .inf]'),
    ],
)
def test_commas_inside_a_sweep_value_do_not_split_it(text, expected):
    assert recipes.overrides_of_options([f"jobs.a.b={text}"]) == [f"sweep.jobs.a.b={expected}"]


def test_merged_mappings_sweep_several_keys_together():
    recipe = load("jobs.train.config+={seq_len: 64, batch_size: 8},{seq_len: 32, batch_size: 16}")
    sizes = [(job.config["seq_len"], job.config["batch_size"]) for job in recipe.jobs[2:]]
    assert sizes == [(64, 8), (32, 16)]


def test_override_of_one_swept_job_leaves_its_siblings_unchanged():
    key = "config.schedule.peak_learning_rate"
    recipe = load(overrides=[f"jobs.narrow-3.{key}=0.5"], name="mup-sweep")
    before = identities(load(name="mup-sweep"))
    assert {name for name, each in identities(recipe).items() if each != before[name]} == {
        "narrow-3",
        "sweep",
    }
    assert job_of(recipe, "narrow-3").config["schedule"]["peak_learning_rate"] == 0.5
    assert recipe.sweep.jobs["narrow-3"].overrides == (f"{key}=0.5",)


def test_swept_job_can_read_output_of_a_sibling_job():
    recipe = load(overrides=["jobs.wide-3.inputs.checkpoint=wide-2.checkpoint"], name="mup-sweep")
    assert recipe.parents(job_of(recipe, "wide-3")) == ("wide-2",)
    with pytest.raises(ConfigError, match="unknown port 'weights'"):
        load(overrides=["jobs.wide-3.inputs.checkpoint=wide-2.weights"], name="mup-sweep")


def test_swept_jobs_differing_only_in_derived_resources_merge_with_largest_request():
    follows = "jobs.tokens.resources.time_seconds=${jobs.train.config.num_steps}"
    recipe = load("jobs.train.config.num_steps=500,900,700", overrides=[follows])
    assert job_of(recipe, "tokens").resources.time_seconds == 900
    assert job_of(load("jobs.train.resources.cpus=1,2"), "train-cpus2").resources.cpus == 2


def test_sweep_summary_job_reads_the_jobs_of_the_overridden_sweep_values():
    recipe = load("jobs.narrow.config.schedule.peak_learning_rate=1,2", name="mup-sweep")
    assert list(job_of(recipe, "sweep").config["lines"]["width 256"]) == ["wide-rate1", "wide-rate2"]
    assert job_of(recipe, "sweep").inputs["wide-rate2"] == "wide-rate2.metrics"


@pytest.mark.parametrize(
    ("name", "metric", "advice"),
    [
        ("llama-10m", "heldut_loss", "did you mean 'heldout_loss'"),
        ("llama-10m", "train:heldout_accuracy", "the usual metrics are gradient_norm, heldout_loss"),
        ("llama-10m", "helaswag.accuracy", "did you mean 'hellaswag.accuracy'"),
        ("dpo", "hellaswag.accuracy", "none of these jobs is an evaluation"),
        ("dpo", "heldout_accuracy", ""),
        ("llama-10m", "loss/mine", ""),
        ("llama-10m", "pets.accuracy", ""),
    ],
)
def test_suspicious_sweep_metric_logs_warning_on_loading(name, metric, advice, caplog):
    key = "jobs.dpo.config.seed" if name == "dpo" else SEED
    load(f"{key}=1,2", overrides=[f"sweep.metric={metric}"], name=name)
    assert [advice in message for message in caplog.messages] == [True] * bool(advice)


TEN = ",".join(map(str, range(1, 11)))


@pytest.mark.parametrize(
    ("sweeps", "overrides", "message"),
    [
        (["jobs.train.config.sed=1,2"], [], r"(?s)--sweep jobs.train.config.sed=1,2.*did you mean 'seed'"),
        (["jobs.trian.config.seed=1,2"], [], r"(?s)--sweep jobs.trian.*did you mean 'train'"),
        (["seeds=1,2"], [], "jobs.train.config.seed"),
        ([SEED], [], "--sweep is malformed"),
        ([f"{SEED}={TEN}", f"{RATE}={TEN}", f"{VOCABULARY}={TEN}"], [], "a sweep of 1,000 members"),
        ([f"{SEED}=1,2,3"], ["sweep.max_members=2"], "sweep.max_members=3"),
        ([f"{RATE}=1e-3,0.001"], [], "a value appears twice"),
        ([f"{SEED}=1,2", f"{SEED}=3,4"], [], "swept twice"),
        (["jobs.train.config+={},{seq_len: 256}"], [], "produce the same jobs"),
        ([f"{SEED}=[1,2]"], [], "two values or more"),
        ([f"{SEED}=1,2,"], [], "a value is missing"),
        ([f"{SEED}=[1,2"], [], "brackets are unbalanced"),
        ([f"{SEED}=1,many"], [], rf"(?s)--sweep {SEED}=1,many.*'many'"),
        (["jobs.train.config.seq_len=8,-1"], [], r"seq_len=(8,)?-1"),
        ([f"{SEED}=1,2"], [f"{SEED}=3"], "both set and swept"),
        ([f"{SEED}=1,2"], ["jobs.train-seed3.config.num_steps=9"], "unknown job 'train-seed3'"),
        ([f"{SEED}=1,2"], ["jobs.train-seed2.config.steps=9"], "--set jobs.train-seed2.config.steps=9"),
        ([f"{SEED}=1,2"], ["sweep.metric=gradient_norm"], "sweep.mode=min"),
        ([f"{SEED}=1,2"], ["sweep.metric=tokens:loss"], "unknown swept job 'tokens'"),
        ([f"{SEED}=1,2"], ["sweep.metrc=loss"], "did you mean 'metric'"),
        ([], ["sweep.metric=loss"], "no key is swept"),
    ],
)
def test_a_bad_sweep_is_refused(sweeps, overrides, message):
    with pytest.raises(ConfigError, match=message):
        load(*sweeps, overrides=overrides)


def test_unknown_key_in_sweep_section_is_reported_with_line_number(tmp_path):
    path = tmp_path / "mine.yaml"
    section = "sweep:\n  jobs.train.config.sed: [1, 2]\n"
    path.write_text(section + Path(recipes.find_recipe("llama-10m")).read_text())
    with pytest.raises(ConfigError, match="did you mean 'seed'") as caught:
        load(name=str(path))
    assert caught.value.where == f"{path} line 2: jobs.train.config.sed"


def test_swept_input_path_that_looks_like_a_number_keeps_its_spelling():
    values = yaml_values.parse_yaml("inputs: {documents: null}", "example")
    overrides = recipes.overrides_of_options(["documents=007,1.10,2024"])
    (swept,) = expand_overrides(values, copy.deepcopy(overrides))
    assert swept.value == ["007", "1.10", 2024]
