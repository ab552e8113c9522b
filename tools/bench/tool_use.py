"""Teach a very small model to use a calculator, by the recipes sft and tool-use, and measure its accuracy.

    python -m tools.bench.tool_use --work FOLDER
    tokenmill serve FOLDER/tool-use

The model begins with random weights, and multiplies numbers of two digits. Half of SFT's conversations call
the calculator; the others give the product at once, which so small a model cannot learn. Reinforcement
learning has to find out that calling pays. Accuracy is that of sampled answers to held-out questions.

Results:

The program teaches a two-layer model to multiply with a calculator, on one CPU core. After SFT, in which half
of the conversations call the calculator, 41 ± 7 % of the sampled answers to 104 held-out questions are right.
After 40 steps of `tool-use`, 87 ± 5 % are right.
"""

import json
import math
import random
import subprocess
import sys
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from tools.lib.alignment_jobs import write_rows
from tools.lib.program import TOKENMILL, Row, new_parser, new_row, report, work_folder

from tokenmill import checkpoint, values
from tokenmill.alignment.preparing.templates import PLAIN_TEMPLATE
from tokenmill.alignment.reinforcement.calculator import calculate
from tokenmill.alignment.reinforcement.environments import schema_of
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.prompts import conversation_ids
from tokenmill.tokens.special import TEMPLATE_NAME
from tokenmill.tokens.tokenizer import Tokenizer, train

NUM_CONVERSATIONS, NUM_PROBLEMS = 6000, 2000
TOOLS = [schema_of("calculate", calculate)]


def conversation(one: int, other: int, *, calls: bool) -> dict[str, Any]:
    """A row for SFT."""
    call = {"name": "calculate", "arguments": {"expression": f"{one} * {other}"}}
    middle = [
        {"role": "assistant", "tool_calls": [{"type": "function", "function": call}]},
        {"role": "tool", "name": "calculate", "content": str(one * other)},
    ]
    question, answer = f"What is {one} * {other}?", f"It is {one * other}."
    messages = [
        {"role": "user", "content": question},
        *middle * calls,
        {"role": "assistant", "content": answer},
    ]
    return {"messages": messages, "tools": TOOLS}


def write_inputs(work: Path) -> None:
    """Write the rows of both trainings, a tokenizer and a model."""
    pairs = [(one, other) for one in range(10, 100) for other in range(10, 100)]
    random.Random(0).shuffle(pairs)
    rows = [conversation(*pair, calls=bool(n % 2)) for n, pair in enumerate(pairs[:NUM_CONVERSATIONS])]
    write_rows(work / "conversations.jsonl", rows)
    problems = [{"question": f"What is {a} * {b}?", "answer": a * b} for a, b in pairs[-NUM_PROBLEMS:]]
    write_rows(work / "problems.jsonl", problems)
    letters = Tokenizer(train(["a"], vocab_size=257).data, files={TEMPLATE_NAME: PLAIN_TEMPLATE.encode()})
    chats = [Chat.read(row["messages"], TOOLS) for row in rows[:20]]
    texts = [letters.decode(conversation_ids(letters, chat), skip_special=True) for chat in chats]
    tokenizer = train(texts, vocab_size=512)
    (work / "tokenizer.json").write_bytes(tokenizer.data)
    sizes = replace(preset("pico", tokenizer.vocab_size), hidden_size=64, head_dim=16, num_layers=2)
    sizes = replace(sizes, intermediate_size=128, num_kv_heads=4)
    torch.manual_seed(0)
    boxes = {
        f"model.{name}": checkpoint.Box.whole(
            0.06 * torch.randn(each.shape) if each.ndim > 1 else torch.ones(each.shape)
        )
        for name, each in Transformer(sizes).state_dict().items()
    }
    extra = {"tokenizer_sha256": tokenizer.sha256, "config": {"seq_len": 512}}
    state = checkpoint.State(step=0, consumed_tokens=0, model=values.plain(sizes), extra=extra)
    url = str(work / "model")
    checkpoint.write_index(url, state, [checkpoint.write_shard(url, 0, boxes)])


def run(
    recipe: str, work: Path, inputs: Mapping[str, object], jobs: Mapping[str, Mapping[str, object]]
) -> None:
    """Run a recipe with some inputs, and some options of its jobs."""
    settings = [f"inputs.{name}={work}/{path}" for name, path in inputs.items()]
    settings += [
        f"jobs.{job}.config.{key}={value}" for job, own in jobs.items() for key, value in own.items()
    ]
    command = [TOKENMILL, "run", recipe, f"--run-dir={work / recipe}", "--executor=local", "--quiet"]
    subprocess.run([*command, *(f"--set={each}" for each in settings)], check=True)


def rows_of(work: Path) -> Iterator[Row]:
    """Accuracies of the comparison with which tool-use ends."""
    table = json.loads(next(work.glob("tool-use/latest/compare/comparison/table*")).read_text())
    before, after = (row["reward"] for row in table)
    for name, own in (("sft", before), ("tool-use", after)):
        label = f"accuracy after {name}, ± {100 * own['margin']:.0f}, {table[0]['num_prompts']} questions"
        yield new_row(label, 100 * own["mean"], "%", 1)
    margin = math.hypot(before["margin"], after["margin"]) or math.inf
    yield new_row("gain", (after["mean"] - before["mean"]) / margin, "times its 95 % margin", 1, at_least=1)


def main() -> int:
    """Run, print the rows and the JSON document; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("--sft-steps", type=int, default=1600, help="steps of SFT (1600)")
    parser.add_argument("--steps", type=int, default=40, help="steps of reinforcement learning (40)")
    parser.add_argument("--work", type=Path, help="a folder, which is kept (default: a temporary one)")
    options = parser.parse_args()
    with work_folder(options.work) as work:
        if not (work / "model").exists():
            write_inputs(work)
        inputs = {"model": "model", "tokenizer": "tokenizer.json", "conversations": "conversations.jsonl"}
        sft = {
            "num_steps": options.sft_steps,
            "batch_size": 8,
            "learning_rate": 0.002,
            "microbatch_tokens": 2048,
        }
        run("sft", work, inputs, {"examples": {"chat_template": "plain", "heldout_share": 0.01}, "sft": sft})
        inputs = {
            "model": "sft:sft.checkpoint",
            "tokenizer": "sft:examples.tokenizer",
            "problems": "problems.jsonl",
        }
        policy = {"num_steps": options.steps, "batch_size": 32, "max_new_tokens": 96, "learning_rate": 0.0003}
        run("tool-use", work, inputs, {"policy": policy, "compare": {"num_samples": 2}})
        return report("tool_use", list(rows_of(work)), table=True)


if __name__ == "__main__":
    sys.exit(main())
