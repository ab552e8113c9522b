"""Training that takes its model from an input checkpoint, and the recipe ``continue-pretraining``."""

import json
from dataclasses import asdict, replace
from pathlib import Path

import pytest
import torch
from tokenizers import Tokenizer as Backend
from tokenizers import models, pre_tokenizers
from trained import pieces_of
from training_programs import CONFIG, MODEL, SHA256, changed, task_for, write_tokens
from training_runs import one, plots
from typer.testing import CliRunner

from tokenmill import recipes
from tokenmill.cli import app
from tokenmill.config.values import build, plain
from tokenmill.data import tokenize
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import EstimateRequest, InputOrigin
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Box
from tokenmill.models.continued import continued_model
from tokenmill.models.huggingface.convert import shapes_of
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.recipes.begun import keep_trainings
from tokenmill.run_folder.files.checkpoint_index import NEW_TOKENS_KEY, State, list_steps
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.hardware import Hardware
from tokenmill.tokens.shards import TokenShard
from tokenmill.training import continued
from tokenmill.training.checkpointing.exporting import export_model
from tokenmill.training.checkpointing.pretrained_config import ModelExportConfig
from tokenmill.training.optimization.optimizer_config import ParameterRule

QWEN = replace(MODEL, qkv_bias=True, tied_embeddings=False, rope_theta=1e6)
SIZES = {key: value for key, value in asdict(MODEL).items() if key.endswith(("_size", "_heads", "head_dim"))}
SIZES = {key: value for key, value in SIZES.items() if value} | {"num_layers": 2}


def write_import(folder: Path, model=QWEN, *, has_new_tokens=False, **more) -> list[str]:
    """Write a checkpoint as an import does, with a context of 4096 tokens."""
    generator = torch.Generator().manual_seed(0)
    weights = {name: torch.randn(shape, generator=generator) / 8 for name, shape in shapes_of(model).items()}
    boxes = {f"model.{name}": Box.whole(value) for name, value in (weights | more).items()}
    extra = {"config": {"seq_len": 4096}, "tokenizer_sha256": SHA256}
    extra |= {NEW_TOKENS_KEY: []} if has_new_tokens else {}
    state = State(step=0, consumed_tokens=0, model=asdict(model), extra=extra)
    tensor_files.write_index(str(folder), state, [tensor_files.write_shard(str(folder), 0, boxes)])
    return [str(path) for path in folder.iterdir()]


@pytest.fixture
def given(inputs, tmp_path):
    return inputs | {"checkpoint": write_import(tmp_path / "start")}


def saved(folder: Path, step: int = 2):
    return tensor_files.open_folder(str(folder / f"progress/step-{step:06d}"))


def write_recipe(folder: Path, given, **options) -> str:
    config = {"seq_len": 16, "batch_size": 2, "microbatch_size": 2, **options}
    job = {"entry": "tokenmill.training.trainer.run", "layout": "gang", "config": config}
    job |= {"inputs": {"tokens": "tokens", "checkpoint": "start"}, "resources": {"tasks": 1}}
    inputs = {"tokens": given["tokens"], "start": str(folder / "start")}
    (folder / "r.yaml").write_text(json.dumps({"name": "r", "inputs": inputs, "jobs": {"train": job}}))
    return str(folder / "r.yaml")


def plan(path: str, *options: str, code: int = 0) -> str:
    words = ["plan", path, "--run-dir", f"{path}.run", "--executor", "local", *options]
    result = CliRunner().invoke(app, words)
    assert result.exit_code == code, result.output
    return " ".join(f"{result.output} {result.exception or ''}".split())


@pytest.mark.not_quick
@pytest.mark.parametrize("model", [None, MODEL], ids=["no model", "only sizes"])
def test_architecture_and_context_length_of_input_checkpoint_carry_over_to_export(model, given, tmp_path):
    one(tmp_path / "job", given, changed(model=model, num_steps=2))
    export_model(ModelExportConfig(), saved(tmp_path / "job"), None, str(tmp_path / "hf"))
    config = json.loads((tmp_path / "hf/config.json").read_text())
    assert (config["model_type"], config["rope_theta"]) == ("qwen2", 1e6)
    assert (config["tie_word_embeddings"], config["max_position_embeddings"]) == (False, 4096)


