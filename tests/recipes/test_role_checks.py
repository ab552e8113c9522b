"""The plan checks a job by the role of its entry function, so custom entries are checked too."""

import ast
import dataclasses
import json
import re
from pathlib import Path

import pytest
from role_entries import Extended
from typer.testing import CliRunner

import tokenmill
from tokenmill.alignment.planning.origins import max_tokens_at, sizes_at
from tokenmill.cli import app
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.migrations.entries import entry_in_digests
from tokenmill.models.origins import model_at
from tokenmill.recipes.role_checks import check_job
from tokenmill.run_folder.jobs.ports import ROLES, role
from tokenmill.tokens.origins import shards_at, tokenizer_at
from tokenmill.tokens.tokenizer import train
from tokenmill.training.planning.sizing import planned
from tokenmill.training.trainer_config import TrainerConfig

SOURCE = Path(tokenmill.__file__).parent
SMALL = {"preset": "test", "seq_len": 32, "batch_size": 4, "microbatch_size": 2}
TRAINERS = {"extended": lambda options: options, "nested": lambda options: {"training": options}}


@pytest.fixture
def plan(trained_model, tmp_path):
    """Plan a recipe with these jobs; ``own`` is the tokenizer of ``tokens`` and ``model``."""
    other = tmp_path / "tokenizer.json"
    other.write_bytes(train(["other words"], vocab_size=262).data)
    paths = {"tokens": trained_model.heldout[0].url, "own": trained_model.tokenizer[0].url}
    paths |= {"other": str(other), "model": str(Path(trained_model.checkpoint[0].url).parent)}

    def invoke(*options, **jobs):
        used = {name for job in jobs.values() for name in job["inputs"].values()}
        recipe = {"name": "mine", "inputs": {name: paths[name] for name in used & paths.keys()}, "jobs": jobs}
        (tmp_path / "mine.yaml").write_text(json.dumps(recipe))
        place = ["--run-dir", str(tmp_path / "run"), "--executor", "local"]
        return CliRunner().invoke(app, ["plan", str(tmp_path / "mine.yaml"), *place, *options])

    return invoke


def job(entry, config=None, *, tasks=1, **inputs):
    placed = {"layout": "gang", "resources": {"tasks": tasks}, "inputs": inputs or {"tokens": "tokens"}}
    return {"entry": f"role_entries.{entry}", "config": config or {}, **placed}


def generate(tokenizer, seq_len=0):
    return {
        "entry": "tokenmill.inference.writing.run",
        "inputs": {"checkpoint": "train.checkpoint", "tokenizer": tokenizer},
        "config": {"prompts": ["a"], "engine": {"seq_len": seq_len}},
        "sharding": {"mode": "whole"},
    }


@pytest.mark.parametrize(("entry", "key"), [("extended", "config"), ("nested", "config.training")])
def test_custom_entry_with_trainer_config_gets_plan_checks_and_memory_estimate(entry, key, plan):
    fitting = plan(train=job(entry, TRAINERS[entry](SMALL)))
    assert fitting.exit_code == 0, fitting.output
    assert "activations at the peak" in fitting.stdout

    for wrong, tasks in (({"vocab_size": 100}, 1), ({"microbatch_size": 3}, 4)):
        training = job(entry, TRAINERS[entry](SMALL | wrong), tasks=tasks)
        refused = plan(train=training)
        assert refused.exit_code == 1
        fix = re.search(rf"--set (jobs\.train\.{key}\.\w+=\d+)", refused.stderr)[1]
        assert plan("--set", fix, train=training).exit_code == 0


def test_plan_checks_custom_config_class_by_the_fields_it_has(plan):
    assert plan(train=job("custom", {"vocab_size": 1024})).exit_code == 0  # it may pad
    assert (
        "has more token ids than the model's vocabulary"
        in plan(train=job("custom", {"vocab_size": 100})).stderr
    )
    assert "another tokenizer" in plan(train=job("custom", tokens="tokens", tokenizer="other")).stderr
    longer = plan(train=job("custom", {"seq_len": 65}, tokens="tokens", checkpoint="model"))
    assert longer.exit_code == 0
    assert "seq_len is 65, but the model was trained on 64 positions" in longer.stderr


@pytest.mark.parametrize(
    ("training", "seq_len"),
    [
        (job("extended", SMALL), 32),
        (job("nested", {"training": SMALL}), 32),
        (job("custom"), 32),
        (job("tune", checkpoint="model", tokenizer="own"), 64),
    ],
    ids=["extended", "nested", "custom", "tune"],
)
def test_plan_checks_tokenizer_and_seq_len_of_later_jobs_against_trained_model(training, seq_len, plan):
    refused = plan(train=training, generate=generate("other"))
    assert refused.exit_code == 1
    assert re.search(r"another tokenizer.*\n.*job generate, input tokenizer", refused.stderr)
    warned = plan(train=training, generate=generate("own", seq_len=100))
    assert warned.exit_code == 0, warned.output
    assert f"generate: seq_len is 100, but the model was trained on {seq_len} positions" in warned.stderr


def test_trainer_config_subclass_keeps_extra_fields_when_sized_by_another_job(tmp_path):
    (tmp_path / "size.json").write_text('{"config": {"num_steps": 70}}')
    size = InputOrigin(files={"size.json": str(tmp_path / "size.json")}.copy)
    config, _ = planned(Extended(noise=0.5), {"size": size}, 1)
    assert (config.num_steps, config.noise) == (70, 0.5)


