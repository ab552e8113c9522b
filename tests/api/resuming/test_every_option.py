"""Change each option of each kind of training job at ``resume``.

The options are listed from the config dataclasses, so none is missed. Each option is marked with the effect
that a change should have. The tests check that effect against the weights of an uninterrupted run.
"""

import dataclasses
import functools
import json
import shlex
import shutil
import typing

import pytest
import torch
from resumed_runs import (
    KINDS,
    open_last_state,
    read_weights,
    tokenmill,
    watching_steps,
    write_inputs,
    write_recipe,
)
from tools.lib.alignment_jobs import LADDER, VOWELS

from tokenmill.config import values
from tokenmill.models.presets import preset
from tokenmill.run_folder.reading import folders_of
from tokenmill.training.optimization.guard import GuardConfig
from tokenmill.training.option_effects import find_effect
from tokenmill.training.shared_options import LoopOptions

pytestmark = pytest.mark.not_quick

STOP = 2
VALUES = {
    "batch_size": 8,
    "batch_tokens": 40,
    "bnpo_set_size": 2,
    "callbacks": [{"kind": "small_ideas.Shrink"}],
    "clip": 0.001,
    "clip_high": 0.001,
    "compared_heldout": ["heldout"],
    "device": "auto",
    "dtype": "float64",
    "environment": LADDER,
    "explicit_defaults": ["seq_len"],
    "guard.spike_factor": 2.0,
    "heldout_input": "tokens",
    "lora": {"rank": 2},
    "lora.layers": ["query"],
    "lora.modules_to_save": ["embed"],
    "lora.target_modules": ["q_proj"],
    "loss": "ipo",
    "loss_type": "cispo",
    "losses": [{"kind": "small_ideas.SmallStates"}],
    "max_total_tokens": 400,
    "microbatch_size": 1,
    "microbatch_tokens": 16,
    "mixture": {"tokens": 0.5, "heldout": 0.5},
    "model": values.plain(preset("micro", 312)),
    "model_changes": {"num_layers": 1},
    "mtp_depth": 1,
    "num_epochs": 0.75,
    "num_samples": 4,
    "num_warmup_steps": 4,
    "offload": True,
    "optimizer.group_options": {"nesterov": False},
    "optimizer.kind": "muon",
    "optimizer.last_weight_decay": 0.9,
    "optimizer.max_gradient_norm": 0.01,
    "optimizer.options": {"momentum": 0.5},
    "optimizer.rules": [{"names": "query", "learning_rate_factor": 3.0}],
    "preset": "micro",
    "profile_steps": "4:4",
    "rewards": [VOWELS | {"weight": -1}],
    "schedule": "cosine",
    "schedule.decay_end_step": 5,
    "schedule.shape": "cosine",
    "schedule.warmup_steps": 4,
    "selection": {"digest": "other"},
    "seq_len": 8,
    "shuffle_len": 32,
    "skip_samples": "13",
    "skip_steps": "4",
    "trackers": ["tensorboard"],
    "value_clip": 0.0001,
    "vocab_size": 312,
    "warmup_share": 0.7,
}
"""New values, where halving a number, adding one, or taking another choice does not give a good one."""
_SGD = {"optimizer.kind": "torch.optim.SGD", "optimizer.options": {"momentum": 0.9}}
_BNPO = {"loss_type": "bnpo", "bnpo_set_size": 3}
_MUON = {"optimizer.kind": "muon"}
_PPO = {"method": "ppo", "value_learning_rate": 0.02}
SETTINGS = {
    **dict.fromkeys(["optimizer.options", "optimizer.group_options", "optimizer.applies_to"], _SGD),
    **dict.fromkeys(["optimizer.muon_momentum", "optimizer.muon_scaling"], _MUON),
    **dict.fromkeys(["gamma", "gae_lambda", "value_clip", "value_learning_rate"], _PPO),
    **dict.fromkeys(["bnpo_set_size", "bnpo_shuffled_sets"], _BNPO),
    "cross_entropy_weight": {"losses": VALUES["losses"]},
    "heldout_input": {"compared_heldout": ["heldout"]},
    "min_ratio": {"schedule": "cosine"},
    "mtp_weight": {"mtp_depth": 1},
    "nf4": {"lora": {"rank": 2}},
    "max_total_tokens": {"num_steps": 0},
    "num_epochs": {"num_steps": 0},
    "parallel.recompute_layers": {"parallel.recompute": "full"},
    "schedule.min_ratio": {"schedule.shape": "cosine"},
    "simpo_gamma": {"loss": "simpo"},
}
"""Options of the whole run, without which an option has no effect or is refused."""
WITHOUT_EFFECT = {
    *(f"guard.{field.name}" for field in dataclasses.fields(GuardConfig)),
    *("bnpo_set_size", "bnpo_shuffled_sets"),  # all answers are equally long
    *("desirable_weight", "exact_shares", "explicit_defaults"),
    *("max_sampling_rounds", "max_kl"),
    *("early_stopping_patience", "keep_best", "selection"),
    *("rollouts.max_staleness", "rollouts.timeout_seconds"),
}
"""Options that affect learning only in cases that six steps on a CPU do not meet."""
_TWO_RANKS = "--set=jobs.train.resources.tasks=2"
_PROCESSES = "--executor processes"
_VLLM = f"{_PROCESSES} --set=jobs.train.config.rollouts.sampler=vllm"
ONLY_PLANNED = {
    **dict.fromkeys(["parallel.tp", "parallel.pp", "parallel.cp"], _TWO_RANKS),
    **dict.fromkeys(["parallel.compile", "rollouts.num_parts", "environment"], ""),
    "rollouts.sampler": _PROCESSES,
    **dict.fromkeys(["rollouts.max_importance_weight", "rollouts.max_mismatch"], _VLLM),
    "mask_truncated_completions": "",
    "parallel.ep": _TWO_RANKS,
    "parallel.chunks_per_rank": f"{_TWO_RANKS} --set=jobs.train.config.parallel.pipeline=interleaved",
}
"""Options that need further ranks, jobs, a compiler or a better model, with the flags that go with them."""
REFUSED_IN_TUNING = {"parallel.compile", "optimizer.z_loss", "task_metrics"}