@pytest.mark.not_quick
@pytest.mark.parametrize("sizes", [SIZES, {}], ids=["whole", "partial"])
def test_explicit_default_overrides_checkpoint_model_and_plan_and_job_report_it(sizes, given, tmp_path):
    path = write_recipe(tmp_path, given, model=sizes | {"rope_theta": 10_000.0})
    change = "the config changes the checkpoint's model: rope_theta 1000000.0 -> 10000.0"
    assert change in plan(path)
    config = build(type(CONFIG), recipes.load_recipe(path).jobs[0].config, "train")
    outcome = one(tmp_path / "job", given, replace(config, num_steps=2, schedule=CONFIG.schedule))
    assert saved(tmp_path / "job").state.model == plain(replace(QWEN, rope_theta=10_000.0))
    assert change in str(outcome.figures)


@pytest.mark.not_quick
def test_job_applies_the_published_balance_loss_of_an_imported_moe(inputs, tmp_path, monkeypatch):
    losses = {"router_aux_loss_coef": 0.02}
    experts = ExpertsConfig(num_experts=4, num_active=1, intermediate_size=16, published_losses=losses)
    model = replace(MODEL, experts=experts, model_type="mixtral")
    given = inputs | {"checkpoint": write_import(tmp_path / "start", model)}
    one(tmp_path / "job", given, changed(model=None, num_steps=2))
    assert saved(tmp_path / "job").state.model["experts"]["balance_loss"] == 0.01

    # A training that has begun without it continues without it, also in another folder.
    with monkeypatch.context() as patch:
        patch.setattr("tokenmill.models.continued.find_balancing", lambda _: {})
        one(tmp_path / "begun", given, changed(model=None, num_steps=2))
    resumed = given | {"resume_from": list(map(str, (tmp_path / "begun/progress/step-000002").iterdir()))}
    one(tmp_path / "more", resumed, changed(model=None, num_steps=3))
    assert saved(tmp_path / "more", 3).state.model == plain(model)


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"model_changes": {"tied_embeddings": True}}, "1 not in the model (head.weight)"),
        ({"model_changes": {"mlp_bias": True}}, "6 missing"),
        ({"model_changes": {"intermediate_size": 64}}, "6 of another shape"),
        ({"model_changes": {"num_layers": 1}}, "drop_layers=true"),
        ({"start": "state"}, "config.start=weights"),
    ],
)
def test_plan_and_job_refuse_same_incompatible_changes_to_checkpoint_model(options, words, given, tmp_path):
    assert words in plan(write_recipe(tmp_path, given, **options), code=1)
    with pytest.raises(ConfigError) as caught:
        one(tmp_path / "job", given, changed(model=None, **options))
    assert words in str(caught.value)


def test_explicit_default_preset_conflicts_with_model_of_input_checkpoint(given, tmp_path):
    assert "hidden_size 32 -> 256" in plan(write_recipe(tmp_path, given, preset="micro"), code=1)


def test_drop_layers_allows_training_with_fewer_layers_than_the_checkpoint(given, tmp_path):
    config = changed(model=replace(MODEL, num_layers=1), drop_layers=True, num_steps=2)
    one(tmp_path / "job", given, config)
    assert saved(tmp_path / "job").state.model == plain(replace(QWEN, num_layers=1))


def test_input_checkpoint_with_tensor_unknown_to_the_model_is_refused(inputs, tmp_path):
    start = write_import(tmp_path / "start", score=torch.zeros(1, 32))
    with pytest.raises(ConfigError, match=r"model\.score"):
        one(tmp_path / "job", inputs | {"checkpoint": start})


@pytest.mark.not_quick
def test_resumed_training_keeps_its_own_model_rather_than_that_of_input_checkpoint(inputs, given, tmp_path):
    one(tmp_path / "job", inputs, stop_after=2)
    assert not one(tmp_path / "job", given).stopped
    assert saved(tmp_path / "job", 6).state.model == plain(MODEL)


@pytest.mark.parametrize(("begun_with", "is_kept"), [(MODEL, True), (QWEN, False)])
def test_started_job_is_kept_only_if_its_model_already_has_the_explicit_default(
    begun_with, is_kept, given, tmp_path
):
    earlier = recipes.load_recipe(write_recipe(tmp_path, given, model=SIZES))
    folder = Path(lay_out(earlier, str(tmp_path / "run"))["train"].folder.url)
    write_import(folder / "progress/step-000002", begun_with)
    (folder / "job.yaml").write_text("{}")
    now = recipes.load_recipe(write_recipe(tmp_path, given, model=SIZES | {"rope_theta": 10_000.0}))
    kept = keep_trainings(now, {folder.name: ()}, str(tmp_path / "run"))
    assert kept.jobs[0].config == (earlier if is_kept else now).jobs[0].config


