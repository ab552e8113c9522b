"""The side of TRL and open-r1 in tools/compare/open_r1."""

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
from converted_trainings_peer import write_model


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
    config |= {"warmup_steps": config.pop("warmup_ratio"), "output_dir": str(folder / "trl")}
    config |= {"train_sampling_strategy": "sequential", "shuffle_dataset": False, "log_completions": False}
    more = {}
    if kind == "GRPO":
        more["reward_funcs"] = [rewards[name] for name in config["reward_funcs"]]
        system = {"role": "system", "content": config["system_prompt"]}
        for row in rows:
            row["prompt"] = [system, {"role": "user", "content": row[config["dataset_prompt_column"]]}]
            del row["messages"]
    options = getattr(trl, f"{kind}Config")
    trainer = getattr(trl, f"{kind}Trainer")(
        model=str(folder.parent / "model"),
        args=options(**{each.name: config[each.name] for each in fields(options) if each.name in config}),
        train_dataset=datasets.Dataset.from_list(rows),
        processing_class=tokenizer,
        **more,
    )
    trainer._get_train_sampler = mock.Mock(
        return_value=GivenOrder(trainer._get_train_sampler(), given["orders"])
    )
    if kind == "GRPO":
        give_answers(trainer, given["answers"], config["max_prompt_length"])
    trainer.train()
    steps = [each for each in trainer.state.log_history if "loss" in each]
    (folder / "steps.json").write_text(json.dumps(steps))


def give_answers(trainer: Any, answers: list[list[int]], max_prompt_length: int) -> None:
    """Replace the sampling, and cut prompts as TRL did while it had that option."""
    tokenize = trainer._tokenize_prompts

    def cut(prompts: Any) -> tuple[Any, ...]:
        ids, *rest = tokenize(prompts)
        return [each[-max_prompt_length:] for each in ids], *rest

    trainer._tokenize_prompts = cut
    trainer._generate_single_turn = lambda ids, *_, **__: (answers * (len(ids) // len(answers)), None, None)


def main(work: Path, checkout: Path | None = None) -> None:
    """Write the model; or, given open-r1, the scores and the steps."""
    if checkout is None:
        write_wider_model(work / "model")
        return
    rewards = load_rewards(checkout)
    for path in sorted(work.glob("*/peer.json")):
        train(path.parent, rewards)
    texts, solutions = zip(*json.loads((work / "texts.json").read_text()), strict=True)
    completions = [[{"content": text}] for text in texts]
    scores = {name: function(completions, solution=solutions) for name, function in rewards.items()}
    (work / "scores.json").write_text(json.dumps(scores))


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
