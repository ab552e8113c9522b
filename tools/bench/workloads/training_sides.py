"""The sides of the workloads that train. docs/reference/performance.md says how they differ."""

import json
import os
import pickle
import re
import statistics
import sys
from pathlib import Path
from typing import Any

import numpy as np
import yaml
from tools.bench.workloads import inputs
from tools.bench.workloads.model_sides import choose_model, prepare
from tools.bench.workloads.runner import SCRIPTS, Bench, Outcome, within
from tools.lib import meter
from tools.lib.meter import KEEP_FREED_MEMORY
from tools.lib.program import ROOT, shared_data
from tools.lib.runs import output_files, write_yaml
from tools.lib.shakespeare import split

from tokenmill.alignment.examples import shuffle_epoch
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.files.checkpoint_index import read_index, state_of
from tokenmill.run_folder.ledger import JobFolder

SEQ_LEN = 64
BATCH_SIZE = 12
LOG_STEPS = 10
GPT2 = {"intermediate_size": 512, "gated_mlp": False, "activation": "gelu", "norm_kind": "layer"}
MODELS = {"gpt2": GPT2 | {"learned_positions": SEQ_LEN}, "llama": {"intermediate_size": 344}}
"""Changes to the model of ``shakespeare``. Only our LayerNorms have a bias. The Llama is equally large."""
METHODS = {
    "sft": ("sft", "sft", {"completion": "chosen"}),
    "dpo": ("dpo", "dpo", {"chosen": "chosen", "rejected": "rejected"}),
    "rloo": ("verifiable-rewards", "policy", {}),
}
"""Method -> its recipe, its job that trains, and the sources of its rows' answers."""
NUM_ANSWERS = 8
SAMPLING = {"num_samples": 4, "max_new_tokens": 32}
MAX_CHARACTERS = 500
MAX_LENGTH_DIFFERENCE = 0.15
REWARD = """
def vowels(completions, **_):
    return [sum(map(turn["content"].count, "eo")) / 10 for [turn] in completions]
"""


def _read_recipe(name: str) -> Any:
    return yaml.safe_load((ROOT / f"configs/recipes/{name}.yaml").read_bytes())


def _bind_to_one_core() -> list[object]:
    """Return the start of a command of which no thread gets a second core."""
    return ["taskset", "-c", max(os.sched_getaffinity(0))]


@inputs.stored
def shakespeare(folder: Path) -> None:
    """Write the bytes of the text as tokens: by the data jobs of our recipe, and in nanoGPT's format."""
    parts = split(shared_data() / "text/tinyshakespeare.jsonl.gz", folder)
    for name, file_name in (("text", "train.bin"), ("heldout", "val.bin")):
        data = json.loads(parts[name].read_bytes())["text"].encode()
        np.frombuffer(data, dtype=np.uint8).astype(np.uint16).tofile(folder / file_name)
    (folder / "meta.pkl").write_bytes(pickle.dumps({"vocab_size": 257}))
    jobs = _read_recipe("shakespeare")["jobs"]
    del jobs["train"]
    recipe = {"name": "data", "inputs": {name: str(path) for name, path in parts.items()}, "jobs": jobs}
    prepare("run", write_yaml(folder / "data.yaml", recipe), "--run-dir", folder / "run")


def own_pretraining(model: str, is_compiled: bool, bench: Bench, size: int) -> Outcome:
    """Run the training of ``shakespeare``. The result is the number of parameters that it has saved."""
    job = _read_recipe("shakespeare")["jobs"]["train"]
    latest = shakespeare(bench) / "run/latest"
    sources = {name: str(latest.joinpath(*port.split("."))) for name, port in job["inputs"].items()}
    job["inputs"] = {name: name for name in sources}
    job["config"]["model"].update(MODELS[model])
    job["config"]["schedule"]["warmup_steps"] = size // 10
    job["config"].update(parallel={"compile": is_compiled}, num_steps=size, log_every_steps=LOG_STEPS)
    job["config"]["heldout_sequences"] = 4 * BATCH_SIZE  # nanoGPT takes two batches first, and two at the end
    recipe = write_yaml(
        bench.folder / "train.yaml", {"name": "train", "inputs": sources, "jobs": {"train": job}}
    )
    usage = bench.measure(*_bind_to_one_core(), *bench.spell_call("run", recipe, run_dir=bench.out))
    [folder] = bench.out.glob("jobs/train-*")
    index = output_files(JobFolder(str(folder)))["checkpoint/index.json"]
    return usage, TransformerConfig(**state_of(read_index(str(index))).model).num_parameters


