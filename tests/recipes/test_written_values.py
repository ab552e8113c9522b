"""A value that the user sets reaches the job or is refused, even if it equals the default."""

import dataclasses
import json
import logging
import random
from operator import attrgetter
from pathlib import Path

import pytest
from training_programs import task_for

from tokenmill import recipes, storage
from tokenmill.api.saved_command import load_for_run
from tokenmill.config import values, yaml_values
from tokenmill.errors import ConfigError
from tokenmill.recipes import benchmark_names
from tokenmill.run_folder.files.checkpoint_index import index_digest, step_folder
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Resources
from tokenmill.run_folder.record.stored import record_choices
from tokenmill.training import on_the_fly
from tokenmill.training.planning import size_choice, sizing
from tokenmill.training.planning.sizing_config import SizingConfig
from tokenmill.training.trainer_config import SIZED_FIELDS, TrainerConfig

NAMES = sorted(path.stem for path in (Path(__file__).parents[2] / "configs" / "recipes").glob("*.yaml"))
SIZED_RECIPES = ["own-model", "quickstart", "chat-model", "mixture-training"]
NUM_SAMPLES = 3


def load(name, *overrides):
    return {job.name: job for job in recipes.load_recipe(name, overrides, need_inputs=False).jobs}


def load_text(text, *overrides, need_inputs=False):
    recipe = recipes.recipe_of_values(
        yaml_values.parse_yaml(text, "mine.yaml"), overrides, need_inputs=need_inputs
    )
    return {job.name: job for job in recipe.jobs}


def built(job):
    """Return the job as its task sees it: with a typed config, built from the values in its folder."""
    return dataclasses.replace(
        job, config=values.build(values.load_entry(job.entry)[1], job.config, job.name)
    )


def options(value, prefix=""):
    """Yield the dotted key and the default of every number, flag and text of a config that has a default."""
    for field in dataclasses.fields(value):
        inner = getattr(value, field.name)
        if dataclasses.is_dataclass(inner):
            yield from options(inner, f"{prefix}{field.name}.")
        elif isinstance(field.default, int | float | str):
            yield prefix + field.name, field.default


def another(value):
    return not value if isinstance(value, bool) else value if isinstance(value, str) else value * 2 or 1


@pytest.mark.parametrize("name", NAMES)
def test_a_job_gets_the_value_of_an_override(name):
    choices = [
        (job.name, key, value)
        for job in load(name).values()
        for key, default in options(built(job))
        if key.startswith(("config.", "resources.", "sharding.", "tolerance."))
        for value in (default, another(default))
        if (key, value) != ("config.reader.input", "")  # it stands for the default input, by whatever name
    ]
    random.Random(name).shuffle(choices)
    num_accepted = 0
    for job, key, value in choices:
        try:
            jobs = load(name, f"jobs.{job}.{key}={json.dumps(value)}")
        except ConfigError:
            continue
        assert attrgetter(key)(built(jobs[job])) == value, f"jobs.{job}.{key}"
        assert key.removeprefix("resources.") not in jobs[job].sized
        if (num_accepted := num_accepted + 1) == NUM_SAMPLES:
            break
    assert num_accepted == NUM_SAMPLES


@pytest.fixture(scope="module")
def size_file():
    """Return the content of a size.json that departs from the defaults in all that sizing can choose."""
    training = size_choice.expected_training(SizingConfig(flops=1e12), 4096).config
    parallel = dataclasses.replace(training.parallel, sharding="none", recompute="full")
    machine = {"dtype": "bfloat16", "device": "cuda", "num_threads": 4, "num_workers": 2}
    return size_choice.stored_size(dataclasses.replace(training, parallel=parallel, **machine), {})


def trained_with(training, size_file):
    return sizing._with_size(training, size_file, 1, "size.json")


