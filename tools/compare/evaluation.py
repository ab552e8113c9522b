"""Compare the evaluation of every item with that of lm-evaluation-harness.

    python -m tools.compare.evaluation SmolLM2-135M-Instruct.Q4_1.gguf --rows FOLDER --peer PEER/bin/python

Both read the same prompts and the same weights in float32. The folder has rows of benchmarks, each file named
after its own: arc_easy.validation.jsonl.gz. Passages of hellaswag without their last word are asked as
LAMBADA's are. The peer's environment has lm-eval==0.4.13, torch and transformers.
"""

import argparse
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tools.lib import evaluation_job as jobs
from tools.lib.program import Row, new_parser, new_row, report, work_folder
from tools.lib.runs import print_versions

from tokenmill.evaluation.tasks.items import Item
from tokenmill.evaluation.tasks.suites import PromptingConfig

BENCHMARKS = (
    "arc_easy",
    "arc_challenge",
    "commonsense_qa",
    "hellaswag",
    "mmlu",
    "openbookqa",
    "piqa",
    "siqa",
    "winogrande",
)
Answers = Mapping[str, Any]


def parse() -> argparse.Namespace:
    """Command-line options."""
    parser = new_parser(__doc__)
    parser.add_argument("model", type=Path, help="a GGUF file")
    parser.add_argument("--rows", type=Path, required=True, help="folder of the benchmarks' rows")
    parser.add_argument("--gsm8k", type=Path, help="rows of GSM8K")
    parser.add_argument("--peer", required=True, help="Python of an environment with lm-eval")
    parser.add_argument("--items", type=int, default=300, help="of each benchmark (%(default)s)")
    parser.add_argument("--problems", type=int, default=100, help="of GSM8K (%(default)s)")
    parser.add_argument("--batch-size", type=int, default=16, help="the peer's (%(default)s)")
    parser.add_argument(
        "--as-chat",
        action="store_true",
        help="by the model's chat template, the peer's --apply_chat_template",
    )
    parser.add_argument("--only", nargs="+", help="names of tasks")
    return parser.parse_args()


def tasks(options: argparse.Namespace, folder: Path) -> list[jobs.Task]:
    """All tasks, their items written."""
    items = {}
    for name in BENCHMARKS:
        [path] = options.rows.glob(f"{name}.validation.*")
        items[name] = jobs.read_items(name, path, PromptingConfig(), options.items)
    items["last_word"] = [last_word(item) for item in items["hellaswag"] if isinstance(item, Item)]
    if options.gsm8k:
        items["gsm8k"] = jobs.read_items(
            "gsm8k", options.gsm8k, PromptingConfig(num_shots=0), options.problems
        )
    chosen = options.only or list(items)
    return [jobs.write_task(name, items[name], folder) for name in chosen]


def last_word(item: Item) -> Item:
    """A passage whose last word is to be guessed."""
    text = (item.query.rstrip() + " " + item.choices[item.gold].strip()).rstrip(".")
    before, last = text.rsplit(" ", 1)
    return Item(id=item.id, task="last_word", prompt_version="", query=before, choices=(f" {last}",), gold=0)


def rows_of(name: str, ours: Answers, theirs: Answers) -> list[Row]:
    """Rows of one task."""
    assert ours.keys() == theirs.keys()
    pairs = [(ours[key], theirs[key]) for key in ours]
    if "text" in pairs[0][0]:
        same = sum(one["text"] == other["text"] for one, other in pairs) / len(pairs)
        for one, other in [pair for pair in pairs if pair[0] != pair[1]][:3]:
            print(f"{name}, ours:  {one['text']!r}\n{name}, peer's: {other['text']!r}")
        return [new_row(f"{name}: same text, of {len(pairs)}", same, "", at_least=0.98)]
    differences = sorted(
        abs(mine - other)
        for one, two in pairs
        for mine, other in zip(one["logprobs"], two["logprobs"], strict=True)
    )
    same = sum(chosen(one) == chosen(two) for one, two in pairs) / len(pairs)
    rows = [
        new_row(f"{name}: largest difference", differences[-1], "nats", at_most=2e-3),
        new_row(f"{name}: median difference", differences[len(differences) // 2], "nats", at_most=5e-4),
        new_row(f"{name}: same choice, of {len(pairs)}", same, "", at_least=0.999),
    ]
    for metric in ("acc", "acc_norm"):
        if metric in pairs[0][1]:
            mine, other = (sum(pair[side][metric] for pair in pairs) / len(pairs) for side in (0, 1))
            rows.append(new_row(f"{name}: {metric}", mine, "", peer=other, at_most=other, at_least=other))
    return rows


def chosen(answer: Answers) -> Any:
    """Index of the best choice; for a single choice, whether greedy decoding generates it."""
    logprobs: Sequence[float] = answer["logprobs"]
    return answer["greedy"] if len(logprobs) == 1 else logprobs.index(max(logprobs))


def main() -> int:
    """Compare, print a table and one JSON object."""
    options = parse()
    print_versions()
    with work_folder() as folder:
        job = jobs.write_model(options.model, folder)
        job |= {"batch_size": options.batch_size, "as_chat": options.as_chat}
        job["tasks"] = tasks(options, folder)
        began = time.monotonic()
        ours, theirs = jobs.both(job, options.peer, folder)
    print(f"{ours['versions']}; peer: {theirs['versions']}; {time.monotonic() - began:.0f} s")
    rows = []
    for name, result in ours["tasks"].items():
        rows += rows_of(name, result["items"], theirs["tasks"][name]["items"])
    return report("compare_evaluation", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
