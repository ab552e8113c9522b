"""Options needed to reproduce published pretraining runs, and epoch counts across chained jobs."""

import json
import re
import shutil
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import small_tokenizers
import torch
from typer.testing import CliRunner

import tokenmill
from tokenmill.cli import app
from tokenmill.errors import ConfigError
from tokenmill.models.parameters import MAX_DRAWN_WHOLE, _default_draw, initialise
from tokenmill.models.presets import preset
from tokenmill.operations.planning.summary import _describe_repeats
from tokenmill.tokens import foreign
from tokenmill.training.checkpointing.pretrained_config import ModelExportConfig
from tokenmill.training.planning import epochs
from tokenmill.training.samples.source_use import TITLE, select_files
from tokenmill.training.schedules.lr import ScheduleConfig
from tokenmill.training.trainer_config import TrainerConfig

YARN = {"rope_scaling": "yarn", "rope_factor": 2, "rope_original_seq_len": 32, "rope_max_turns": 32}
SCHEDULE = {"shape": "wsd", "warmup_steps": 1, "decay_steps": 6, "decay_end_step": 9, "from_zero": True}
READS = {
    "first": {"web": (512, 0), "maths": (512, 0)},
    "second": {"web": (256, 512), "maths": (768, 512)},
    "third": {"renamed": (512, 1280)},
}


@pytest.mark.not_quick
@pytest.mark.parametrize("num_steps", [15, 30])
@pytest.mark.parametrize("style", ["linear", "cosine", "1-sqrt"])
def test_wsd_learning_rates_match_transformers(style, num_steps):
    from transformers.optimization import get_wsd_schedule

    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1e-3)
    theirs = get_wsd_schedule(optimizer, 3, 10, num_stable_steps=7, decay_type=style)
    options = {"warmup_steps": 3, "decay_steps": 10, "decay_end_step": 20, "min_ratio": 0}
    schedule = ScheduleConfig(**SCHEDULE | options, decay_shape=style.removeprefix("1-"))
    config = TrainerConfig(num_steps=num_steps, schedule=schedule)
    for step in range(1, num_steps + 1):
        assert config.learning_rate_at(step) == pytest.approx(theirs.get_last_lr()[0])
        optimizer.step()
        theirs.step()


def test_learning_rate_stays_at_its_minimum_after_the_decay_ends():
    config = TrainerConfig(num_steps=20, schedule=ScheduleConfig(**SCHEDULE, min_ratio=0.5))
    assert config.learning_rate_at(10) == config.learning_rate_at(20) == config.learning_rate_at(3) / 2