def test_auto_sizing_gives_custom_module_model_sizes_but_no_init_specific_settings(size_file):
    plain = trained_with(TrainerConfig(), size_file)
    own = trained_with(TrainerConfig(model_changes={"module": {"kind": "lab.Net"}}), size_file)
    assert plain.bigram_init_steps > 0 == own.bigram_init_steps
    assert own.model == plain.model
    assert own.optimizer.rules == TrainerConfig().optimizer.rules != plain.optimizer.rules


def test_every_field_chosen_by_auto_sizing_can_be_pinned_by_the_user(size_file):
    assert set(size_file["config"]) - {"model"} <= set(SIZED_FIELDS)


@pytest.mark.parametrize("name", SIZED_RECIPES)
def test_explicit_adamw_and_200_steps_override_auto_sizing(name, size_file):
    left_open = trained_with(built(load(name)["train"]).config, size_file)
    assert left_open.optimizer.kind == "muon"
    assert left_open.num_steps != 200
    job = load(name, "jobs.train.config.optimizer.kind=adamw", "jobs.train.config.num_steps=200")["train"]
    training = trained_with(built(job).config, size_file)
    assert (training.optimizer.kind, training.num_steps) == ("adamw", 200)
    assert training.optimizer.beta1 == left_open.optimizer.beta1


def test_auto_sizing_never_replaces_a_default_value_that_was_set_explicitly(size_file):
    left_open = trained_with(TrainerConfig(), size_file)
    contested = [
        (key, value) for key, value in options(TrainerConfig()) if attrgetter(key)(left_open) != value
    ]
    assert len(contested) > 20
    for key, default in contested:
        job = load("mixture-training", f"jobs.train.config.{key}={json.dumps(default)}")["train"]
        assert attrgetter(key)(trained_with(built(job).config, size_file)) == default, key


def test_explicitly_set_default_preset_is_not_replaced_by_auto_sized_model(size_file):
    job = load("own-model", "jobs.train.config.preset=micro")["train"]
    assert trained_with(built(job).config, size_file).model is None


def test_explicit_default_changes_job_only_if_auto_sizing_would_replace_it():
    assert load("own-model", "jobs.train.config.seed=0")["train"] == load("own-model")["train"]
    assert load("own-model", "jobs.train.config.num_steps=200")["train"] != load("own-model")["train"]
    assert (
        "explicit_defaults" not in load("llama-10m", "jobs.train.config.optimizer.kind=adamw")["train"].config
    )


class ReachedTrainingError(Exception):
    pass


def test_nested_trainer_config_is_auto_sized_and_keeps_explicit_defaults(size_file, tmp_path, monkeypatch):
    text = (
        Path(recipes.find_recipe("on-the-fly"))
        .read_text()
        .replace("\ninputs:\n", "\ninputs:\n  size: null\n")
    )
    written = ("jobs.train.inputs.size=size", "jobs.train.config.trainer={optimizer: {kind: adamw}}")
    job = built(load_text(text, *written)["train"])
    (tmp_path / "size.json").write_text(json.dumps(size_file))

    def train(training, *_, **__):
        raise ReachedTrainingError(training)

    monkeypatch.setattr(on_the_fly, "train", train)
    monkeypatch.setattr(on_the_fly, "load_tokenizer", lambda *_: None)
    with pytest.raises(ReachedTrainingError) as reached:
        on_the_fly.run(job.config, task_for(str(tmp_path / "job"), {"size": [str(tmp_path / "size.json")]}))
    [training] = reached.value.args
    assert (training.optimizer.kind, training.num_steps) == ("adamw", size_file["config"]["num_steps"])


def test_node_groups_can_be_cleared_by_override():
    assert load("llama-70b")["train"].resources.node_groups
    assert load("llama-70b", "jobs.train.resources.node_groups=[]")["train"].resources.node_groups == ()