def test_job_that_has_begun_with_a_written_default_decay_keeps_its_identity(given, tmp_path):
    def load(**options):
        optimizer = {"kind": "torch.optim.SGD", **options}
        return recipes.load_recipe(write_recipe(tmp_path, given, optimizer=optimizer))

    run_url = str(tmp_path / "run")
    assert keep_trainings(load(weight_decay=0.1), {}, run_url).jobs[0].config != load().jobs[0].config
    write_import(Path(lay_out(load(), run_url)["train"].folder.url) / "progress/step-000002")
    assert keep_trainings(load(weight_decay=0.1), {}, run_url).jobs[0].config == load().jobs[0].config


@pytest.mark.parametrize(("seq_len", "factor"), [(4096, 1), (32_768, 16)])  # 8 ** (8 / 6) is 16
def test_auto_rope_theta_scales_with_the_context_length(seq_len, factor):
    options = {"seq_len": seq_len, "model_changes": {"rope_theta": "auto"}}
    assert continued_model(QWEN, 4096, options) == replace(QWEN, rope_theta=factor * 1e6)


@pytest.mark.not_quick
def test_heldout_losses_before_and_after_training_survive_a_resume(given, tmp_path):
    config = changed(model=None, compared_heldout=("heldout", "tokens"), num_steps=4)
    whole = one(tmp_path / "whole", given, config)
    one(tmp_path / "stopped", given, config, stop_after=2)
    resumed = one(tmp_path / "stopped", given, config)
    tables = [each for each in whole.figures + resumed.figures if each["title"].startswith("Held-out loss")]
    assert tables[0] == tables[1]
    curve = plots(tmp_path / "stopped")["Loss"]["held out"]
    first, last = torch.tensor(tables[0]["rows"][0][1:], dtype=torch.float32).tolist()
    assert [curve[0], curve[-1]] == [[0, first], [4, last]]
    assert [(name, after < before) for name, before, after in tables[0]["rows"]] == [
        ("heldout", True),
        ("tokens", True),
    ]


@pytest.mark.not_quick
def test_progress_message_names_each_heldout_evaluation(given, tmp_path, monkeypatch):
    lines = []
    monkeypatch.setattr("tokenmill.run_folder.jobs.job.Task.tell", lambda _, text, **__: lines.append(text))
    one(tmp_path, given, changed(model=None, compared_heldout=("heldout",), num_steps=4))
    compared = "measuring the held-out loss of the input heldout"
    assert lines[lines.index("starting the first step") - 1] == compared
    assert lines[lines.index("step 4 of 4, measuring the held-out loss") + 1] == "step 4 of 4"
    assert lines[-1] == compared


def trained_by_recipe(folder: Path, inputs, *settings: str):
    settings = ("trainer+={seq_len: 16, heldout_sequences: 1}", "budget_tokens=64", *settings)
    overrides = [f"jobs.train.config.{text}" for text in settings]
    recipe = recipes.load_recipe("continue-pretraining", overrides, need_inputs=False)
    assert [job.name for job in recipe.jobs] == ["tokens", "train", "export"]
    continued.run(
        build(continued.ContinuedConfig, recipe.jobs[1].config, "train"), task_for(str(folder), inputs)
    )
    return saved(folder, list_steps(str(folder / "progress"))[-1]).state.extra["config"]


def test_continue_pretraining_chooses_steps_mixture_and_learning_rate_when_unset(given, tmp_path):
    config = trained_by_recipe(tmp_path / "job", given | {"general": given["heldout"]})
    assert (config["num_steps"], config["mixture"]) == (4, {"tokens": 0.75, "general": 0.25})
    assert config["schedule"]["peak_learning_rate"] == 0.0019


def test_continue_pretraining_keeps_explicitly_set_default_batch_size(given, tmp_path):
    config = trained_by_recipe(tmp_path / "job", given, "trainer.batch_size=16")
    assert (config["num_steps"], config["batch_size"], config["mixture"]) == (1, 16, {"tokens": 1.0})


def test_warmup_share_sets_warmup_as_fraction_of_steps(given, tmp_path):
    config = trained_by_recipe(tmp_path / "job", given, "warmup_share=0.5")
    assert (config["num_steps"], config["schedule"]["warmup_steps"]) == (4, 2)


def test_continue_pretraining_precheck_assumes_enough_text_for_the_warmup(monkeypatch):
    trainer = {"seq_len": 4096, "batch_size": 1024, "schedule": {"warmup_steps": 150}}
    config = build(continued.ContinuedConfig, {"trainer": trainer}, "train")

    def choose(config, request, text_tokens):
        return continued._choose_training(
            config, hidden_size=64, text_tokens=text_tokens, has_general=False, num_ranks=1
        )

    monkeypatch.setattr(continued, "_plan_training", choose)
    monkeypatch.setattr(continued, "check_training", lambda trainer, request, key: trainer)
    assert continued._check(config, None).schedule.warmup_steps == 150