def build_config(kind):
    module, _, options = KINDS[kind]
    return values.build(values.load_entry(f"tokenmill.{module}.run")[1], options, kind)


def list_fields(config, prefix=""):
    for field in dataclasses.fields(config):
        value = getattr(config, field.name)
        if dataclasses.is_dataclass(value):
            yield from list_fields(value, f"{prefix}{field.name}.")
        else:
            yield f"{prefix}{field.name}", field.type, value


def list_cases():
    """Return each field with the first kind that has it: once for pretraining, and once for fine-tuning."""
    cases = {}
    for kind in KINDS:
        for key, annotation, value in list_fields(build_config(kind)):
            is_shared = key.partition(".")[0] in ("learning_rate", "beta", "batch_size")
            group = kind if kind == "pretraining" or is_shared else "tuning"
            if group == "tuning" and key in REFUSED_IN_TUNING:
                continue
            cases.setdefault((group, key), pytest.param(kind, key, annotation, value, id=f"{kind}-{key}"))
    return list(cases.values())


def choose_value(key, annotation, value):
    if key in VALUES:
        return VALUES[key]
    if typing.get_origin(annotation) is typing.Literal:
        return next(choice for choice in typing.get_args(annotation) if choice != value)
    if isinstance(value, bool):
        return not value
    if isinstance(value, int):
        return value + 1
    assert isinstance(value, float), f"add a new value of {key} to VALUES"
    return value / 2 or 0.25


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """A function that gives a stopped run and the weights of an undisturbed one."""

    @functools.cache
    def make(kind, settings):
        folder = tmp_path_factory.mktemp("runs")
        write_inputs(folder)
        command = f"run {write_recipe(folder, kind)} {settings}"
        tokenmill(f"{command} --run-dir {folder}/stopped --stop-at-step {STOP}")
        tokenmill(f"{command} --run-dir {folder}/whole")
        return folder / "stopped", read_weights(folder / "whole")

    return make