@pytest.mark.parametrize(("init", "divisor"), [("gpt2", 4), ("unscaled", 1)])
def test_initial_weights_have_the_configured_standard_deviation(init, divisor):
    model = replace(preset("test", 64), num_layers=8, init=init, init_std=0.04)
    for name, expected in {"embed.weight": 0.04, "blocks.0.mlp.down.weight": 0.04 / divisor}.items():
        values = _default_draw(name, (200, 200), model)((200, 200), torch.Generator().manual_seed(0))
        assert float(values.std()) == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize("num_rows", [500, MAX_DRAWN_WHOLE // 512 + 1])
@pytest.mark.parametrize(("init_std", "expected"), [(None, 0.01973), (0.02, 0.02)])
def test_initial_weights_are_truncated_only_with_default_init_std(num_rows, init_std, expected):
    layer = torch.nn.Linear(512, num_rows).requires_grad_(False)
    layer.config = replace(preset("test", 64), init_std=init_std)
    initialise(layer, seed=0)
    assert float(layer.weight.std()) == pytest.approx(expected, rel=0.004)
    assert bool(layer.weight.max() > 0.06) == bool(init_std)


def test_contradictory_init_schedule_and_export_options_are_refused():
    with pytest.raises(ConfigError, match="its own standard deviations"):
        replace(preset("test", 64), init="zero_outputs", tied_embeddings=False, init_std=0.04)
    with pytest.raises(ConfigError, match="decay_end_step"):
        TrainerConfig(schedule=ScheduleConfig(warmup_steps=10, decay_end_step=5))
    with pytest.raises(ConfigError, match="only the base and the scaling"):
        ModelExportConfig(model_changes={"num_layers": 1})


def test_mixture_source_may_name_a_subfolder_of_an_input():
    assert select_files("tokens/a", {"x/a/1": "u", "x/b/1": "v", "1": "w"}) == {"x/a/1": "u"}


def training(inputs, **options):
    config = {"seq_len": 32, "batch_size": 8, "schedule": SCHEDULE, "device": "cpu", "log_every_steps": 1}
    job = {"entry": "tokenmill.training.trainer.run", "layout": "gang", "resources": {"tasks": 1}}
    return job | {"inputs": inputs, "config": config | options}


@pytest.fixture
def chain(tmp_path, monkeypatch):
    """Write chain.yaml: a padded model, a stage that begins within the decay, a restart, and an export."""
    monkeypatch.chdir(tmp_path)
    small_tokenizers.make("<|endoftext|>").save("tokenizer.json")
    both = {"web": "web", "maths": "maths"}
    for name in both:
        (np.arange(1, 641) % 64).astype("<u2").tofile(f"{name}.ds")
        np.arange(64, 641, 64).astype("<u8").tofile(f"{name}.ds.index")
    model = {"preset": "test", "vocab_size": 512, "pad_vocab": True, "model_changes": {"init_std": 0.04}}
    jobs = {
        "first": training(both, mixture={"web": 1, "maths": 1}, num_steps=4, **model),
        "second": training(
            both | {"checkpoint": "first.checkpoint"},
            mixture={"web": 1, "maths": 3},
            num_steps=8,
            start="state",
        ),
        "third": training(
            {"renamed": "maths", "checkpoint": "second.checkpoint"}, mixture={"renamed": 1}, num_steps=2
        ),
        "export": {
            "entry": "tokenmill.training.checkpointing.pretrained.run_export",
            "inputs": {"checkpoint": "third.checkpoint", "tokenizer": "tokenizer"},
            "config": {"context_len": 64, "model_changes": YARN},
            "sharding": {"mode": "whole"},
        },
    }
    inputs = {name: [f"{name}.ds", "tokenizer.json"] for name in both} | {"tokenizer": "tokenizer.json"}
    (tmp_path / "chain.yaml").write_text(json.dumps({"name": "chain", "inputs": inputs, "jobs": jobs}))
    return tmp_path


def invoke(*words):
    result = CliRunner().invoke(app, words, catch_exceptions=False)
    assert not result.exit_code, result.output
    return result.stdout


def check_planned(jobs, *words):
    text = " ".join(invoke("plan", "chain.yaml", "--run-dir", "run", "--details", *words).split())
    assert "about 2.8 epochs of renamed by the end of third" in text
    assert all(" ".join(row) in text for job in jobs for row in list_rows(job))


def list_rows(job):
    return [
        [name, "640", f"{own:,}", f"{before:,}", f"{(own + before) / 640:.2f}"]
        for name, (own, before) in READS[job].items()
    ]


@pytest.mark.not_quick
@pytest.mark.usefixtures("chain")
def test_epoch_estimate_is_computed_once_for_each_job_in_a_training_chain():
    epochs._count_planned.cache_clear()
    check_planned(READS)
    assert epochs._count_planned.cache_info().misses == len(READS)


def test_plan_marks_epoch_count_of_untokenized_text_as_approximate(chain):
    (chain / "a.jsonl").write_text('{"text": "some words"}\n' * 100)
    tokens = {
        "entry": "tokenmill.data.tokenize.run",
        "inputs": {"documents": "text", "tokenizer": "tokenizer"},
        "sharding": {"over": "documents"},
    }
    jobs = {
        "tokens": tokens,
        "train": training({"web": "tokens.train"}, mixture={"web": 1}, num_steps=4, preset="test"),
    }
    inputs = {"text": "a.jsonl", "tokenizer": "tokenizer.json"}
    (chain / "a.yaml").write_text(json.dumps({"name": "a", "inputs": inputs, "jobs": jobs}))
    assert re.search(r"web +about \d+ +1,024 +0 +about \d", invoke("plan", "a.yaml", "--details"))


def test_repeated_data_note_lists_both_pretraining_and_fine_tuning_epochs():
    entries = {"train": training({})["entry"], "sft": "tokenmill.alignment.sft.run"}
    recipe = SimpleNamespace(jobs=[SimpleNamespace(name=name, entry=each) for name, each in entries.items()])
    estimates = {"train": SimpleNamespace(epochs={"web": 1.4}), "sft": SimpleNamespace(epochs={"chat": 5})}
    assert _describe_repeats(recipe, estimates) == (
        "about 1.4 epochs of web by the end of train; about 5.0 epochs of chat by the end of sft"
    )


def test_tokenizer_of_external_token_files_is_cached_by_file_content(chain):
    foreign._describe_tokenizer.cache_clear()
    (chain / "copy").mkdir()
    urls = [str(chain / "web.ds"), str(chain / "tokenizer.json")]
    declared = foreign.split_input(urls)[1]
    assert foreign.split_input([urls[0], shutil.copy(urls[1], chain / "copy")])[1] == declared
    assert foreign._describe_tokenizer.cache_info().misses == 1
    small_tokenizers.make("<s>", "<|endoftext|>").save(urls[1])
    assert foreign.split_input(urls)[1].end_id == declared.end_id + 1


@pytest.mark.usefixtures("chain")
@pytest.mark.parametrize(("key", "value"), [("pad_vocab", False), ("vocab_size", 100)])
def test_vocab_size_larger_than_tokenizer_requires_pad_vocab(key, value):
    with pytest.raises(ConfigError, match="another tokenizer") as refusal:
        tokenmill.plan("chain.yaml", "run", {f"jobs.first.config.{key}": value}, quiet=True)
    assert ("pad_vocab=true" in refusal.value.fix) == (key == "pad_vocab")


@pytest.mark.slow
def test_training_chain_reads_the_planned_epochs_and_exports_padded_model(chain):
    from transformers import AutoModelForCausalLM

    # Run the chain. The report has the planned epochs for each job.
    tokenmill.run("chain.yaml", "run", quiet=True)
    check_planned(["third"], "--set", "jobs.third.config.seed=1")  # now from the records of complete jobs
    assert "by the end of renamed 2.80 third maths 2.00 second web 1.20 second" in " ".join(
        invoke("report", "run").split()
    )
    jobs = json.loads(invoke("report", "run", "--json"))["jobs"]
    tables = {job["name"]: each["rows"] for job in jobs for each in job["figures"] if each["title"] == TITLE}
    assert {job: sorted(rows) for job, rows in tables.items()} == {
        job: sorted(list_rows(job)) for job in READS
    }

    # The learning rate follows one schedule across all the jobs.
    steps = [
        json.loads(line)
        for path in chain.glob("run/jobs/*/**/metrics/metrics*.jsonl")
        for line in path.read_text().splitlines()
    ]
    rates = {each["step"]: each["learning_rate"] for each in steps}
    config = TrainerConfig(schedule=ScheduleConfig(**SCHEDULE))
    assert rates == pytest.approx({step: config.learning_rate_at(step) for step in range(1, 9)})

    # The exported model has the padded vocabulary and YaRN. An export of the job `third` has no YaRN.
    model = AutoModelForCausalLM.from_pretrained(next(chain.glob("run/**/progress/model")))
    assert (model.config.vocab_size, model.config.max_position_embeddings) == (512, 64)
    assert model.model.rotary_emb.rope_type == "yarn"
    for name, length in {"run": 64, "run:third.checkpoint": 32}.items():
        invoke("export", name, f"model{length}", "--tokenizer", "tokenizer.json")
        text = (chain / f"model{length}/config.json").read_text()
        assert json.loads(text)["max_position_embeddings"] == length
        assert ("yarn" in text) == (name == "run")
