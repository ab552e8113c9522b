"""The side of TRL and open-r1 in tools.compare.open_r1."""

import ast
import json
import sys
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path
from typing import Any
from unittest import mock

import datasets
import torch
import transformers
import trl

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from tools.compare.converted_trainings.peer import write_model


def write_wider_model(folder: Path) -> None:
    """Write a model whose matrices are large enough for 8-bit moments."""
    write_model(folder)
    config = transformers.AutoConfig.from_pretrained(folder, intermediate_size=256)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)


def load_rewards(checkout: Path) -> dict[str, Any]:
    """Return open-r1's functions, without importing its clients of services that run code."""
    tree = ast.parse((checkout / "src/open_r1/rewards.py").read_text())
    tree.body = [each for each in tree.body if not (isinstance(each, ast.ImportFrom) and each.level)]
    names: dict[str, Any] = {"print": lambda *_: None}
    exec(compile(tree, "rewards.py", "exec"), names)  # noqa: S102 - the checkout is the oracle
    return {name: names[f"{name}_reward"] for name in ("accuracy", "format", "tag_count")}


class GivenOrder(torch.utils.data.Sampler[int]):
    """One of TRL's samplers, over the permutations of tokenmill."""

    def __init__(self, sampler: Any, orders: list[list[int]]) -> None:
        self.sampler = sampler
        self.orders = iter(orders)

    def __len__(self) -> int:
        return len(self.sampler)

    def __iter__(self) -> Iterator[int]:
        order = next(self.orders)
        yield from (order[place] for place in self.sampler)


def train(folder: Path, rewards: dict[str, Any]) -> None:
    """Train as open-r1's scripts do, and write the records of the steps."""
    given = json.loads((folder / "peer.json").read_text())
    config, rows, kind = given["config"], given["rows"], given["trainer"].upper()
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder.parent / "model")
    tokenizer.chat_template = config.get("chat_template", tokenizer.chat_template)
    config |= {"output_dir": str(folder / "trl"), "shuffle_dataset": False, "log_completions": False}
    more = {}
    if kind == "GRPO":
        more["reward_funcs"] = [rewards[name] for name in config["reward_funcs"]]
        system = {"role": "system", "content": config["system_prompt"]}
        for row in rows:
            row["prompt"] = [system, {"role": "user", "content": row[config["dataset_prompt_column"]]}]
            del row["messages"]
        num_prompts = len(given["shuffles"][0]) // config["num_generations"]
        config["max_steps"] = len(rows) // num_prompts * config["num_train_epochs"]
    else:
        config["warmup_steps"] = config.pop("warmup_ratio")
    options = getattr(trl, f"{kind}Config")
    trainer = getattr(trl, f"{kind}Trainer")(
        model=str(folder.parent / "model"),
        args=options(**{each.name: config[each.name] for each in fields(options) if each.name in config}),
        train_dataset=datasets.Dataset.from_list(rows),
        processing_class=tokenizer,
        **more,
    )
    sampler = trainer._get_train_sampler() if kind == "GRPO" else range(len(rows))
    trainer._get_train_sampler = mock.Mock(return_value=GivenOrder(sampler, given["orders"]))
    answers = trl.trainer.utils.pad(list(map(torch.tensor, given["answers"])), tokenizer.pad_token_id)
    trainer.model.generate = lambda ids, **_: torch.cat([ids, answers.repeat(len(ids) // len(answers), 1)], 1)
    with mock.patch.object(torch, "randperm", side_effect=map(torch.tensor, given["shuffles"])):
        trainer.train()
    steps = [each for each in trainer.state.log_history if "loss" in each]
    (folder / "steps.json").write_text(json.dumps(steps))


def main(part: str, work: Path, checkout: Path = Path()) -> None:
    """Write the model, the steps of sft, or those of grpo with the scores."""
    if part == "model":
        write_wider_model(work / "model")
        return
    rewards = load_rewards(checkout) if part == "grpo" else {}
    for path in sorted(work.glob("*/peer.json")):
        if json.loads(path.read_text())["trainer"] == part:
            train(path.parent, rewards)
    if part == "sft":
        return
    texts, solutions = zip(*json.loads((work / "texts.json").read_text()), strict=True)
    completions = [[{"content": text}] for text in texts]
    scores = {name: function(completions, solution=solutions) for name, function in rewards.items()}
    (work / "scores.json").write_text(json.dumps(scores))


if __name__ == "__main__":
    main(sys.argv[1], *map(Path, sys.argv[2:]))