def test_model_import_keeps_explicit_memory_request_that_equals_the_default(tmp_path, monkeypatch):
    (tmp_path / "model.safetensors").write_bytes(b"weights")
    monkeypatch.setattr("tokenmill.models.import_memory.estimate_import_bytes", lambda *_: 10**10)
    text = f"""
name: mine
inputs: {{model: {tmp_path}}}
jobs:
  convert: {{entry: tokenmill.training.checkpointing.pretrained.run_import, inputs: {{model: model}}}}
"""
    assert load_text(text, need_inputs=True)["convert"].resources.memory_bytes == 10**10
    written = f"jobs.convert.resources.memory_bytes={Resources.memory_bytes}"
    assert (
        load_text(text, written, need_inputs=True)["convert"].resources.memory_bytes == Resources.memory_bytes
    )


@pytest.mark.parametrize(
    "text", ["jobs.tokenizer+={config: {vocab_size: 300}}", "jobs.tokenizer.tolerance.lost_files=true"]
)
def test_tokenizer_training_option_is_refused_when_existing_tokenizer_is_given(text):
    with pytest.raises(ConfigError, match="but an existing tokenizer is given"):
        load("own-model", "inputs.tokenizer=mine.json", text)


def test_named_benchmark_replaces_default_suite_with_warning_but_not_explicit_suite(
    tmp_path, monkeypatch, caplog
):
    rows = tmp_path / "rows.jsonl"
    rows.write_text("{}\n")
    monkeypatch.setattr(benchmark_names, "fetch", lambda *_: str(rows))
    text = Path(recipes.find_recipe("evaluate")).read_text()
    inputs = (f"inputs.checkpoints={rows}", f"inputs.tokenizer={rows}", "inputs.items=letters")
    with caplog.at_level(logging.WARNING, "tokenmill.driver"):
        assert load_text(text, *inputs, need_inputs=True)["evaluate"].config["suite"] == "letters"
    fix = "jobs.evaluate.config.suite=high-signal"
    assert f"--set {fix}" in caplog.text
    assert load_text(text, *inputs, fix, need_inputs=True)["evaluate"].config["suite"] == "high-signal"


def test_override_through_yaml_alias_reports_the_other_jobs_it_changes():
    text = "jobs.first-0.config.num_steps=700"
    assert [name for name, job in load("ablation", text).items() if job.config.get("num_steps") == 700] == [
        "first-0",
        "second-0",
    ]
    assert recipes.replaced_mappings("ablation", [text]) == [
        f"--set {text} also changes jobs.second-0.config, through a YAML alias of the recipe"
    ]
    assert recipes.replaced_mappings("ablation", ["jobs.first-1.config.num_steps=700"]) == []


SIZED = """
name: mine
inputs: {{tokens: {folder}/size.json, size: {folder}/size.json}}
jobs:
  train: {{entry: tokenmill.training.trainer.run, inputs: {{tokens: tokens, size: size}}, layout: gang}}
"""


@pytest.mark.parametrize(
    ("override", "is_kept"),
    [("parallel.tp=1", True), ("optimizer.max_gradient_norm=1.0", True), ("optimizer.kind=adamw", False)],
)
def test_explicit_default_restarts_started_training_only_if_it_changes_the_config(
    override, is_kept, size_file, tmp_path
):
    (tmp_path / "size.json").write_text(json.dumps(size_file))
    file = yaml_values.parse_yaml(SIZED.format(folder=tmp_path), "mine.yaml")
    run_url = str(tmp_path / "run")
    begun = recipes.recipe_of_values(file)
    written = recipes.recipe_of_values(file, [f"jobs.train.config.{override}"])
    assert written != begun
    write_run(begun, run_url, lay_out(begun, run_url))
    (tmp_path / "mine.yaml").write_text(SIZED.format(folder=tmp_path))
    path = str(tmp_path / "mine.yaml")
    for _ in ("derived", "recorded"):
        assert load_for_run(path, [f"jobs.train.config.{override}"], run_url) == (
            begun if is_kept else written
        )
        record_choices(run_url, load_for_run(path, [], run_url).choices)