def peer_pretraining(is_compiled: bool, bench: Bench, size: int) -> Outcome:
    """Run nanoGPT with the sizes of its README's "I only have a macbook". It takes a step more than asked."""
    flags = {"dataset": shakespeare(bench), "out_dir": bench.out, "device": "cpu", "compile": is_compiled}
    flags |= {"eval_iters": 1, "eval_interval": size - 1, "log_interval": LOG_STEPS, "dropout": 0.0}
    flags |= {"block_size": SEQ_LEN, "batch_size": BATCH_SIZE, "n_layer": 4, "n_head": 4, "n_embd": 128}
    flags |= {"max_iters": size - 1, "lr_decay_iters": size, "warmup_iters": size // 10}
    command = [*KEEP_FREED_MEMORY, "env", "-C", bench.peers / "nanoGPT", *_bind_to_one_core(), sys.executable]
    command += ["train.py", "config/train_shakespeare_char.py"]
    usage = bench.measure(*command, *(f"--{name}={value}" for name, value in flags.items()))
    counts = re.findall(r"parameter tensors: \d+, with ([\d,]+) parameters", usage.stdout)
    return usage, sum(int(count.replace(",", "")) for count in counts)


def train_pipeline(is_own: bool, bench: Bench, size: int) -> Outcome:
    """Train on two ranks with the 1F1B schedule. The result is the loss of every step."""
    from tools.bench.two_ranks import sides  # deferred: it imports torch

    own, peer = sides.build_sides("1F1B", size, bench.folder, bench.peers / "torchtitan/bin/python")
    side = own if is_own else peer
    return meter.measure(*side), sides.read_losses(side)


def has_same_losses(ours: list[float], theirs: list[float]) -> bool:
    """Return whether the losses of two pipelines agree in every step."""
    from tools.bench.two_ranks.sides import MAX_LOSS_DIFFERENCE  # deferred: it imports torch

    return len(ours) == len(theirs) and np.allclose(ours, theirs, rtol=0, atol=MAX_LOSS_DIFFERENCE)


def _write_job(method: str, bench: Bench, num_steps: int) -> dict[str, Any]:
    """Write one epoch of short rows with distinct prompts, and job.json for TRL; return the job."""
    by_prompt: dict[str, dict[str, Any]] = {}
    for pair in inputs.read_rows("alignment/preferences.jsonl.gz"):
        if len(pair["prompt"]) + max(len(pair["chosen"]), len(pair["rejected"])) <= MAX_CHARACTERS:
            row = {"prompt": [{"role": "user", "content": pair["prompt"]}]}
            for name, source in METHODS[method][2].items():
                row[name] = [{"role": "assistant", "content": pair[source]}]
            by_prompt.setdefault(pair["prompt"], row)
    rows_per_step = NUM_ANSWERS // {"sft": 1, "dpo": 2, "rloo": SAMPLING["num_samples"]}[method]
    rows = list(by_prompt.values())[: num_steps * rows_per_step]
    job: dict[str, Any] = {**SAMPLING, "method": method, "model": str(choose_model(bench))}
    job |= {"num_steps": num_steps, "learning_rate": 1e-5}
    job["batch_size"] = NUM_ANSWERS if method == "rloo" else rows_per_step
    job["rows"] = [rows[number] for number in shuffle_epoch(len(rows), 0, 0)]  # as our trainer draws them
    (bench.folder / "job.json").write_text(json.dumps(job))
    (bench.folder / "reward.py").write_text(REWARD)
    inputs.write_rows(bench.folder / "rows.jsonl", rows)
    return job


def own_fine_tuning(method: str, bench: Bench, size: int) -> Outcome:
    """Run a shipped recipe with TRL's settings. The result is each step's loss, or RLOO's mean length."""
    job = _write_job(method, bench, size)
    name, training, _ = METHODS[method]
    recipe = _read_recipe(name)
    recipe["jobs"].pop("compare", None)
    recipe["jobs"]["examples"]["config"].update(heldout_share=0)
    config = recipe["jobs"][training]["config"]
    config.update({key: job[key] for key in ("num_steps", "batch_size", "learning_rate")})
    config.update(schedule="constant", optimizer={"beta2": 0.999, "weight_decay": 0})
    config.update(num_threads=1, dtype="float32", heldout_examples=0, check_general_ability=False)
    options = {"workers": 1, "model": job["model"], "data": "rows.jsonl", "run_dir": bench.out}
    if method == "rloo":
        config.update(method="rloo", beta=0.05, **SAMPLING)
        options["reward"] = "reward.py:vowels"
    else:
        recipe["jobs"]["examples"]["config"].update(loss_on="completion")
    usage = bench.measure(
        *bench.spell_call("run", write_yaml(bench.folder / "recipe.yaml", recipe), **options)
    )
    [metrics] = bench.out.glob(f"jobs/{training}-*/data/metrics/metrics*.jsonl")
    key = "length" if method == "rloo" else "loss"
    return usage, [
        record[key] for record in map(json.loads, metrics.read_text().splitlines()) if key in record
    ]


def peer_fine_tuning(method: str, bench: Bench, size: int) -> Outcome:
    """Run a script with TRL on the same batches in the same order."""
    _write_job(method, bench, size)
    script = [bench.peers / "trl/bin/python", SCRIPTS / "trl_peer.py"]
    usage = bench.measure(*KEEP_FREED_MEMORY, "HF_HUB_OFFLINE=1", *script)
    return usage, json.loads((bench.out / "steps.json").read_text())


def has_similar_lengths(ours: list[float], theirs: list[float]) -> bool:
    """Return whether the answers are about equally long. Each side samples its own answers."""
    return len(ours) == len(theirs) and within(MAX_LENGTH_DIFFERENCE)(
        statistics.mean(ours), statistics.mean(theirs)
    )
