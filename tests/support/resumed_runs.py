"""Tiny trainings of every kind, started, stopped and resumed through the command line in this process."""

import contextlib
import json
import shlex
from pathlib import Path
from unittest import mock

import numpy as np
from tools.lib.alignment_jobs import ROWS, VOWELS, write_model, write_rows
from typer.testing import CliRunner

from tokenmill import storage
from tokenmill.cli import app
from tokenmill.models.checkpoint import tensor_files
from tokenmill.run_folder import holds
from tokenmill.run_folder.files.checkpoint_index import list_steps, step_folder
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.shards import ShardWriter
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.monitoring.watch import Watch

STEPS = 6
_SHARED = {"device": "cpu", "num_steps": STEPS, "checkpoint_every_steps": 2, "batch_size": 4}
_PRETRAINING = _SHARED | {
    "preset": "test",
    "seq_len": 16,
    "microbatch_size": 2,
    "heldout_sequences": 2,
    "schedule": {"shape": "wsd", "warmup_steps": 1, "decay_fraction": 0.5, "peak_learning_rate": 0.01},
}
_TUNING = _SHARED | {
    "learning_rate": 0.01,
    "schedule": "wsd",
    "decay_fraction": 0.5,
    "num_threads": 1,
    "heldout_examples": 2,
    "heldout_points": 0,
    "num_shown_answers": 0,
    "num_scored_answers": 0,
    "check_general_ability": False,
}
_POLICY = _TUNING | {"num_samples": 2, "max_new_tokens": 4, "rewards": [VOWELS], "num_passes": 2}
KINDS = {
    "pretraining": ("training.trainer", "", _PRETRAINING),
    "sft": ("alignment.sft", "conversations", _TUNING),
    "lora": ("alignment.sft", "conversations", _TUNING | {"lora": {"rank": 2}}),
    "dpo": ("alignment.preferences.dpo", "preferences", _TUNING),
    "reward_model": ("alignment.preferences.reward_model", "preferences", _TUNING),
    "grpo": ("alignment.reinforcement.on_policy", "prompts", _POLICY | {"method": "grpo"}),
}
"""The module, the kind of examples and the options of each kind of training."""


def tokenmill(line, code=0, typed=""):
    """Give a command, and return all that it prints, on one line. A ``code`` of None allows any."""
    words = shlex.split(line)
    if words[0] in ("run", "resume", "evaluate", "repeat") and "--executor" not in words:
        words += ["--executor", "local"]
    with mock.patch.object(holds, "_command_holds", []):
        done = CliRunner().invoke(app, words, input=typed, env={"COLUMNS": "1000"})
        holds.release_command_holds()  # as at the end of its process
    assert code in (done.exit_code, None), done.output
    assert "unexpected" not in done.output
    return " ".join(done.output.split())


def write_inputs(folder):
    write_model(folder)
    write_rows(folder / "rows.jsonl", ROWS)
    for seed, name in enumerate(["a", "b"]):
        ids = np.random.default_rng(seed).integers(1, 300, (20, 60))
        write_tokens(folder / f"{name}.tokens", ids.tolist())


def write_tokens(path, documents):
    tokenizer = Tokenizer((path.parent / "tokenizer.json").read_bytes())
    writer = ShardWriter(
        vocab_size=tokenizer.vocab_size, tokenizer_sha256=tokenizer.sha256, end_id=tokenizer.end_id
    )
    for ids in documents:
        writer.add(ids)
    with storage.create(str(path)) as file:
        writer.write(file)


def write_recipe(folder, kind, **changes):
    """Write a recipe for the inputs in a folder, whose training is the job ``train``; return its path."""
    module, examples, options = KINDS[kind]
    train = {"entry": f"tokenmill.{module}.run", "layout": "gang", "config": options | changes}
    if examples:
        files = {"model": "model", "tokenizer": "tokenizer.json", "rows": "rows.jsonl"}
        jobs = _list_tuning_jobs(train, examples, has_reference=kind == "dpo")
    else:
        files = {"a": "a.tokens", "b": "b.tokens"}
        jobs = {"train": train | {"inputs": {"tokens": "a", "heldout": "b"}}}
    inputs = {name: str(folder / file) for name, file in files.items()}
    path = folder / f"{kind}.yaml"
    path.write_text(json.dumps({"name": "tiny", "inputs": inputs, "jobs": jobs}))
    return path


def _list_tuning_jobs(train, kind, *, has_reference):
    jobs = {
        "examples": {
            "entry": "tokenmill.alignment.prepare.run",
            "config": {"kind": kind, "chat_template": "plain", "heldout_share": 0.2},
            "inputs": {"rows": "rows", "tokenizer": "tokenizer"},
            "sharding": {"mode": "whole"},
        }
    }
    inputs = {"checkpoint": "model", "tokenizer": "examples.tokenizer", "examples": "examples.examples"}
    if has_reference:
        entry = "tokenmill.alignment.preferences.reference.run"
        jobs["reference"] = {"entry": entry, "inputs": inputs, "sharding": {"mode": "whole"}}
        inputs = inputs | {"examples": "reference.examples"}
    return jobs | {"train": train | {"inputs": inputs}}


@contextlib.contextmanager
def watching_steps():
    """Yield a list, which gets each step that a training in this process computes."""
    steps = []
    end_step = Watch.end_step

    def record(watch, step, **facts):
        steps.append(step)
        return end_step(watch, step, **facts)

    with mock.patch.object(Watch, "end_step", record):
        yield steps


def open_last_state(run):
    """Return the newest checkpoint in the present folder of a run's training."""
    root = folders_of(str(Path(run).absolute()))["train"].at("progress")
    return tensor_files.open_folder(step_folder(root, list_steps(root)[-1]))


def read_weights(run):
    """Return the weights that have learned, without the state of their optimizer."""
    weights = open_last_state(run).tensors()
    assert weights
    return weights
