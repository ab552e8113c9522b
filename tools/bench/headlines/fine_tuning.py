"""SFT, DPO and RLOO as whole commands against a script with TRL, on the same batches in the same order."""

import gzip
import json
import math
import statistics
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import yaml
from tools.bench.headlines.parts import DATA, HERE, MODEL, OFFLINE, compile_kernels
from tools.bench.headlines.timing import Setting, Sizes, speed_row, time_sides
from tools.compare.harness import model_folder
from tools.lib.meter import KEEP_FREED_MEMORY, Usage, measure
from tools.lib.program import ROOT, TOKENMILL, Row
from tools.lib.runs import write_yaml

from tokenmill.alignment.examples import shuffle_epoch

METHODS = {
    "sft": ("sft", "sft", {"completion": "chosen"}),
    "dpo": ("dpo", "dpo", {"chosen": "chosen", "rejected": "rejected"}),
    "rloo": ("verifiable-rewards", "policy", {}),
}
"""Method -> its recipe, its job that trains, and the sources of its rows' answers."""
FULL = {"num_answers": 8, "num_samples": 4, "max_new_tokens": 32, "max_characters": 500}
TINY = {"num_answers": 2, "num_samples": 2, "max_new_tokens": 4, "max_characters": 100}
STEPS = {"sft": Sizes(1, 12, "steps"), "dpo": Sizes(1, 16, "steps"), "rloo": Sizes(1, 12, "steps")}
"""The sizes of each method. DPO needs more steps until its start-up is under a quarter of the time."""
TINY_STEPS = Sizes(1, 2, "steps")
SFT_LIMITS = {"at_most": 0.48, "aim": 0.33}
"""The share of TRL's time that a step of SFT may take."""
NUM_SFT_ROUNDS = 3
"""A single round could miss or meet the limit by chance."""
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


def write_job(setting: Setting, method: str, num_steps: int) -> dict[str, Any]:
    """Write the rows of one epoch for our command, and job.json for the peer; return the job."""
    size = TINY if setting.is_tiny else FULL
    rows_per_step = size["num_answers"] // {"sft": 1, "dpo": 2, "rloo": size["num_samples"]}[method]
    rows = read_rows(method, num_steps * rows_per_step, size["max_characters"])
    job: dict[str, Any] = {**size, "method": method, "model": str(model_folder(MODEL)), "learning_rate": 1e-5}
    job["num_steps"] = num_steps
    job["batch_size"] = size["num_answers"] if method == "rloo" else rows_per_step
    job["rows"] = [rows[number] for number in shuffle_epoch(len(rows), 0, 0)]  # as our trainer draws them
    (setting.folder / "job.json").write_text(json.dumps(job))
    (setting.folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (setting.folder / "reward.py").write_text(REWARD)
    return job


def run_own(setting: Setting, method: str, num_steps: int) -> tuple[Usage, list[float]]:
    """Return the usage of our command, and each step's loss, or for RLOO its mean length of an answer."""
    job = write_job(setting, method, num_steps)
    out = setting.folder / "out"
    command = [*OFFLINE, "CUDA_VISIBLE_DEVICES=", TOKENMILL, "run", write_recipe(job, setting.folder)]
    command += ["--workers=1", "--model", job["model"], "--data=rows.jsonl", "--run-dir", out]
    if method == "rloo":
        command.append("--reward=reward.py:vowels")
    usage = measure(command, out)
    [metrics] = out.glob(f"jobs/{METHODS[method][1]}-*/data/metrics/metrics*.jsonl")
    key = "length" if method == "rloo" else "loss"
    records = map(json.loads, metrics.read_text().splitlines())
    return usage, [record[key] for record in records if key in record]


def run_peer(setting: Setting, method: str, num_steps: int) -> tuple[Usage, list[float]]:
    """Return the usage of TRL's script, and the same values as ``run_own``."""
    write_job(setting, method, num_steps)
    out = setting.folder / "out"
    script = [setting.peers / "trl/bin/python", HERE / "trl_peer.py"]
    usage = measure([*OFFLINE, *KEEP_FREED_MEMORY, *script], out)
    return usage, json.loads((out / "steps.json").read_text())


def is_same_work(method: str, ours: list[float], theirs: list[float]) -> bool:
    """Return whether the losses of all steps agree, or for RLOO the lengths of the answers."""
    if not ours or len(ours) != len(theirs):
        return False
    if method == "rloo":
        return math.isclose(statistics.mean(ours), statistics.mean(theirs), rel_tol=MAX_LENGTH_DIFFERENCE)
    return all(math.isclose(*pair, rel_tol=MAX_LOSS_DIFFERENCE) for pair in zip(ours, theirs, strict=True))


def measure_method(method: str, setting: Setting) -> Iterator[Row]:
    """Yield the row of one method."""
    compile_kernels(METHODS[method][0])
    sizes = TINY_STEPS if setting.is_tiny else STEPS[method]
    is_limited = method == "sft" and not setting.is_tiny
    sides = [partial(run, setting, method) for run in (run_own, run_peer)]
    own, peer = time_sides(sides, sizes, NUM_SFT_ROUNDS if is_limited else 1)
    work = f"{method.upper()} at 135M parameters, {sizes.large} steps"
    is_comparable = is_same_work(method, own.result, peer.result)
    limits = SFT_LIMITS if is_limited else {}
    yield speed_row(work, own, peer, setting, is_same_work=is_comparable, **limits)
