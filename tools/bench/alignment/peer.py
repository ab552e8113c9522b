"""TRL's side of tools.bench.alignment: one training, whose figures are the last line."""

import json
import resource
import sys
import time
from collections.abc import Mapping
from typing import Any

import datasets
import torch
import transformers
import trl


class Clock(transformers.TrainerCallback):
    """Notes the CPU time at the end of every step."""

    def __init__(self) -> None:
        self.ends: list[float] = []

    def on_step_end(self, *_: Any, **__: Any) -> None:
        """Note it."""
        self.ends.append(time.process_time())


def vowels(completions: list[Any], **_: Any) -> list[float]:
    """The share of letters that are e or o."""
    return [sum(map(each["content"].count, "eo")) / max(1, len(each["content"])) for [each] in completions]


def measure(job: Mapping[str, Any]) -> dict[str, float]:
    """Train with TRL's defaults, but in float32."""
    torch.set_num_threads(1)
    options = {"output_dir": job["folder"], "max_steps": job["steps"], "use_cpu": True, "bf16": False}
    options |= {"save_strategy": "no", "report_to": "none", "logging_steps": 1, "disable_tqdm": True}
    options |= {"per_device_train_batch_size": job["batch_size"], "model_init_kwargs": {"dtype": "float32"}}
    options |= {"gradient_checkpointing": job["recompute"]}
    clock, name = Clock(), job["method"].upper()
    arguments = {"train_dataset": datasets.Dataset.from_list(job["rows"]), "callbacks": [clock]}
    if name == "RLOO":
        options |= {"num_generations": 4, "max_completion_length": job["new_tokens"]}
        arguments["reward_funcs"] = vowels
    trainer = getattr(trl, f"{name}Trainer")(
        job["model"], args=getattr(trl, f"{name}Config")(**options), **arguments
    )
    trainer.train()
    return {
        "seconds": (clock.ends[-1] - clock.ends[0]) / (job["steps"] - 1),
        "bytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024,
        "first_loss": trainer.state.log_history[0]["loss"],
        "length": trainer.state.log_history[-2].get("completions/mean_length", 0),
    }


if __name__ == "__main__":
    print(json.dumps(measure(json.load(sys.stdin))))
