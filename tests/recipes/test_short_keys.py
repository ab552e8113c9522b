"""Short keys of --set, and the spellings that all recipes share."""

import shlex

import pytest
from tools.lib.flags_as_set import replace_flags

from tokenmill import recipes
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError

RATE = "jobs.train.config.schedule.peak_learning_rate"


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("recipe", "short", "full"),
    [
        ("own-model", "learning_rate=1e-3", f"{RATE}=1e-3"),
        ("own-model", "sweep.lr=[1e-3, 2e-3]", f"sweep.{RATE}=[1e-3, 2e-3]"),
        ("own-model", "documents=2024", "inputs.documents=2024"),
        ("own-model", "tokenizer=a=b.json", "inputs.tokenizer=a=b.json"),
        ("own-model", "budget.minutes=1", "jobs.size.config.minutes=1"),
        ("own-model", "train.seed=3", "jobs.train.config.seed=3"),
        ("own-model", "train.resources+={cpus: 2}", "jobs.train.resources+={cpus: 2}"),
        ("own-model", "languages=[de]", "jobs.clean.config.blocks.language.languages=[de]"),
        ("sft", "lora.rank=8", "jobs.sft.config.lora.rank=8"),
        ("quantize", "inputs.model=m", "inputs.checkpoint=m"),
        ("evaluate", "model=m", "inputs.checkpoints=m"),
    ],
)
def test_short_set_key_gives_same_recipe_as_full_key(recipe, short, full):
    assert recipes.full_overrides(recipe, [short, full]) == [full, full]
    loaded = [recipes.load_recipe(recipe, texts, need_inputs=False) for texts in ([short], [full], [])]
    assert loaded[0].jobs == loaded[1].jobs
    assert loaded[0].inputs == loaded[1].inputs
    assert loaded[0] != loaded[2]


def test_short_key_prefers_budget_section_over_job_options():
    assert recipes.full_overrides("chat-model", ["minutes=5", "gpus=4"]) == [
        "budget.minutes=5",
        "budget.gpus=4",
    ]


def test_short_key_resolves_to_block_added_by_earlier_override():
    texts = ["jobs.parts.config.blocks=[{kind: sample}]", "parts.blocks.share=0.5"]
    assert recipes.full_overrides("own-model", texts)[1] == "jobs.parts.config.blocks.sample.share=0.5"


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("seed=1", "jobs.train.config.seed"),
        ("num_step=1", "did you mean 'jobs.train.config.num_steps'"),
        ("document=a", "did you mean 'inputs.documents'"),
        ("train.time_limit=9", "jobs.train.resources.time_seconds"),
        ("jobs.train.config.learning_rate=1", "did you mean 'schedule.peak_learning_rate'"),
        ("sweep.seed=[1, 2]", "--sweep jobs."),
    ],
)
def test_ambiguous_or_misspelt_short_key_error_suggests_full_key(text, answer):
    with pytest.raises(ConfigError) as caught:
        recipes.load_recipe("own-model", [text], need_inputs=False)
    assert answer in str(caught.value)


def test_short_key_that_resolves_to_benchmarks_section_is_reported():
    overrides = ["limit=5", "benchmarks.limit=5", "model=m", "benchmarks.suite=instruct"]
    assert recipes.replaced_mappings("sft", overrides) == ["limit is short for benchmarks.limit"]


def test_fix_suggested_for_set_gpus_4_gives_four_tasks_with_one_gpu_each():
    with pytest.raises(ConfigError) as caught:
        recipes.full_overrides("llama-135m", ["gpus=4"])
    words = replace_flags(["run", "llama-135m", *shlex.split(caught.value.fix)])
    [job] = recipes.load_recipe("llama-135m", words[3::2], need_inputs=False).jobs
    assert (job.resources.tasks, job.resources.gpus) == (4, 1)


def test_no_shipped_recipe_requires_a_language_identification_model_input():
    for file in recipes.list_recipes().values():
        assert yaml_values.load_yaml(file).mapping.get("inputs", {}).get("language_model", []) == [], file


@pytest.mark.not_quick
def test_job_name_prefix_disambiguates_short_key_and_ambiguous_key_is_refused():
    assert recipes.full_overrides("chat-model", ["sft.min_ratio=1"]) == ["jobs.sft.config.min_ratio=1"]
    with pytest.raises(ConfigError, match=r"matches \d options"):
        recipes.full_overrides("chat-model", ["min_ratio=1"])
