"""Check that published configs, converted by `tokenmill convert`, train as they do in TRL's own trainers.

    python -m venv PEER && PEER/bin/pip install trl==1.20.0 peft
    git clone https://github.com/huggingface/alignment-handbook
    python -m tools.compare.converted_trainings alignment-handbook --peer PEER/bin/python

Both sides read the same config, in which `shrink` has put a tiny model and rows for ten steps. TRL gets the
rows in tokenmill's order, and tokenmill's initial adapter. It renders, tokenizes and truncates them itself.

With packing, TRL gets the rows in the file's order, shuffles and packs them itself, and counts the steps of
the five epochs. Only the permutation of each epoch is tokenmill's. Its `pack_dataset` also packs the lengths
of the paragraphs in the manual, or of the lines of --lengths, which must give the same sequences.
"""

import itertools
import json
import random
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import yaml
from tools.lib.program import ROOT, TOKENMILL, Row, new_parser, new_row, report, work_folder

from tokenmill import Run
from tokenmill.alignment.configs import OfflineConfig
from tokenmill.alignment.examples import shuffle_epoch
from tokenmill.alignment.packed_batches import pack_examples

PEER = Path(__file__).resolve().with_name("peer.py")
CASES = {
    "SFT": ("sft", "recipes/zephyr-7b-beta/sft/config_full.yaml"),
    "LoRA": ("sft", "recipes/zephyr-7b-beta/sft/config_qlora.yaml"),
    "DPO": ("dpo", "recipes/zephyr-7b-beta/dpo/config_full.yaml"),
    "APO": ("dpo", "recipes/smollm3/dpo/apo.yaml"),
    "packed-mid": ("sft", "recipes/smollm3/sft/mid.yaml"),
    "packed-SFT": ("sft", "recipes/smollm3/sft/sft.yaml"),
}
NUM_STEPS = 10
PACKED_ROWS = 30
"""They fill one step and a part of the next, in each of five epochs."""
WORDS = ("river", "stone", "light", "garden", "window", "paper", "summer")
LEFT_OUT = (
    *("model_revision", "dataset_mixture", "dataset_num_proc", "push_to_hub", "hub_model_id", "do_eval"),
    *("attn_implementation", "padding_free", "use_liger_kernel", "load_in_4bit"),  # these need a GPU
    *("max_seq_length", "max_prompt_length", "overwrite_output_dir"),  # TRL no longer has these
)


