"""Convert a folder of configs of nanotron and TRL, and check each recipe against its config.

    python -m tools.compare.converted_configs CONFIGS --at-least 50

Each recipe is loaded from its file. Its shapes, batch, steps, optimizer and data are compared with the
config, which is read here without the converter. Learning rates are compared with transformers' schedulers
and with nanotron's formula. Every key must have a verdict. A config counts if all this holds and no key is
lost, as TRL 1.20 or nanotron of April 2026 would train it; for open-r1's GRPO, TRL 0.18.
As in the handbook and open-r1, a config of TRL is in a folder with the name of its trainer.
"""

import contextlib
import io
import json
import math
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import yaml
from tools.lib.program import new_parser, new_row, report, work_folder
from transformers.optimization import get_scheduler

from tokenmill.cli import app
from tokenmill.config.values import build, load_entry
from tokenmill.config.yaml_values import load_yaml
from tokenmill.recipes.draft import paths_of
from tokenmill.recipes.loading import recipe_of_values
from tokenmill.training.schedules.lr import learning_rate

Checks = Iterator[tuple[str, Any, Any]]
"""The name of a quantity, the recipe's value and the config's."""
NUM_TUNING_STEPS = 1237  # stands for the length of data sets that are not here
SHAPES = {
    "hidden_size": "hidden_size",
    "intermediate_size": "intermediate_size",
    "num_layers": "num_hidden_layers",
    "num_heads": "num_attention_heads",
    "num_kv_heads": "num_key_value_heads",
    "norm_eps": "rms_norm_eps",
    "tied_embeddings": "tie_word_embeddings",
    "rope_theta": "rope_theta",
    "sliding_window": "sliding_window_size",
}


def count_gpus(given: Any) -> int:
    """Return the GPUs of one node, less one for vLLM where GRPO's groups are made for that."""
    return 7 if given.get("num_generations", 1) % 7 == 0 else 8


def load_unopened(path: Path) -> Any:
    """Return a recipe whose inputs are as written, so that the buckets which they name are not listed."""
    values = load_yaml(str(path))
    inputs = {name: paths_of(paths) for name, paths in values.mapping["inputs"].items()}
    values.mapping["inputs"] |= {name: None for name, paths in inputs.items() if paths}
    return SimpleNamespace(jobs=recipe_of_values(values, need_inputs=False).jobs, inputs=inputs)


def build_options(recipe: Any, name: str) -> Any:
    """Return the config of a job as its entry gets it."""
    job = next(job for job in recipe.jobs if job.name == name)
    return build(load_entry(job.entry)[1], job.config, name)


def check_nanotron(given: Any, recipe: Any) -> Checks:
    """Compare a pretraining."""
    own = build_options(recipe, "train")
    model, tokens, optimizer = given["model"]["model_config"], given["tokens"], given["optimizer"]
    for ours, theirs in SHAPES.items():
        if model.get(theirs) is not None:
            yield theirs, getattr(own.model, ours), float(model[theirs])
    multiple = given["parallelism"]["tp"] * given["model"].get("make_vocab_size_divisible_by", 1)
    yield "vocabulary", own.model.vocab_size, model["vocab_size"] + -model["vocab_size"] % multiple
    yield "heads", own.model.head_dim * own.model.num_heads, model["hidden_size"]
    yield "RoPE factor", own.model.rope_factor, (model.get("rope_scaling") or {}).get("factor", 1)
    for layer in range(own.model.num_layers):
        lacks_rope = (layer + 1) % (model.get("no_rope_layer") or math.inf) == 0
        yield "layers without RoPE", layer in own.model.no_rope_layers, lacks_rope
    yield from check_experts(model.get("moe_config"), own.model.experts)
    saved = given.get("checkpoints", {})
    resumes = bool(saved.get("resume_checkpoint_path")) and saved.get("load_lr_scheduler", True)
    yield "resumed state", own.start == "state" and "model" in recipe.inputs, resumes
    for job in recipe.jobs:
        if job.entry == "tokenmill.data.tokenize.run":
            yield "end token", build_options(recipe, job.name).append_end_token, False
    if (resumes or "model" not in recipe.inputs) and "std" in given["model"]["init_method"]:
        yield "deviation", own.model.init_std, given["model"]["init_method"]["std"]
    batch = given["parallelism"]["dp"] * tokens["micro_batch_size"] * tokens["batch_accumulation_per_replica"]
    yield "batch", (own.batch_size, own.seq_len), (batch, tokens["sequence_length"])
    yield "steps", own.num_steps, tokens["train_steps"]
    yield "masks", own.mask_documents, model.get("_use_doc_masking", False)
    for name in ("beta1", "beta2", "eps"):
        yield (
            name,
            getattr(own.optimizer, name),
            float(optimizer.get("optimizer_factory", optimizer)[f"adam_{name}"]),
        )
    yield "weight decay", own.optimizer.weight_decay, optimizer["weight_decay"]
    yield "clipping", own.optimizer.max_gradient_norm, optimizer["clip_grad"]
    yield from check_nanotron_rates(optimizer["learning_rate_scheduler"], own)
    for stage in given.get("data_stages", ()):
        start = (stage["start_training_step"] - 1) * batch * tokens["sequence_length"]
        yield from check_stage(stage["data"].get("dataset") or {}, start, own.mixture, recipe.inputs)