def test_replay_share_without_general_text_is_refused(given, tmp_path):
    with pytest.raises(InputError, match="--general DOCUMENTS"):
        trained_by_recipe(tmp_path / "job", given, "replay_share=0.1")


@pytest.mark.parametrize(("end_of_text", "end_id"), [(True, 1), (False, 2)])
def test_end_of_text_option_chooses_the_token_that_ends_documents(end_of_text, end_id, tmp_path):
    backend = Backend(models.WordLevel({"a": 0}, unk_token="a"))
    backend.pre_tokenizer = pre_tokenizers.Whitespace()
    backend.add_special_tokens(["<|endoftext|>", "<|im_end|>"])
    backend.save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "tokenizer_config.json").write_text('{"eos_token": "<|im_end|>"}')
    (tmp_path / "text.jsonl").write_text('{"id": "1", "text": "a a"}\n')
    task = task_for(str(tmp_path / "job"), {})
    files = {"tokenizer": sorted(tmp_path.glob("tokenizer*")), "documents": [tmp_path / "text.jsonl"]}
    task.shard = replace(task.shard, inputs={name: pieces_of(*paths) for name, paths in files.items()})
    tokenize.run(tokenize.TokenizeConfig(heldout_share=0.0, end_of_text=end_of_text), task)
    path = next(each["path"] for each in task.outputs if each["name"].startswith("train/"))
    assert TokenShard(str(tmp_path / "job" / path)).end_id == end_id


def test_plan_refuses_optimizer_rule_that_matches_no_parameter(given, tmp_path):
    rules = [{"names": "nonsense"}, {"min_dims": 1}]
    assert "applies to no parameter" in plan(
        write_recipe(tmp_path, given, optimizer={"rules": rules}), code=1
    )


def test_plan_refuses_freezing_rule_with_ambiguous_naming_scheme(given, tmp_path):
    path = write_recipe(tmp_path, given, optimizer={"rules": [{"names": "self_attn|mlp", "frozen": True}]})
    assert "--set jobs.train.config.optimizer.rules.0.names_of=huggingface" in plan(path, code=1)


@pytest.mark.not_quick
def test_plan_and_report_show_the_same_optimizer_rule_warnings(inputs, tmp_path):
    given = inputs | {"checkpoint": write_import(tmp_path / "start", has_new_tokens=True)}
    rules = [{"names": "lm_head", "frozen": True}, {"names": "embed|q_proj", "learning_rate_factor": 2.0}]
    planned = plan(write_recipe(tmp_path, given, optimizer={"rules": rules}))
    optimizer = replace(CONFIG.optimizer, rules=tuple(ParameterRule(**rule) for rule in rules))
    outcome = one(tmp_path / "job", given, changed(model=None, num_steps=2, optimizer=optimizer))
    notes = {each["title"]: each.get("rows") for each in outcome.figures}
    [unclear], [new_rows] = notes["Warnings of the optimizer of train"]
    assert "does not match layers.0.attention.query" in unclear
    assert "new tokens, but optimizer.rules[0] freezes head.weight" in new_rows
    assert unclear in planned
    assert new_rows in planned
    count = f"freeze {QWEN.vocab_size * QWEN.hidden_size:,} of {QWEN.num_parameters:,} "
    assert count in notes["Options of the optimizer of train"][0][0]


def write_text_recipe(folder: Path) -> str:
    """Write a recipe that tokenizes a text and continues a model on it."""
    (folder / "text.txt").write_text("word")
    tokens = {"entry": "tokenmill.data.tokenize.run", "config": {"min_heldout_documents": 8}}
    tokens |= {"inputs": {"documents": "text", "tokenizer": "tokenizer"}}
    train = {"entry": "tokenmill.training.continued.run", "layout": "gang", "resources": {"tasks": 1}}
    train |= {"inputs": {"tokens": "split.train", "heldout": "split.heldout", "checkpoint": "start"}}
    names = {"text": "text.txt", "start": "start", "tokenizer": "start"}
    inputs = {name: str(folder / path) for name, path in names.items()}
    recipe = {"name": "r", "inputs": inputs, "jobs": {"split": tokens, "train": train}}
    (folder / "r.yaml").write_text(json.dumps(recipe))
    return str(folder / "r.yaml")