def spell(changes):
    return " ".join(
        shlex.quote(f"--set=jobs.train.config.{key}={json.dumps(value)}") for key, value in changes.items()
    )


def test_resume_tests_cover_every_training_loop_config_class():
    def list_subclasses(cls):
        return [each for child in cls.__subclasses__() for each in (child, *list_subclasses(child))]

    configs = [build_config(kind) for kind in KINDS]
    own = [cls for cls in list_subclasses(LoopOptions) if cls.__module__.startswith("tokenmill.")]
    assert [cls for cls in own if not any(isinstance(config, cls) for config in configs)] == []


def test_resume_tests_choose_a_changed_value_for_every_config_field():
    """CI runs only some of the cases below, but a field that none of them could change fails here."""
    for case in list_cases():
        _, key, annotation, value = case.values
        assert choose_value(key, annotation, value) != value, key


@pytest.mark.slow_except(
    "pretraining-dtype",
    "pretraining-parallel.tp",
    "pretraining-seed",
    "pretraining-num_steps",
    "pretraining-optimizer.beta2",
    "pretraining-heldout_every_steps",
    "pretraining-checkpoint_every_steps",
    "pretraining-preset",
    "pretraining-seq_len",
    "pretraining-batch_size",
    "pretraining-microbatch_size",
    "pretraining-mixture",
    "pretraining-schedule.shape",
    "pretraining-skip_steps",
    "sft-checkpoint_every_steps",
    "sft-heldout_every_steps",
    "sft-batch_size",
    "sft-schedule",
    "sft-lora",
    "lora-learning_rate",
    "lora-lora.rank",
    "dpo-beta",
    "grpo-clip",
)
@pytest.mark.parametrize(("kind", "key", "annotation", "value"), list_cases())
def test_option_changed_at_resume_has_its_declared_effect_on_the_weights(
    kind, key, annotation, value, runs, tmp_path
):
    stopped, undisturbed = runs(kind, spell(SETTINGS.get(key, {})))
    run = shutil.copytree(stopped, tmp_path / "run", symlinks=True)
    effect = find_effect(build_config(kind), key)
    new_value = choose_value(key, annotation, value)
    command = f"resume {run} {spell({key: new_value})}"
    lacks_experts = key in ("parallel.ep", "lora.experts")  # so the plan ends with that error
    if effect == "fixed":
        printed = tokenmill(f"{command} --dry-run", code=int(lacks_experts))
        assert f"job train cannot continue: {key}" in printed
        return
    if key in ONLY_PLANNED:
        printed = tokenmill(f"{command} {ONLY_PLANNED[key]} --dry-run", code=int(lacks_experts))
        assert f"it continues from the checkpoint of step {STOP}. From step {STOP + 1} on" in printed
        return
    if kind == "pretraining" and key in ("seq_len", "packing", "shuffle_len"):
        assert "may repeat" in tokenmill(command, code=1)
        command += " --keep-old-inputs"
    with watching_steps() as steps:
        printed = tokenmill(command)
    folder = folders_of(str(run))["train"]
    is_same_job = folder.folder_name == folders_of(str(stopped))["train"].folder_name
    if is_same_job:
        assert "it stays the same job" in printed
    else:
        assert f"it continues from the checkpoint of step {STOP}. From step {STOP + 1} on: {key}" in printed
        assert ("no effect on learning" in printed) == (effect != "learning")
    assert steps == list(range(STOP + 1, open_last_state(run).state.step + 1))
    weights = read_weights(run)
    if effect != "learning":
        torch.testing.assert_close(weights, undisturbed, rtol=0, atol=1e-5)
    else:
        is_same = all(torch.equal(weights[name], undisturbed[name]) for name in undisturbed)
        assert is_same == (key in WITHOUT_EFFECT)