def check_experts(given: Any, own: Any) -> Checks:
    """Compare the experts; nanotron neither normalizes their gates nor balances their load."""
    yield "experts", own is None, given is None
    if own and given:
        yield (
            "routing",
            (own.num_experts, own.num_active),
            (given.get("num_experts", 8), given.get("top_k", 2)),
        )
        yield "width of experts", own.intermediate_size, given.get("moe_intermediate_size", 1408)
        yield "shared expert", own.has_shared_gate, given.get("enable_shared_expert", False)
        yield "gates", (own.normalise_gates, own.balance_loss, own.bias_rate), (False, 0, 0)


def check_nanotron_rates(given: Any, own: Any) -> Checks:
    """Compare the rates around each corner of the schedule, and at a hundred steps between."""
    peak, floor = float(given["learning_rate"]), float(given["min_decay_lr"])
    warmup = given["lr_warmup_steps"]
    start = given.get("lr_decay_starting_step") or warmup
    length = given.get("lr_decay_steps") or own.num_steps - warmup
    corners = [
        corner + near for corner in (0, warmup, start, start + length, own.num_steps) for near in (-1, 0, 1)
    ]
    for done in [*corners, *range(0, own.num_steps, 1 + own.num_steps // 100)]:
        share = min(1, max(0, (done - start) / length))
        fallen = {"linear": share, "1-sqrt": share**0.5, "cosine": math.sin(share * math.pi / 2) ** 2}
        rate = (
            peak * done / max(1, warmup)
            if done <= warmup
            else peak - (peak - floor) * fallen[given["lr_decay_style"]]
        )
        if 0 <= done < own.num_steps:
            yield "learning rate", own.learning_rate_at(done + 1), rate


def check_stage(dataset: Any, start: int, mixture: Any, inputs: Any) -> Checks:
    """Compare the weight of each folder in the stage that begins at this token."""
    if isinstance(name := dataset.get("hf_dataset_or_datasets"), str):
        subset, splits = dataset.get("hf_dataset_config_name"), dataset.get("hf_dataset_splits") or "train"
        split = splits if isinstance(splits, str) else splits[0]
        paths = [path for source in mixture for path in inputs[source]]
        if Path(name).is_absolute() and not Path(name).exists():
            yield f"{name} is left to fill in", all(inputs[source] for source in mixture), False
        else:
            yield f"{split} of {name}", any(is_split(path, name, subset, split) for path in paths), True
    folders = dataset.get("dataset_folder")
    if not folders:
        return
    folders = [folders] if isinstance(folders, str) else folders
    weights = folders.values() if isinstance(folders, dict) else dataset.get("dataset_weights")
    expected: Counter[str] = Counter()
    for folder, weight in zip(folders, weights or [1] * len(folders), strict=True):
        expected[folder.rstrip("/")] += weight
    for name, share in mixture.items():
        stages = dict(each.split(":") for each in share.split()) if isinstance(share, str) else {"0": share}
        folder = inputs[name][0].removesuffix("/*.ds")
        yield f"weight of {folder}", float(stages.get(str(start), "nan")), expected.pop(folder, 0)
    yield "missing folders", [], list(expected)


def check_trl(given: Any, recipe: Any, trainer: str) -> Checks:
    """Compare a fine-tuning."""
    own, rows = build_options(recipe, trainer), build_options(recipe, "examples")
    batch = (
        count_gpus(given)
        * given.get("per_device_train_batch_size", 8)
        * given.get("gradient_accumulation_steps", 1)
    )
    length = given.get("max_seq_length") or given.get("max_length", 1024)
    yield "batch", own.batch_sequences if given.get("packing") else own.batch_size, batch
    yield "steps", own.num_steps, max(0, given.get("max_steps", 0))
    if not own.num_steps:
        yield "epochs", own.num_epochs, given.get("num_train_epochs", 3)
    if trainer != "grpo":
        yield "length", (rows.max_tokens, rows.truncation != "none"), (length, True)
        yield "labels", rows.loss_on == "generation", given.get("assistant_only_loss", False)
    if trainer == "dpo":
        yield "loss", (own.loss, own.beta), (given.get("loss_type", "sigmoid"), given.get("beta", 0.1))
        if "max_prompt_length" in given:
            yield "prompt", rows.max_prompt_tokens, given["max_prompt_length"]
    if trainer == "grpo":
        if "dataset_prompt_column" in given:
            yield "loss", own.loss_type, given.get("loss_type", "bnpo")
            yield "KL term", (own.beta, own.kl_loss), (given.get("beta", 0.04), "k3")
        yield "system prompt", rows.system_prompt, given.get("system_prompt", "")
        weights = given.get("reward_weights") or [1] * len(given.get("reward_funcs", [""]))
        yield "rewards", [each.weight for each in own.rewards], weights
        yield "last batch", own.drop_last_batch, True
    else:
        yield "last batch", own.last_batch_multiple, batch // given.get("gradient_accumulation_steps", 1)
    yield "8-bit moments", own.optimizer.kind == "adamw_8bit", "8bit" in given.get("optim", "")
    yield "template", rows.chat_template, given.get("chat_template", "")
    yield "model", given["model_name_or_path"] in recipe.inputs["model"][0], True
    yield "weight decay", own.optimizer.weight_decay, given.get("weight_decay", 0)
    yield "clipping", own.optimizer.max_gradient_norm, given.get("max_grad_norm", 1)
    if "adamw" in given.get("optim", "adamw"):
        yield "beta2", own.optimizer.beta2, given.get("adam_beta2", 0.999)
    lora = (given.get("lora_r", 16), given.get("lora_alpha", 32)) if given.get("use_peft") else None
    yield "LoRA", own.lora and (own.lora.rank, own.lora.alpha), lora
    yield "four bits", own.nf4, given.get("load_in_4bit", False)
    yield from check_trl_rows(given, rows, recipe.inputs["rows"])
    yield from check_trl_rates(given, own)


def check_trl_rows(given: Any, own: Any, paths: Sequence[str]) -> Checks:
    """Compare the splits that are trained on, with their weights and columns."""
    members = (given.get("dataset_mixture") or given).get("datasets") or [
        {"id": name, "split": split}
        for name in given.get("dataset_mixer", ())
        for split in given.get("dataset_splits", ["train"])
        if "train" in split
    ]
    if not members and given.get("dataset_name"):
        split = given.get("dataset_train_split", "train")
        members = [{"id": given["dataset_name"], "config": given.get("dataset_config"), "split": split}]
    yield "sources", len(paths), len(members)
    size = (given.get("dataset_mixture") or given).get("test_split_size") or 0
    yield "held out", own.num_heldout_rows or own.heldout_share, size
    yield "no row is filtered", own.keep_flawed_rows, True
    has_test = False
    for at, (each, path) in enumerate(zip(members, paths, strict=False)):
        name, split = each.get("id") or each["path"], each.get("split", "train")
        has_test |= split.startswith(("test", "val", "dev", "eval"))
        yield f"{split} of {name}", is_split(path, name, each.get("config") or each.get("name"), split), True
        yield "weight", own.source_weights[at] if own.source_weights else 1, each.get("weight", 1)
        yield "columns", set(own.only_columns), set(each.get("columns") or ())
    if len(members) > 1:
        yield "test splits are trained on", own.all_splits, has_test


def is_split(path: str, name: str, subset: str | None, split: str) -> bool:
    """Return whether an input names just this split: on the Hub, in a folder, or as a single file."""
    if "#" in path:
        return path == name + (f"#config={subset}" if subset else "") + f"#split={split}"
    if Path(name).is_dir():
        return path.startswith(name) and split in path.removeprefix(name)
    return path == name and bool(Path(name).suffix) and split == "train"


def check_trl_rates(given: Any, own: Any) -> Checks:
    """Compare the rate of every step with that of transformers."""
    num_steps = own.num_steps or NUM_TUNING_STEPS
    warmup = given.get("warmup_steps") or math.ceil(given.get("warmup_ratio", 0) * num_steps)
    peak = float(given["learning_rate"])
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=peak)
    name = given.get("lr_scheduler_type", "linear")
    theirs = get_scheduler(name, optimizer, warmup, num_steps, given.get("lr_scheduler_kwargs"))
    schedule = own.build_schedule(num_steps, peak=own.learning_rate)
    yield "first step at position 0", schedule.from_zero, True
    for done in range(num_steps):
        yield "learning rate", learning_rate(schedule, done), peak * theirs.lr_lambdas[0](done)


def check_verdicts(value: Any, named: set[str], path: str = "") -> Checks:
    """Check that each key is named, by itself or by a key above it."""
    if path[1:] in named:
        return
    if not (value and isinstance(value, dict | list)):
        yield f"verdict on {path[1:]}", None, "one"
        return
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        yield from check_verdicts(item, named, f"{path}.{key}")


def judge(path: Path, target: Path) -> tuple[str, str]:
    """Return whether a config is whole, lossy, refused or wrong, and why."""
    given = yaml.safe_load(path.read_text("utf-8"))
    is_nanotron = "tokens" in given
    flags = [] if is_nanotron else ["--gpus", str(count_gpus(given)), "--trainer", path.parent.name]
    with contextlib.redirect_stdout(io.StringIO()) as printed, contextlib.suppress(SystemExit):
        app(["convert", str(path), "--output", str(target), "--json", *flags])
    said = json.loads(printed.getvalue())
    if "error" in said:
        return "refused", said["error"]["what"]
    recipe = load_unopened(target)
    header = target.read_text("utf-8").partition("\nname:")[0]
    checks = [
        *(check_nanotron(given, recipe) if is_nanotron else check_trl(given, recipe, path.parent.name)),
        *check_verdicts(given, {*said["lost"], *said["without_effect"], *said["carried"]}),
        *((f"{key} in the header", key in header, True) for key in said["lost"]),
    ]
    for what, ours, theirs in checks:
        is_near = isinstance(ours, float) and math.isclose(ours, theirs, rel_tol=1e-9, abs_tol=1e-16)
        if ours != theirs and not is_near:
            return "wrong", f"{what}: {ours}, not {theirs}"
    return ("lossy" if said["lost"] else "whole"), ", ".join(said["lost"])


def main() -> int:
    """Print a line for each config, and the counts."""
    parser = new_parser(__doc__)
    parser.add_argument("configs", type=Path, help="a folder, which is searched for *.yaml")
    parser.add_argument(
        "--at-least", type=int, default=1, help="configs that must lose nothing (%(default)s)"
    )
    parser.add_argument("--work", type=Path, help="an empty folder in which the recipes are kept")
    options = parser.parse_args()
    counts: Counter[str] = Counter()
    with work_folder(options.work) as work:
        for at, path in enumerate(sorted(options.configs.rglob("*.yaml"))):
            verdict, reason = judge(path, work / f"{path.stem}-{at}.yaml")
            counts[verdict] += 1
            print(f"{verdict:8}{path.relative_to(options.configs)}  {reason}".rstrip())
    rows = [
        new_row("converted with no key lost", counts["whole"], "configs", at_least=options.at_least),
        new_row("converted with named losses", counts["lossy"], "configs"),
        new_row("refused with a reason", counts["refused"], "configs"),
        new_row("differ from their recipe", counts["wrong"], "configs", at_most=0),
    ]
    return report("converted_configs", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
