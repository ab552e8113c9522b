"""SmolLM3's published trainings: their configs, and the rates that nanotron and transformers give them."""

import ast
import functools
import logging
import math
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import yaml

PRETRAININGS = "huggingface/smollm/text/pretraining/smollm3"
TUNINGS = "huggingface/alignment-handbook/recipes/smollm3"
SCHEDULER = "src/nanotron/helpers.py"
_STAGE_FILES = {
    "stage1": "stage1_8T",
    "stage2": "stage2_8T_9T",
    "stage3": "stage3_9T_11T",
    "long32k": "long_context_4k_to_32k",
    "long64k": "long_context_32k_to_64",
}
_TUNING_FILES = {"mid": "sft/mid", "sft": "sft/sft", "apo": "dpo/apo"}
_GPUS_PER_NODE = 8
Rates = Callable[[int], float]
"""Step, from 1 -> the learning rate of its update."""


@dataclass(frozen=True)
class Stage:
    """The last data stage of a config of nanotron."""

    config: Any
    steps: range

    @property
    def seq_len(self) -> int:
        """Tokens of a sequence."""
        return int(self.config["tokens"]["sequence_length"])

    @property
    def batch_size(self) -> int:
        """Sequences of a step."""
        tokens = self.config["tokens"]
        replicas = self.config["parallelism"]["dp"]
        return int(tokens["micro_batch_size"] * tokens["batch_accumulation_per_replica"] * replicas)

    def count_tokens(self) -> list[tuple[str, float]]:
        """Return each folder with its tokens; nanotron divides the weights by their sum."""
        data = self.config["data_stages"][-1]["data"]["dataset"]
        weights = data["dataset_weights"]
        unit = len(self.steps) * self.batch_size * self.seq_len / sum(weights)
        return [(name, unit * weight) for name, weight in zip(data["dataset_folder"], weights, strict=True)]


def read_stages(folder: Path) -> dict[str, Stage]:
    """Return the pretrainings by their jobs. One ends early if the next file continues its steps."""
    paths = [folder / PRETRAININGS / f"{name}.yaml" for name in _STAGE_FILES.values()]
    configs = [yaml.safe_load(path.read_text()) for path in paths]
    firsts = [config["data_stages"][-1]["start_training_step"] for config in configs]
    return {
        job: Stage(config, range(first, after if after > 1 else config["tokens"]["train_steps"] + 1))
        for job, config, first, after in zip(_STAGE_FILES, configs, firsts, [*firsts[1:], 1], strict=True)
    }


def read_tunings(folder: Path) -> dict[str, Any]:
    """Return the fine-tunings by their jobs, with ``batch_size`` for the nodes that each file names."""
    tunings = {}
    for job, name in _TUNING_FILES.items():
        text = (folder / TUNINGS / f"{name}.yaml").read_text()
        config = yaml.safe_load(text)
        [num_nodes] = re.findall(r"^# Config for (\d+) node", text)
        per_gpu = config["per_device_train_batch_size"] * config["gradient_accumulation_steps"]
        tunings[job] = config | {"batch_size": int(num_nodes) * _GPUS_PER_NODE * per_gpu}
    return tunings


def build_nanotron_rates(checkout: Path, stage: Stage) -> Rates:
    """Run nanotron's ``lr_scheduler_builder`` alone, since its module imports packages for GPUs."""
    module = ast.parse((checkout / SCHEDULER).read_text())
    module.body = [each for each in module.body if getattr(each, "name", "") == "lr_scheduler_builder"]
    names: dict[str, Any] = dict.fromkeys(("Optimizer", "LRSchedulerArgs", "logger"))
    names |= {"math": math, "partial": functools.partial, "logging": logging}
    names |= {"LambdaLR": torch.optim.lr_scheduler.LambdaLR, "log_rank": lambda *_, **__: None}
    exec(compile(module, SCHEDULER, "exec"), names)  # noqa: S102 - the checkout that the user names
    options = SimpleNamespace(**stage.config["optimizer"]["learning_rate_scheduler"])
    optimizer = _build_optimizer(options.learning_rate)
    wrapper = SimpleNamespace(get_base_optimizer=lambda: optimizer)
    return _read_rates(names["lr_scheduler_builder"](wrapper, options, stage.config["tokens"]["train_steps"]))


def build_trl_rates(config: Any, num_steps: int) -> Rates:
    """Return the rates of transformers' scheduler, which TRL's trainers use."""
    from transformers import get_scheduler  # deferred: it takes seconds

    scheduler = get_scheduler(
        config["lr_scheduler_type"],
        _build_optimizer(config["learning_rate"]),
        num_warmup_steps=math.ceil(num_steps * config["warmup_ratio"]),  # TrainingArguments.get_warmup_steps
        num_training_steps=num_steps,
        scheduler_specific_kwargs=config["lr_scheduler_kwargs"],
    )
    return _read_rates(scheduler)


def _build_optimizer(rate: float) -> torch.optim.Optimizer:
    return torch.optim.SGD([torch.zeros(1)], lr=rate)


def _read_rates(scheduler: Any) -> Rates:
    """Both trainers advance their scheduler after the update, so step 1 has the rate of position 0."""
    [peak] = scheduler.base_lrs
    [factor] = scheduler.lr_lambdas
    return lambda step: float(peak * factor(step - 1))
