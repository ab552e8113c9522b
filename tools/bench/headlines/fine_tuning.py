"""SFT, DPO and RLOO as whole commands against a script with TRL, on the same batches in the same order."""

import gzip
import json
import math
import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml
from tools.bench.headlines.parts import DATA, HERE, MODEL, OFFLINE, Setting, compile_kernels, speed_row
from tools.compare.harness import model_folder
from tools.lib.meter import KEEP_FREED_MEMORY, measure
from tools.lib.program import ROOT, TOKENMILL, Row
from tools.lib.runs import write_yaml

from tokenmill.alignment.examples import shuffle_epoch

METHODS = {
    "sft": ("sft", "sft", {"completion": "chosen"}),
    "dpo": ("dpo", "dpo", {"chosen": "chosen", "rejected": "rejected"}),
    "rloo": ("verifiable-rewards", "policy", {}),
}
"""Method -> its recipe, its job that trains, and the sources of its rows' answers."""
FULL = {"num_steps": 4, "num_answers": 8, "num_samples": 4, "max_new_tokens": 32, "max_characters": 500}
TINY = {"num_steps": 2, "num_answers": 2, "num_samples": 2, "max_new_tokens": 4, "max_characters": 100}
MAX_LOSS_DIFFERENCE = 0.01
MAX_LENGTH_DIFFERENCE = 0.15
"""Each side samples its own answers, so only their mean lengths are compared."""
REWARD = """
def vowels(completions, **_):
    return [sum(map(turn["content"].count, "eo")) / 10 for [turn] in completions]
"""


def read_rows(method: str, num_rows: int, max_characters: int) -> list[dict[str, Any]]:
    """Return the first short rows with distinct prompts, in TRL's conversational format."""
    rows: dict[str, dict[str, Any]] = {}
    with gzip.open(DATA / "alignment/preferences.jsonl.gz") as file:
        for pair in map(json.loads, file):
            if len(pair["prompt"]) + max(len(pair["chosen"]), len(pair["rejected"])) > max_characters:
                continue
            row = {"prompt": [{"role": "user", "content": pair["prompt"]}]}
            for name, source in METHODS[method][2].items():
                row[name] = [{"role": "assistant", "content": pair[source]}]
            rows.setdefault(pair["prompt"], row)
    return list(rows.values())[:num_rows]


def write_recipe(job: dict[str, Any], folder: Path) -> Path:
    """Write the shipped recipe with the settings of trl_peer.py, which evaluates nothing."""
    name, training, _ = METHODS[job["method"]]
    recipe = yaml.safe_load((ROOT / f"configs/recipes/{name}.yaml").read_bytes())
    recipe["jobs"].pop("compare", None)
    recipe["jobs"]["examples"]["config"].update(heldout_share=0)
    config = recipe["jobs"][training]["config"]
    config.update({key: job[key] for key in ("num_steps", "batch_size", "learning_rate")})
    config.update(schedule="constant", optimizer={"beta2": 0.999, "weight_decay": 0})
    config.update(num_threads=1, dtype="float32", heldout_examples=0, check_general_ability=False)
    if job["method"] == "rloo":
        config.update(
            method="rloo", beta=0.05, num_samples=job["num_samples"], max_new_tokens=job["max_new_tokens"]
        )
    else:
        recipe["jobs"]["examples"]["config"].update(loss_on="completion")
    return write_yaml(folder / "recipe.yaml", recipe)


def measure_method(setting: Setting, method: str, size: dict[str, int]) -> Row:
    """Return the row of one epoch on both sides."""
    folder = setting.folder
    out = folder / "out"
    rows_per_step = size["num_answers"] // {"sft": 1, "dpo": 2, "rloo": size["num_samples"]}[method]
    rows = read_rows(method, size["num_steps"] * rows_per_step, size["max_characters"])
    job: dict[str, Any] = {**size, "method": method, "model": str(model_folder(MODEL)), "learning_rate": 1e-5}
    job["batch_size"] = size["num_answers"] if method == "rloo" else rows_per_step
    job["rows"] = [rows[number] for number in shuffle_epoch(len(rows), 0, 0)]  # as our trainer draws them
    (folder / "job.json").write_text(json.dumps(job))
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    command = [*OFFLINE, "CUDA_VISIBLE_DEVICES=", TOKENMILL, "run", write_recipe(job, folder), "--workers=1"]
    command += ["--model", job["model"], "--data=rows.jsonl", "--run-dir", out]
    if method == "rloo":
        (folder / "reward.py").write_text(REWARD)
        command.append("--reward=reward.py:vowels")

    own = measure(command, out)
    [metrics] = out.glob(f"jobs/{METHODS[method][1]}-*/data/metrics/metrics*.jsonl")
    key = "length" if method == "rloo" else "loss"
    ours = [record[key] for record in map(json.loads, metrics.read_text().splitlines()) if key in record]
    peer = measure(
        [*OFFLINE, *KEEP_FREED_MEMORY, setting.peers / "trl/bin/python", HERE / "trl_peer.py"], out
    )
    theirs = json.loads((out / "steps.json").read_text())

    work = f"{method.upper()} at 135M parameters, {size['num_steps']} steps"
    fields = {"peak_mb": [own.peak_mb, peer.peak_mb], "checked": {key: [ours, theirs]}}
    return speed_row(work, own.seconds, peer.seconds, ok=is_same_work(method, ours, theirs), **fields)


def is_same_work(method: str, ours: list[float], theirs: list[float]) -> bool:
    """Return whether the losses of all steps agree, or for RLOO the lengths of the answers."""
    if not ours or len(ours) != len(theirs):
        return False
    if method == "rloo":
        return math.isclose(statistics.mean(ours), statistics.mean(theirs), rel_tol=MAX_LENGTH_DIFFERENCE)
    return all(math.isclose(*pair, rel_tol=MAX_LOSS_DIFFERENCE) for pair in zip(ours, theirs, strict=True))


def measure_methods(setting: Setting) -> Iterator[Row]:
    """Yield the rows of all methods."""
    compile_kernels(*(recipe for recipe, _, _ in METHODS.values()))
    if not setting.is_tiny:
        measure_method(setting, "rloo", TINY)  # the warm-up: this method samples, scores and trains
    for method in METHODS:
        yield measure_method(setting, method, TINY if setting.is_tiny else FULL)
