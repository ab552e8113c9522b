"""Compare the kept documents and the weights of a resumed run with those of an undisturbed one."""

import json
from pathlib import Path

import zstandard

MAX_ERROR = 1e-4
"""A step with other data or a lost optimizer state moves a weight by about thirty times as much."""


def compare_results(outputs: dict[str, Path], right_outputs: dict[str, Path]) -> list[str]:
    """Return the faults of a run, given both runs' files by job folder and logical name."""
    faults = []
    kept_ids = _list_kept_ids(outputs)
    for job, right_ids in _list_kept_ids(right_outputs).items():
        if kept_ids.get(job) != right_ids:
            faults.append(f"{job} has kept other documents")
    for name, right in right_outputs.items():
        if name.endswith(".safetensors") and not (name in outputs and _has_weights_of(outputs[name], right)):
            faults.append(f"{name} has other weights")
    return faults


def _list_kept_ids(outputs: dict[str, Path]) -> dict[str, list[str]]:
    """Return the ids of the documents that each job has kept."""
    ids: dict[str, list[str]] = {}
    for name, path in sorted(outputs.items()):
        job, _, file = name.partition("/")
        if file.startswith("documents/") and file.endswith(".jsonl.zst"):
            with zstandard.open(path, "rt") as lines:
                ids.setdefault(job, []).extend(json.loads(line)["id"] for line in lines)
    return ids


def _has_weights_of(path: Path, right_path: Path) -> bool:
    from safetensors.torch import load_file  # only runs with a model need torch

    tensors = load_file(path)
    right_tensors = load_file(right_path)
    return tensors.keys() == right_tensors.keys() and all(
        tensors[key].double().allclose(right.double(), rtol=0, atol=MAX_ERROR)
        for key, right in right_tensors.items()
    )
