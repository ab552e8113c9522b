"""The sides of the workloads that evaluate, run or export a model. A size in models is 0 for a tiny one."""

import json
import re
import subprocess
import sys
from dataclasses import replace
from itertools import takewhile
from pathlib import Path
from typing import Any

from tools.bench.workloads import inputs
from tools.bench.workloads.runner import Bench, Outcome
from tools.compare.harness import model_folder
from tools.lib.meter import KEEP_FREED_MEMORY, ONE_THREAD, Usage
from tools.lib.program import TOKENMILL
from tools.lib.runs import training_jobs, write_yaml

from tokenmill.evaluation.harness.catalog import package_folder

PROMPT = "1, 2, 3, 4, 5,"
"""The model goes on counting, so no answer ends early."""
QUESTION = "The capital of France is"
CONTEXT_TOKENS = 2048
MIN_EQUAL_SHARE = 0.1
"""The share of a decoded text that must be equal. The sides round differently, so long texts may part."""
ALL_THREADS = ("env", "-u", "OMP_NUM_THREADS")
UNTIL_FIRST_STEP = """
setsid "$@" >&2 &
until grep -qs " step 1 of " out/jobs/sft-*/logs/*.log; do kill -0 $! || exit; sleep 0.05; done
echo "step 1"
kill -KILL -- -$!
"""


def choose_model(bench: Bench, size: int = 1) -> Path:
    """Return the folder of SmolLM2-135M, or for size 0 that of a tiny model."""
    return model_folder(inputs.MODEL) if size else inputs.tiny_model(bench)


def prepare(*words: object) -> None:
    """Run a command of tokenmill that makes an input."""
    subprocess.run(["env", *ONE_THREAD, TOKENMILL, *map(str, words)], stdout=subprocess.DEVNULL, check=True)


def _write_questions(bench: Bench, size: int) -> Path:
    rows = inputs.read_rows("eval/suite/arc_easy.validation.jsonl.gz")[:size]
    return inputs.write_rows(bench.folder / "arc_easy.validation.jsonl", rows)


def _evaluate(bench: Bench, model: Path, **options: Any) -> tuple[Usage, dict[str, Any]]:
    """Return the usage of an evaluation, and its first score."""
    options |= {"device": "cpu", "workers": 1, "run_dir": bench.out, "shots": 0, "chat": False}
    usage = bench.measure(*bench.spell_call("evaluate", model, **options))
    # Only the command writes a file of scores. Repeating it scores nothing again.
    file = bench.out / "scores.json"
    prepare(*replace(bench, through="command").spell_call("evaluate", model, output=file, **options)[1:])
    return usage, json.loads(file.read_text())[0]


def own_evaluation(bench: Bench, size: int) -> Outcome:
    """Score ARC-Easy. The result is the accuracy and the number of questions."""
    usage, score = _evaluate(bench, choose_model(bench), tasks=[_write_questions(bench, size)])
    return usage, [score["value"], score["num_items"]]


def peer_evaluation(bench: Bench, size: int) -> Outcome:
    """Score the same questions with lm-evaluation-harness, by its own definition of the task."""
    task: dict[str, Any] = dict.fromkeys(("dataset_name", "tag", "training_split", "validation_split"))
    task |= {"include": str(package_folder() / "tasks/arc/arc_easy.yaml"), "task": "local_arc"}
    task |= {
        "dataset_path": "json",
        "dataset_kwargs": {"data_files": {"test": str(_write_questions(bench, size))}},
    }
    command: list[object] = [*KEEP_FREED_MEMORY, "HF_HUB_OFFLINE=1", f"HF_DATASETS_CACHE={bench.out}/cache"]
    command += [sys.executable, "-m", "lm_eval", "run", "--model=hf", "--device=cpu", "--batch_size=16"]
    command += [f"--model_args=pretrained={choose_model(bench)},dtype=float32", "--output_path", bench.out]
    usage = bench.measure(*command, "--tasks", write_yaml(bench.folder / "task.yaml", task))
    [path] = bench.out.rglob("results_*.json")
    found = json.loads(path.read_text())
    return usage, [
        found["results"]["local_arc"]["acc_norm,none"],
        found["n-samples"]["local_arc"]["effective"],
    ]