def test_explicit_default_does_not_restart_training_started_by_run_recipe(size_file, tmp_path):
    (tmp_path / "size.json").write_text(json.dumps(size_file))
    (tmp_path / "mine.yaml").write_text(SIZED.format(folder=tmp_path))
    path = str(tmp_path / "mine.yaml")
    run_url = str(tmp_path / "run")
    begun = recipes.load_recipe(path)
    record_choices(run_url, begun.choices)
    write_run(begun, run_url, lay_out(begun, run_url))
    assert load_for_run(path, ["jobs.train.config.parallel.tp=1"], run_url) == begun


@pytest.mark.parametrize("was_sized", [False, True])
def test_resumed_training_is_auto_sized_only_if_its_checkpoint_was(was_sized, size_file, tmp_path):
    (tmp_path / "size.json").write_text(json.dumps(size_file))
    task = task_for(str(tmp_path / "job"), {"size": [str(tmp_path / "size.json")]})
    begun = sizing.sized(TrainerConfig(), task) if was_sized else TrainerConfig()
    index = {"format_version": 2, "step": 1, "consumed_tokens": 1, "model": {}, "files": {}, "tensors": {}}
    index["extra"] = {"config": begun.learned()}
    content = storage.dump_json({**index, "sha256": index_digest(index)})
    storage.write_atomic(f"{step_folder(task.progress_url, 1)}/index.json", content)
    assert sizing.sized_unless_begun(TrainerConfig(), task) == begun


def test_budget_sizes_custom_entry_and_warns_about_options_it_cannot_set():
    usual = load("chat-model", "budget.cpus=2")["sft"].config
    overrides = ["budget.cpus=2", "jobs.sft.entry=custom_tuning.run", "jobs.sft.config={}"]
    recipe = recipes.load_recipe("chat-model", overrides, need_inputs=False)
    [custom] = [job.config for job in recipe.jobs if job.name == "sft"]
    assert custom == {"tuning": {key: usual[key] for key in ("max_total_tokens", "learning_rate")}}
    assert "the job sft may exceed the budget: it has no option num_threads" in recipe.budget.warnings


def test_explicit_num_epochs_is_not_reduced_by_budget():
    assert load("chat-model")["sft"].config["max_total_tokens"]
    recipe = recipes.load_recipe("chat-model", ["jobs.sft.config.num_epochs=5"], need_inputs=False)
    [tuning] = [built(job).config for job in recipe.jobs if job.name == "sft"]
    assert tuning.within_tokens(10**6, 1000.0).num_epochs == 5
    assert any("sft runs for all of its num_epochs" in text for text in recipe.budget.warnings)


@pytest.mark.parametrize(
    ("name", "overrides", "words"),
    [
        ("chat-model", ["budget.gpus=8", "jobs.size.config.minutes=10"], "minutes and gpu_hours"),
        ("own-model", ["jobs.size.config.flops=1e12", "jobs.size.config.minutes=10"], "minutes and flops"),
        ("own-model", ["jobs.train.config.num_steps=5"], "--warmup-steps 2"),
        ("own-model", ["jobs.train.config.schedule.warmup_steps=-1"], "warmup_steps\n  expected: 0 or more"),
        ("own-model", ["jobs.train.config.schedule.peak_learning_rate=.inf"], "finite"),
        ("own-model", ["jobs.train.config.parallel.tp=0"], "parallel.tp\n  expected: 1 or more"),
        ("own-model", ["jobs.train.resources.memory_bytes=-1"], "memory_bytes\n  expected: 0 or more"),
        ("own-model", ["jobs.generate.config.sampling.top_p=95"], "top_p"),
        ("own-model", ["jobs.clean.config.blocks.3.max_duplicate_lines=.nan"], "got: nan"),
    ],
)
def test_a_value_that_a_job_could_not_use_is_refused_before_the_run(name, overrides, words):
    with pytest.raises(ConfigError, match=words):
        load(name, *overrides)