def test_an_entry_without_a_role_is_not_checked(plan):
    assert plan(train=job("undeclared", {"vocab_size": 100}), generate=generate("other")).exit_code == 0


def test_plan_checks_tokenizer_of_custom_fine_tuning_job_against_its_model(plan):
    assert "another tokenizer" in plan(train=job("tune", checkpoint="model", tokenizer="other")).stderr


def test_plan_only_warns_when_untrained_tokenizer_may_differ_from_that_of_model(plan):
    again = {"entry": "role_entries.bare_tokenizer", "inputs": {"any": "own"}, "sharding": {"mode": "whole"}}
    warned = plan(again=again, train=job("tune", checkpoint="model", tokenizer="again.tokenizer"))
    assert warned.exit_code == 0, warned.output
    assert "the tokenizer that job again trains; the job will stop unless the two are equal" in warned.stderr


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ("mistyped_field", r"unknown field 'trainig'[^$]*role_entries\.mistyped_field[^$]*'training'"),
        ("mistyped_input", r"unknown input 'token'[^$]*model_from in @role[^$]*'tokens'"),
        ("refusing", r"it needs two ranks\n.*job train"),
    ],
)
def test_plan_fails_when_custom_entry_is_declared_wrongly_or_refuses_its_job(entry, message, plan):
    refused = plan(train=job(entry))
    assert refused.exit_code == 1
    assert re.search(message, refused.stderr), refused.stderr


def test_mistyped_role_name_gets_closest_role_as_suggestion():
    with pytest.raises(ConfigError, match=r"unknown role 'pretrain'[^$]*\.generate[^$]*fix: .*'pretraining'"):
        role("pretrain")(generate)


@pytest.mark.parametrize("name", ROLES)
def test_plan_treats_options_missing_from_custom_config_as_unknown_values(name, plan):
    bare = job(f"bare_{name}")
    assert plan(train=bare).exit_code == 0
    config = {"vocab_size": "auto", "mixture": 0.5, "seq_len": None}
    origin = InputOrigin(job="train", entry=bare["entry"], config=config)
    model, tokenizer = model_at(origin), tokenizer_at(origin)
    assert model is None or (model.sizes, model.tokenizer, model.seq_len) == ({}, None, 0)
    assert tokenizer is None or tokenizer.size == 0
    assert (shards_at(origin), sizes_at(origin), max_tokens_at(origin)) == ([], None, (0, ""))
    assert planned(TrainerConfig(), {"size": origin}, 1) is None


def test_entry_keeps_its_role_under_its_old_import_path():
    entry = "tokenmill.training.checkpointing.pretrained.run_import"
    origin = InputOrigin(entry=entry_in_digests(entry))
    assert origin.entry != entry
    assert (origin.role.name, origin.role.model_from) == ("import", "model")
    assert InputOrigin(entry="uninstalled.trainer.run").role.name == ""


def test_the_manual_lists_every_role():
    table = (
        (SOURCE.parents[1] / "docs/reference/custom-jobs.md")
        .read_text()
        .partition("| role |")[2]
        .partition("\n\n")[0]
    )
    first_cells = "".join(re.findall(r"^\| ([^|]+)", table, re.MULTILINE))
    assert set(re.findall(r"`(\w+)`", first_cells)) == set(ROLES)


def test_library_code_neither_hardcodes_entry_names_nor_mentions_stale_ones():
    """A message may name an entry to the user, if there is one of that name today."""
    texts = {path.relative_to(SOURCE): path.read_text() for path in SOURCE.rglob("*.py")}
    entries = {
        ".".join(["tokenmill", *path.with_suffix("").parts, name])
        for path, text in texts.items()
        for name in re.findall(r"^def (run\w*)\(\s*config: \w+, task: Task\s*\)", text, re.MULTILINE)
    }
    assert {"tokenmill.training.trainer.run", "tokenmill.tokens.merge.run_order"} <= entries
    names = entries | set(map(entry_in_digests, entries))
    found = []
    for path, text in texts.items():
        # testing has the recipe of the executors' contract, and migrations the entries of stored runs
        may_name_entries = path.parts[0] in ("recipes", "cli", "testing", "migrations")
        if may_name_entries or not re.search(r"\.run\w*(?![\w(])", text):
            continue
        for node in ast.walk(ast.parse(text)):
            if not (isinstance(node, ast.Constant) and isinstance(node.value, str)):
                continue
            # the end of a name counts too: it is what an f-string or a comparison with endswith holds
            is_name = ".run" in node.value and any(name.endswith(node.value) for name in names)
            stale = set(re.findall(r"\btokenmill(?:\.\w+)+\.run(?:_\w+)?\b", node.value)) - entries
            if is_name or stale:
                found.append(f"{path}:{node.lineno}: {stale or node.value}")
    assert found == []


def test_role_decorator_refuses_missing_name_or_unlocated_trainer_config():
    def run(config, task): ...

    with pytest.raises(ConfigError, match="needs the name of a role"):
        role(run)
    nested = dataclasses.make_dataclass("Nested", [("training", TrainerConfig)])(TrainerConfig())
    with pytest.raises(ConfigError, match='config_at="training"'):
        check_job(role("pretraining")(run), nested, None)
