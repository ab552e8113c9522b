"""Evaluate prepared items with lm-evaluation-harness; runs with the peer's Python.

PEER/bin/python tools/lib/evaluation_peer.py FOLDER    # job.json in it -> peer.json

The job names a folder of a model, a batch size, and tasks: a file of items each.
"""

import json
import os
import sys
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Any

os.environ |= {"HF_HUB_OFFLINE": "1", "HF_DATASETS_OFFLINE": "1", "TOKENIZERS_PARALLELISM": "false"}
CHOICE: dict[str, Any] = {"output_type": "multiple_choice", "doc_to_choice": "texts", "doc_to_target": "gold"}
CHOICE |= {"metric_list": [{"metric": "acc"}, {"metric": "acc_norm"}]}
LAST_WORD = {
    "output_type": "loglikelihood",
    "doc_to_target": "{{texts[0]}}",
    "metric_list": [{"metric": "acc"}],
}


def config(task: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """A task as the harness wants it."""
    own: dict[str, Any] = {
        "task": task["name"],
        "dataset_path": "json",
        "dataset_kwargs": {"data_files": {"test": str(folder / task["file"])}},
        "test_split": "test",
        "doc_to_text": "{{prefix}}{{query}}",
        "target_delimiter": task["delimiter"],
    }
    if task["kind"] == "written":
        limits = {"until": task["stops"], "do_sample": False, "max_gen_toks": task["max_new_tokens"]}
        matched = [{"metric": "exact_match"}]
        written = {"output_type": "generate_until", "doc_to_target": "{{answer}}", "metric_list": matched}
        return own | written | {"generation_kwargs": limits}
    return own | (CHOICE if task["kind"] == "choice" else LAST_WORD)


def answers(task: Mapping[str, Any], samples: list[dict[str, Any]]) -> dict[str, Any]:
    """Item id -> the harness's answer."""
    if task["kind"] == "written":
        return {sample["doc"]["id"]: {"text": sample["resps"][0][0]} for sample in samples}
    return {
        sample["doc"]["id"]: {
            "logprobs": [float(one[0][0]) for one in sample["resps"]],
            "greedy": [bool(one[0][1]) for one in sample["resps"]],
            **{name: float(sample[name]) for name in ("acc", "acc_norm") if name in sample},
        }
        for sample in samples
    }


def main() -> int:
    """Answer a job."""
    folder = Path(sys.argv[1])
    job = json.loads((folder / "job.json").read_text())
    os.environ["HF_DATASETS_CACHE"] = str(folder / "cache")
    torch, transformers, harness = map(import_module, ("torch", "transformers", "lm_eval"))
    huggingface = import_module("lm_eval.models.huggingface")
    torch.set_num_threads(1)
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_file=job["tokenizer"], eos_token=job["end_token"]
    )
    if job.get("as_chat"):
        beside = json.loads(Path(job["tokenizer"]).with_name("tokenizer_config.json").read_text())
        tokenizer.chat_template = beside["chat_template"]
    model = transformers.AutoModelForCausalLM.from_pretrained(job["model"], dtype=torch.float32).eval()
    # or a finished row would continue while the rest of its batch generates, without the end in its text
    model.generation_config.eos_token_id = tokenizer.eos_token_id
    model.generation_config.pad_token_id = tokenizer.eos_token_id
    options = {"device": "cpu", "batch_size": job["batch_size"], "max_length": job["seq_len"]}
    lm = huggingface.HFLM(pretrained=model, tokenizer=tokenizer, add_bos_token=False, **options)
    manager = import_module("lm_eval.tasks").TaskManager(include_defaults=False)
    results = {}
    for task in job["tasks"]:
        result = harness.simple_evaluate(
            model=lm,
            tasks=[config(task, folder)],
            bootstrap_iters=0,
            log_samples=True,
            task_manager=manager,
            apply_chat_template=bool(job.get("as_chat")),
            fewshot_as_multiturn=False,
        )
        [samples] = result["samples"].values()
        results[task["name"]] = {"items": answers(task, samples)}
    versions = (
        f"lm-eval {harness.__version__}, transformers {transformers.__version__}, torch {torch.__version__}"
    )
    result = {"versions": versions, "tasks": results}
    (folder / "peer.json").write_text(json.dumps(result))
    return 0


if __name__ == "__main__":
    sys.exit(main())