def shrink(config: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Return a config for a CPU. Epochs, schedule, optimizer, template, adapters and loss stay."""
    small = {key: value for key, value in config.items() if key not in LEFT_OUT}
    small |= {"model_name_or_path": str(folder.parent / "model"), "dataset_name": str(folder / "rows.jsonl")}
    small |= {"torch_dtype": "float32", "bf16": False, "max_length": 100, "truncation_mode": "keep_start"}
    small |= {"eval_strategy": "no", "save_strategy": "no", "report_to": "none", "logging_steps": 1}
    small["use_cpu"] = True
    # At the published rates, ten steps would change a loss too little to tell two optimizers apart.
    small["learning_rate"] = 0.01
    if config.get("packing"):
        # Several rows have to fit a sequence, and the template with tools writes a long system prompt.
        small["max_length"] = 1024 if config.get("assistant_only_loss") else 400
        small |= {"per_device_train_batch_size": 5, "shuffle_dataset": True, "dataset_num_proc": 2}
        del small["eos_token"]  # the tiny model has only its own
        small["chat_template"] = config["chat_template"].replace(config["eos_token"], "</s>")
    return small | ({"lora_dropout": 0.0} if config.get("use_peft") else {})


def make_rows(trainer: str, count: int) -> Iterator[dict[str, Any]]:
    """Yield rows of many lengths, some beyond the limit."""
    draw = random.Random(0)

    def turn(role: str, words: tuple[str, ...]) -> dict[str, str]:
        return {"role": role, "content": " ".join(draw.choices(words, k=draw.randint(1, 12)))}

    for number in range(count):
        first = [{"role": "user", "content": f"say {number}"}]
        chosen = [*first, turn("assistant", WORDS[:4])]
        if trainer == "dpo":
            yield {"chosen": chosen, "rejected": [*first, turn("assistant", WORDS[4:])]}
        else:
            yield {"messages": chosen + [turn("user", WORDS), turn("assistant", WORDS)] * (number % 2)}


def tokenmill(folder: Path, *arguments: str) -> None:
    """Run the command in a folder."""
    subprocess.run([TOKENMILL, *arguments], cwd=folder, check=True, stdout=sys.stderr)


def train(folder: Path, trainer: str, published: Path) -> list[dict[str, Any]]:
    """Convert a config and run the recipe; writes the peer's inputs, and returns the records of the steps."""
    folder.mkdir(exist_ok=True)
    config = shrink(yaml.safe_load(published.read_text()), folder)
    batch_size = config["per_device_train_batch_size"] * config["gradient_accumulation_steps"]
    rows = list(make_rows(trainer, PACKED_ROWS if config.get("packing") else NUM_STEPS * batch_size))
    if config.get("assistant_only_loss"):
        rows = [row | {"chat_template_kwargs": {"enable_thinking": False}} for row in rows]
    (folder / "config.yaml").write_text(yaml.safe_dump(config))
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (folder / "recipe.yaml").unlink(missing_ok=True)
    tokenmill(folder, "convert", "config.yaml", "--gpus=1", f"--trainer={trainer}", "--output=recipe.yaml")
    run = ["run", "recipe.yaml"]
    if config.get("use_peft"):  # the first step has the rate 0
        tokenmill(folder, *run, "--steps=1", "--output-dir=start")
        adapter = Path(Run(folder / "start").outputs(trainer, "adapter")[0]).parent
        shutil.copytree(adapter, folder / "adapter", dirs_exist_ok=True)
    tokenmill(folder, *run, "--output-dir=run")
    if not config.get("packing"):
        rows = [rows[number] for number in shuffle_epoch(len(rows), config["seed"], 0)]
    (folder / "peer.json").write_text(json.dumps({"trainer": trainer, "config": config, "rows": rows}))
    return [each for each in Run(folder / "run").metrics(trainer) if "loss" in each]


def compare(folder: Path, ours: list[dict[str, Any]]) -> Iterator[Row]:
    """Yield the largest differences over the steps."""
    theirs = json.loads((folder / "steps.json").read_text())
    assert len(ours) == len(theirs) == NUM_STEPS, (folder.name, len(ours), len(theirs))
    fall = theirs[0]["loss"] - theirs[-1]["loss"]
    yield new_row(f"{folder.name}, fall of TRL's loss", fall, "loss", 3, at_least=0.1)
    for name, limit in (("loss", 1e-4), ("learning_rate", 1e-12)):
        worst = max(abs(own[name] - other[name]) for own, other in zip(ours, theirs, strict=True))
        yield new_row(f"{folder.name}, {name}", worst, "largest difference", at_most=limit)


def compare_sequences(work: Path, peer: str, files: list[Path]) -> Iterator[Row]:
    """Yield the number of sequences that differ from those of TRL, with a token for every four bytes."""
    texts = [line for file in files for line in file.read_bytes().splitlines()]
    pages = sorted((ROOT / "docs").rglob("*.md"))
    texts = texts or [text for page in pages for text in page.read_bytes().split(b"\n\n")]
    lengths = [2 + len(text) // 4 for text in texts]
    cases = [(256, 1, False), (2048, 3, True), (32768, 1, True), (65536, 2, False)]
    (work / "lengths.json").write_text(json.dumps({"lengths": lengths, "cases": cases}))
    subprocess.run([peer, PEER, "pack", work], check=True, stdout=sys.stderr)
    packed = json.loads((work / "sequences.json").read_text())
    for (limit, num_parts, shuffle), theirs in zip(cases, packed, strict=True):
        config = OfflineConfig(batch_sequences=1, packing_parts=num_parts, packing_shuffle=shuffle, seed=42)
        ours = pack_examples(np.minimum(lengths, limit), limit, config)
        count = sum(own != other for own, other in itertools.zip_longest(ours, theirs))
        name = f"{len(lengths):,} rows in {len(theirs):,} sequences of {limit}"
        yield new_row(name, count, "other sequences", at_most=0)


def main() -> int:
    """Compare; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("handbook", type=Path, help="a checkout of huggingface/alignment-handbook")
    parser.add_argument("--peer", required=True, help="Python with trl and peft")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--lengths", nargs="+", type=Path, default=[], help="files with a row in each line")
    parser.add_argument("--work", type=Path, help="a folder that is kept")
    options = parser.parse_args()
    with work_folder(options.work) as work:
        if not (work / "model").exists():
            subprocess.run([options.peer, PEER, "model", work / "model"], check=True)
        ours = {
            work / name: train(work / name, trainer, options.handbook / path)
            for name, (trainer, path) in CASES.items()
            if name in options.cases
        }
        subprocess.run([options.peer, PEER, "train", *ours], check=True, stdout=sys.stderr)
        rows = [row for folder, records in ours.items() for row in compare(folder, records)]
        if any(name.startswith("packed") for name in options.cases):
            rows += compare_sequences(work, options.peer, options.lengths)
    return report("compare_converted_trainings", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
