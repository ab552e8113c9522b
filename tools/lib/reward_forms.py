"""Reward functions in the forms of TRL's manual, which record their arguments, and a model's files for them.

tokenmill and TRL both import this file, so it imports neither.
"""

import asyncio
import json
from typing import Any

import tokenizers

TEMPLATE = (
    "{# reasons in [THINK] #}{% for each in messages %}[INST]{{ each.content }}[/INST]{% endfor %}"
    "{% if add_generation_prompt %}A:{% endif %}"
)
RESPONSE_TEMPLATE = {
    "defaults": {"role": "assistant"},
    "start_anchor": "[/INST]A:",
    "fields": {
        "reasoning_content": {"open": "[THINK]", "close": "[/THINK]", "content": "text"},
        "content": {"close": "</s>", "content": "text"},
    },
}
COMPLETIONS = ("[THINK]Perhaps 4[/THINK]7 it is</s>", "It is 8</s>")
NUM_STEPS = 2
CASES = ("texts", "messages", "parsed messages")
CALLS: list[dict[str, Any]] = []
"""A record for each function, step and completion."""


def build_tokenizer() -> tokenizers.Tokenizer:
    """Return a tokenizer of bytes, in which special tokens mark the reasoning, as in Mistral's."""
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    made = tokenizers.Tokenizer(tokenizers.models.BPE({each: n for n, each in enumerate(alphabet)}, []))
    made.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    made.decoder = tokenizers.decoders.ByteLevel()
    made.add_special_tokens(["</s>", "[INST]", "[/INST]", "[THINK]", "[/THINK]"])
    return made


def build_rows(case: str) -> list[dict[str, Any]]:
    """Return the rows of a case."""
    rows = []
    for text, task in (("3 + 4?", "math"), ("Sort it.", "coding")):
        prompt = text if case == "texts" else [{"role": "user", "content": text}]
        rows.append({"prompt": prompt, "ground_truth": "7", "task": task})
    return rows


def build_completions(case: str) -> list[list[int]]:
    """Return the ids of the completions of each prompt; only a described model has reasoning."""
    texts = COMPLETIONS if case == "parsed messages" else ("7 it is</s>", COMPLETIONS[1])
    return [build_tokenizer().encode(text).ids for text in texts]


def _record(function: str, **given: Any) -> None:
    state = given["trainer_state"]
    progress = [state.global_step, state.max_steps, float(state.epoch), state.num_train_epochs]
    lists = {name: value for name, value in given.items() if isinstance(value, list)}
    for values in zip(*lists.values(), strict=True):
        own = json.loads(json.dumps(dict(zip(lists, values, strict=True))))
        CALLS.append({"function": function, "names": sorted(given), "progress": progress, **own})


def length(completion_ids: list[list[int]], **kwargs: Any) -> list[float]:
    """Reward longer completions."""
    _record("length", completion_ids=completion_ids, **kwargs)
    return [float(len(ids)) for ids in completion_ids]


def of_task(completions: list[Any], ground_truth: list[str], task: list[str], **kwargs: Any) -> list[Any]:
    """Compare with a column, for the rows of one task."""
    _record("of_task", completions=completions, ground_truth=ground_truth, task=task, **kwargs)
    texts = [each if isinstance(each, str) else each[0]["content"] for each in completions]
    rows = zip(texts, ground_truth, task, strict=True)
    return [float(text.startswith(truth)) if kind == "math" else None for text, truth, kind in rows]


async def waits(prompts: list[Any], completions: list[Any], **kwargs: Any) -> list[float]:
    """Wait, as for a server."""
    await asyncio.sleep(0)
    _record("waits", prompts=prompts, completions=completions, **kwargs)
    return [1.0] * len(completions)


def logs(completions: list[Any], log_extra: Any = None, log_metric: Any = None, **kwargs: Any) -> list[float]:
    """Log a column and a metric, and follow a schedule."""
    _record("logs", completions=completions, log_extra=log_extra, log_metric=log_metric, **kwargs)
    step = kwargs["trainer_state"].global_step
    log_extra("size", [len(ids) for ids in kwargs["completion_ids"]])
    log_metric("stage", step)
    log_metric("stage", step + 1)
    return [float(step)] * len(completions)


FUNCTIONS = (length, of_task, waits, logs)
