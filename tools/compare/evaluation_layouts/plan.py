"""Time to plan, split into arrays and print a very large evaluation."""

import json
import os
import re
from pathlib import Path

from tools.lib.program import Row, new_row, timed_row
from tools.lib.runs import run_cli, write_yaml

CHECKPOINTS, FILES, PARTS = 1000, 9, 10
MAX_SECONDS = 10.0
ARRAY_SIZE = 1001
"""SLURM's default MaxArraySize."""
_FIRST_BYTES = 1000
_ITEMS = 100


def make_recipe(folder: Path) -> Path:
    """Write tiny checkpoints and item files, and a recipe that evaluates every pair."""
    for number in range(CHECKPOINTS):
        checkpoint = folder / "checkpoints" / f"step-{number:04d}"
        checkpoint.mkdir(parents=True)
        (checkpoint / "index.json").write_text("{}")
    (folder / "items").mkdir()
    for number in range(FILES):
        rows = [
            {"id": f"{row:03d}", "task": f"t{number}", "query": "", "choices": ["a", "b"], "gold": 0}
            for row in range(_ITEMS)
        ]
        text = "".join(json.dumps(row) + "\n" for row in rows)
        (folder / "items" / f"own{number}.jsonl").write_text(text)
    (folder / "tokenizer.json").write_text("{}")
    inputs = {"items": "items", "checkpoint": "checkpoints", "tokenizer": "tokenizer"}
    job = {"entry": "tokenmill.evaluation.runner.run", "inputs": inputs}
    job["sharding"] = {"each": "checkpoint", "over": "items", "target_bytes": -(-len(text) // PARTS)}
    paths = {name: str(folder / name) for name in ("items", "checkpoints")}
    paths["tokenizer"] = str(folder / "tokenizer.json")
    return write_yaml(folder / "recipe.yaml", {"name": "plan", "inputs": paths, "jobs": {"evaluate": job}})


def measure(folder: Path) -> dict[str, float]:
    """Units, size of the largest array, and CPU seconds of ``tokenmill plan``; prints its first lines."""
    folder.mkdir(parents=True)
    site = write_yaml(folder / "site.yaml", {"max_tasks": 100_000, "max_array_size": ARRAY_SIZE})
    recipe = make_recipe(folder)
    before = os.times()
    output = run_cli("plan", recipe, "--run-dir", folder / "run", "--executor", "slurm", "--site", site)
    after = os.times()
    print(f"{output[:_FIRST_BYTES]}...", flush=True)
    arrays = [int(last) + 1 for last in re.findall(r"^#SBATCH --array=0-(\d+)", output, re.MULTILINE)]
    seconds = after.children_user + after.children_system - before.children_user - before.children_system
    return {
        "units": sum(arrays),
        "largest": max(arrays),
        "seconds": seconds,
        "wall": after.elapsed - before.elapsed,
    }


def rows(folder: Path) -> list[Row]:
    """Rows of the plan."""
    metrics = measure(folder)
    units = CHECKPOINTS * FILES * PARTS
    what = f"plan of {CHECKPOINTS} checkpoints, {FILES} files, {PARTS} parts"
    print(f"{what}: {metrics['wall']:.1f} s of wall time", flush=True)
    seconds = round(metrics["seconds"], 1)
    return [
        new_row(f"{what}: tasks of all arrays, one a unit", metrics["units"], "tasks", at_least=units),
        new_row(f"{what}: largest array", metrics["largest"], "tasks", at_most=ARRAY_SIZE),
        timed_row(f"{what}: tokenmill plan", seconds, "CPU seconds", at_most=MAX_SECONDS),
    ]