@inputs.stored
def pretrained(folder: Path, exam: Path) -> None:
    """Train the smallest of models until it has read all of the passages."""
    rows = exam / "rows.jsonl"
    model = {"vocab_size": 257, "hidden_size": 8, "intermediate_size": 8, "head_dim": 8}
    model |= {"num_layers": 1, "num_heads": 1, "num_kv_heads": 1}
    config: dict[str, Any] = {"model": model, "seq_len": 256, "batch_size": 8, "microbatch_size": 8}
    config |= {"num_steps": rows.stat().st_size // (256 * 8) + 1, "schedule": {"warmup_steps": 0}}
    recipe = {"name": "seen", "inputs": {"rows": str(rows)}, "jobs": training_jobs("rows", 257, 0.0, config)}
    prepare("run", write_yaml(folder / "recipe.yaml", recipe), "--run-dir", folder / "run")


def find_seen_items(is_own: bool, bench: Bench, size: int) -> Outcome:
    """Search a model's training data for the questions of an exam. The result is the number found."""
    exam = inputs.exam(bench, size)
    if is_own:
        model = pretrained(bench, exam) / "run"
        usage, score = _evaluate(bench, model, tasks=[exam / "exam.jsonl"], clean_scores=True, truncate=True)
        return usage, score["num_seen_items"]
    usage = bench.run_script("search", exam / "exam.jsonl", exam / "rows.jsonl")
    return usage, int(usage.stdout)


def export_model(bench: Bench, size: int) -> Outcome:
    """Export a Hugging Face folder. The result is the size of the weights."""
    usage = bench.measure(*bench.spell_call("export", choose_model(bench, size), bench.out))
    return usage, _count_weight_bytes(bench.out)


def weigh_model(bench: Bench, size: int) -> Outcome:
    """Return the size of a model's weights in the place of a peak memory."""
    num_bytes = _count_weight_bytes(choose_model(bench, size))
    return Usage(peak_mb=num_bytes / 1e6), num_bytes


def _count_weight_bytes(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.glob("*.safetensors"))


def _write_sums(folder: Path, size: int) -> Path:
    rows = (
        {"prompt": f"What is {n} plus {n + 3}?", "completion": f"The sum is {2 * n + 3}."}
        for n in range(size)
    )
    return inputs.write_rows(folder / "sums.jsonl", rows)


@inputs.stored
def lora_stage(folder: Path, model: Path) -> None:
    """Fine-tune a model, or the run of an earlier stage, for one step with LoRA."""
    start = model / "run" if (model / "run").exists() else model
    options = ["--data", _write_sums(folder, 2), "--lora", "--steps=1", "--batch-size=1"]
    prepare(
        "run", "sft", "--model", start, *options, "--set=check_general_ability=false", "-o", folder / "run"
    )


def export_adapter(num_stages: int, bench: Bench, size: int) -> Outcome:
    """Export one adapter for several stages of LoRA. The result is its rank for each stage."""
    model = choose_model(bench, size)
    for _ in range(num_stages):
        model = lora_stage(bench, model)
    usage = bench.measure(*bench.spell_call("export", model / "run", bench.out, format="adapter"))
    return usage, json.loads((bench.out / "adapter_config.json").read_text())["r"] / num_stages


def sample_answers(keeps_best: bool, bench: Bench, size: int) -> Outcome:
    """Sample four answers to each question, and perhaps keep the best. The result is the number of rows."""
    judge = "def short(completions, **_):\n    return [-len(text) for text in completions]\n"
    (bench.folder / "judges.py").write_text(judge)
    options: dict[str, Any] = {"judge": "judges.py:short", "keep": "best"} if keeps_best else {}
    options |= {"model": choose_model(bench), "data": _write_sums(bench.folder, size)}
    file = bench.out / "answers.jsonl"
    usage = bench.run("batch", samples=4, max_new_tokens=32, output=file, **options)
    return usage, len(file.read_text().splitlines())


@inputs.stored
def gguf(folder: Path, quantization: str) -> None:
    """Write SmolLM2-135M as model.gguf."""
    prepare("export", model_folder(inputs.MODEL), folder / "model.gguf", "--quantization", quantization)


def _spell_llama_cpp(bench: Bench, quantization: str, prompt: str, num_tokens: int) -> list[object]:
    program = bench.peers / "llama.cpp/build/bin/llama-completion"
    options = ["-n", num_tokens, "--temp", 0, "-no-cnv", "--no-display-prompt", "--no-warmup"]
    return [program, "-m", gguf(bench, quantization) / "model.gguf", "-p", prompt, *options]


def own_decoding(bench: Bench, size: int) -> Outcome:
    """Decode greedily from a GGUF file. The result is the number of tokens and the text."""
    command = [TOKENMILL, "generate", gguf(bench, "q8_0") / "model.gguf", PROMPT, "--device=cpu", "--json"]
    usage = bench.measure(*command, "--threads=1", f"--context={CONTEXT_TOKENS}", f"--max-new-tokens={size}")
    [completion] = json.loads(usage.stdout)
    return usage, [size if completion["finish_reason"] == "length" else 0, completion["text"]]


def peer_decoding(bench: Bench, size: int) -> Outcome:
    """Decode from the same file with llama.cpp."""
    usage = bench.measure(
        *_spell_llama_cpp(bench, "q8_0", PROMPT, size), "-t", 1, "-c", CONTEXT_TOKENS, "--fit", "off"
    )
    [num_steps] = re.findall(r"(\d+) runs", usage.stderr)
    return usage, [int(num_steps) + 1, usage.stdout]  # the first token comes from the prompt's pass


def is_same_decoding(ours: list[Any], theirs: list[Any]) -> bool:
    """Return whether both sides have written equally many tokens, and the same beginning."""
    is_equal = (own == peer for own, peer in zip(ours[1], theirs[1], strict=False))
    return bool(ours[0] == theirs[0] and sum(takewhile(bool, is_equal)) >= MIN_EQUAL_SHARE * len(ours[1]))


def wait_for_token(side: str, bench: Bench, size: int) -> Outcome:
    """Start a program on all threads, and return its text. A ``new file`` is in no cache of ours yet."""
    command: list[object]
    if side == "torch":
        command = [sys.executable, "-c", "import torch; print('imported', flush=True)"]
    elif side == "llama.cpp":
        command = _spell_llama_cpp(bench, "q4_0", QUESTION, size)
    elif side == "transformers":
        command = bench.spell_script("first_token", choose_model(bench), QUESTION)
    else:
        model = choose_model(bench) if side == "folder" else gguf(bench, "q4_0") / "model.gguf"
        cache = bench.out if side == "new file" else bench.folder / "cache"
        command = [f"XDG_CACHE_HOME={cache}", TOKENMILL, "generate", model, QUESTION, "--device=cpu"]
        command.append(f"--max-new-tokens={size}")
    usage = bench.measure(*ALL_THREADS, *command)
    return usage, usage.stdout.strip("\n")


def wait_for_scores(bench: Bench, size: int) -> Outcome:
    """Run the recipe ``evaluate`` with its defaults."""
    sources = {"inputs.checkpoints": choose_model(bench), "inputs.items": _write_questions(bench, size)}
    return bench.measure(
        *ALL_THREADS, *bench.spell_call("run", "evaluate", run_dir="out", overrides=sources)
    ), size


def wait_for_step(bench: Bench, size: int) -> Outcome:
    """Run ``sft`` with its defaults until it logs its first step."""
    options = {"model": choose_model(bench), "data": _write_sums(bench.folder, size)}
    command = bench.spell_call("run", "sft", run_dir="out", **options)
    return bench.measure(*ALL_THREADS, "bash", "-c", UNTIL_FIRST_STEP, "bash", *command), size
