"""Runs of the recipe ``shakespeare``, on a text that is split as nanoGPT splits it."""

import gzip
import json
from pathlib import Path
from typing import Any

from tools.lib.program import ROOT
from tools.lib.runs import run_cli

__all__ = ["metrics", "split"]


def split(path: Path, folder: Path) -> dict[str, Path]:
    """The two parts as documents: input of the recipe -> file."""
    data = path.read_bytes()
    content = (gzip.decompress(data) if path.suffix == ".gz" else data).decode()
    if ".jsonl" in path.name:
        content = "".join(json.loads(line)["text"] for line in content.splitlines())
    border = int(len(content) * 0.9)
    parts = {"text": content[:border], "heldout": content[border:]}
    folder.mkdir(parents=True, exist_ok=True)
    for name, part in parts.items():
        line = json.dumps({"id": name, "text": part}) + "\n"
        (folder / f"{name}.jsonl").write_text(line, encoding="utf-8")
    return {name: folder / f"{name}.jsonl" for name in parts}


def metrics(folder: Path, inputs: dict[str, Path], *values: str) -> list[dict[str, Any]]:
    """Run the recipe with overrides; returns its metrics records."""
    changes = [f"inputs.{name}={path}" for name, path in inputs.items()]
    changes += [f"jobs.train.{value}" for value in values]
    recipe = ROOT / "configs/recipes/shakespeare.yaml"
    run_cli("run", recipe, "--run-dir", folder, *(f"--set={change}" for change in changes))
    (file,) = folder.glob("jobs/train-*/data/metrics/metrics*.jsonl")
    return [json.loads(line) for line in file.read_text().splitlines()]