def test_empty_heldout_set_raises_alert_at_start_of_training(given, tmp_path):
    recipe = recipes.load_recipe(write_text_recipe(tmp_path))
    run_url = str(tmp_path / "run")
    nodes = lay_out(recipe, run_url)
    write_run(recipe, run_url, nodes)
    empty = write_tokens(tmp_path / "empty.tokens", seed=5, num_documents=0)
    assert one(
        Path(nodes["train"].folder.url), given | {"heldout": [empty]}, changed(model=None), stop_after=1
    ).stopped
    [event] = read_events(run_url).values()
    assert event.kind == "no_heldout"
    assert "at least ten documents, or --set jobs.split.config.heldout_share=0.3" in event.text


@pytest.mark.parametrize(("name", "expected"), [("a.txt", 4000), ("a.jsonl.gz", 11_000), ("a.pdf", 0)])
def test_tokens_are_estimated_from_the_size_of_text_files(name, expected, tmp_path):
    (tmp_path / name).write_bytes(bytes(16_000))
    documents = InputOrigin(files=lambda: {name: str(tmp_path / name)})
    origin = InputOrigin(job="tokens", entry="tokenmill.data.tokenize.run", inputs={"documents": documents})
    request = EstimateRequest(num_tasks=1, hardware=Hardware(name=""), origins={"tokens": origin})
    assert continued._measure_text(request)[0] == (expected or 100_000_000)


def test_explicit_defaults_and_drop_layers_are_not_part_of_checkpoint_config_identity():
    other = replace(CONFIG, explicit_defaults=("model.rope_theta",), drop_layers=True)
    assert other.learned() == CONFIG.learned()


@pytest.mark.not_quick
def test_bfloat16_training_initializes_master_weights_from_unrounded_checkpoint(given, tmp_path):
    optimizer = replace(CONFIG.optimizer, rules=(ParameterRule(names="embed", frozen=True), ParameterRule()))
    one(tmp_path / "job", given, changed(model=None, num_steps=2, dtype="bfloat16", optimizer=optimizer))
    source = tensor_files.open_folder(str(tmp_path / "start")).read("model.embed.weight")
    assert torch.equal(saved(tmp_path / "job").read("optimizer.master.embed.weight"), source)


def write_begun(recipe, run_url, step, config):
    """Record a run whose job ``train`` has a checkpoint of a training with this config."""
    nodes = lay_out(recipe, run_url)
    write_run(recipe, run_url, nodes)
    nodes["train"].folder.ensure_plan()
    folder = nodes["train"].folder.at("progress", f"step-{step:06d}")
    state = State(step=step, consumed_tokens=0, model=asdict(QWEN), extra={"config": config.learned()})
    tensor_files.write_index(
        folder, state, [tensor_files.write_shard(folder, 0, {"a": Box.whole(torch.ones(1))})]
    )


@pytest.mark.not_quick
def test_plan_check_does_not_refuse_job_that_already_has_checkpoints(given, tmp_path):
    path = write_recipe(tmp_path, given, model_changes={"num_layers": 1})
    assert "drop_layers=true" in plan(path, code=1)
    write_begun(recipes.load_recipe(path), f"{path}.run", 1, CONFIG)
    assert "the job continues because it has checkpoints" in plan(path)
    assert "drop_layers=true" not in plan(path)


@pytest.mark.parametrize(
    ("step", "expected"), [(7, (50, 3, 8)), (50, (9, 1, 6))], ids=["unfinished", "finished"]
)
def test_continue_pretraining_keeps_steps_warmup_and_batch_size_when_rank_count_changes(
    step, expected, given, tmp_path
):
    path = write_recipe(tmp_path, given)
    entry = ["jobs.train.entry=tokenmill.training.continued.run", "jobs.train.config={}"]
    run_url = str(tmp_path / "run")
    begun = changed(num_steps=50, schedule=replace(CONFIG.schedule, warmup_steps=3))
    write_begun(recipes.load_recipe(path, entry), run_url, step, begun)
    moved = recipes.load_recipe(path, [*entry, "jobs.train.resources.tasks=3"])
    nodes = lay_out(moved, run_url)
    write_run(moved, run_url, nodes)
    chosen = changed(num_steps=9, batch_size=6, schedule=replace(CONFIG.schedule, warmup_steps=1))
    kept = continued._with_begun_length(
        chosen, task_for(nodes["train"].folder.url, given), is_batch_chosen=True
    )
    assert (kept.num_steps, kept.schedule.warmup_steps, kept.batch_size) == expected
