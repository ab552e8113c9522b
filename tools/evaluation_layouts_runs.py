"""Jobs of tools/evaluation_layouts: one model, and its evaluation in every layout; what came of each."""

import json
import math
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from evaluation_layouts_input import ASKS, Input
from faults_cluster import Cluster
from gang_faults_run import SOURCE, TOOLS, write_yaml

from tokenmill.executors.ledger import JobFolder
from tokenmill.executors.run_state import folders_of

PROCESSES = ("--executor", "processes", "--workers", "2")
MOST_NATS = 1e-5
SEQ_LEN = 1024
NUM_TEXTS = 20
"""Held-out documents that are measured beside the items."""
_TRAINED = {"checkpoint": "train.checkpoint", "tokenizer": "tokenizer.tokenizer"}
_IMPORTED = {"checkpoint": "import.checkpoint", "tokenizer": "import.tokenizer"}


@dataclass(frozen=True, kw_only=True)
class Layout:
    """A way to run the evaluation."""

    name: str
    """Name of its job."""
    num_shards: int = 1
    """Parts that the items are cut into."""
    num_tasks: int = 1
    """Tasks that take them, or ranks of the gang."""
    axes: Mapping[str, int] | None = None
    """Sizes of the gang's axes, beside the data parallel one; None: an array."""


ONE = Layout(name="one")
LOCAL = (
    Layout(name="processes", num_shards=5, num_tasks=2),
    Layout(name="tp2", num_tasks=2, axes={"tp": 2}),
    Layout(name="pp2", num_tasks=2, axes={"pp": 2}),
    Layout(name="dp2", num_tasks=2, axes={}),
)
ARRAY = Layout(name="array16", num_shards=16, num_tasks=16)


@dataclass(frozen=True, kw_only=True)
class Model:
    """The model that is asked."""

    path: Path | None = None
    """One of others, see configs/recipes/pretrained.yaml; None: a small one is trained."""
    preset: str = "nano"
    """Sizes of the trained one."""
    num_steps: int = 40
    """Its optimizer steps."""


@dataclass(frozen=True, kw_only=True)
class Study:
    """One model and what it is asked, in one run folder."""

    folder: Path
    """Run folder; recipes lie beside it."""
    input: Input
    """Items and texts."""
    model: Model
    """Who is asked."""

    def run(
        self, name: str, jobs: Mapping[str, Any], *placement: str, cluster: Cluster | None = None
    ) -> None:
        """Run jobs to their end, the model's before them unless it is there.

        Raises:
            SystemExit: one failed.
        """
        words = [sys.executable, "-m", "tokenmill.cli", "run", str(self.recipe(name, jobs)), "--quiet"]
        words += ["--run-dir", str(self.folder), *placement]
        began = time.monotonic()
        done = subprocess.run(words, env=environment(cluster), capture_output=True, text=True, check=False)
        if done.returncode:
            sys.exit(f"{name} failed: {done.stdout[-2000:]}\n{done.stderr[-3000:]}")
        print(f"{name}: {time.monotonic() - began:.0f} s", flush=True)

    def recipe(self, name: str, jobs: Mapping[str, Any]) -> Path:
        """Write a recipe that makes the model and runs further jobs."""
        inputs = {"items": str(self.input.items), "documents": str(self.input.documents)}
        inputs |= {"shots": str(self.input.shots)} if self.input.has_shots else {}
        inputs |= {"model": str(self.model.path)} if self.model.path else {}
        value = {"name": "evaluation_layouts", "inputs": inputs, "jobs": self._model_jobs() | dict(jobs)}
        return write_yaml(self.folder.parent / f"{name}.yaml", value)

    @property
    def _names(self) -> Mapping[str, str]:
        """Where the model and its tokenizer come from."""
        return _IMPORTED if self.model.path else _TRAINED

    def _model_jobs(self) -> dict[str, Any]:
        whole = {"sharding": {"mode": "whole"}}
        data = "tokenmill.data.tokenize"
        inputs = {"documents": "documents", "tokenizer": self._names["tokenizer"]}
        tokens = {"entry": f"{data}.run", "inputs": inputs, "config": {"heldout_share": 0.1}} | whole
        if self.model.path:
            entry = {"entry": "tokenmill.training.pretrained.run_import", "inputs": {"model": "model"}}
            return {"import": entry | whole, "tokens": tokens}
        entry = {"entry": f"{data}.run_train", "inputs": {"documents": "documents"}}
        schedule = {"shape": "constant", "peak_learning_rate": 3e-3, "warmup_steps": 10}
        trainer = {"preset": self.model.preset, "seq_len": 256, "batch_size": 8, "schedule": schedule}
        trainer["num_steps"] = self.model.num_steps
        train = {"entry": "tokenmill.training.trainer.run", "inputs": {"tokens": "tokens.train"}}
        return {
            "tokenizer": entry | whole | {"config": {"vocab_size": 4096}},
            "tokens": tokens,
            "train": train | {"layout": "gang", "config": trainer, "resources": {"tasks": 1}},
        }

    def config(self, layout: Layout) -> dict[str, Any]:
        """Config of the evaluation."""
        asks = {name: dict(ask) for name, ask in ASKS.items()}
        engine = {"seq_len": SEQ_LEN, **(layout.axes or {})}
        return {"asks": asks, "engine": engine, "max_heldout_documents": NUM_TEXTS}

    def jobs_of(self, layout: Layout) -> dict[str, Any]:
        """The jobs that evaluate in a layout."""
        inputs = {"items": "items", **self._names, "heldout": "tokens.heldout"}
        inputs |= {"shots": "shots"} if self.input.has_shots else {}
        job = {"entry": "tokenmill.evaluation.runner.run", "inputs": inputs, "config": self.config(layout)}
        job["resources"] = {"tasks": layout.num_tasks, "memory_bytes": 1_000_000_000}
        if layout.axes is not None:
            return {layout.name: job | {"layout": "gang"}}
        if layout.num_shards == 1:
            return {layout.name: job | {"sharding": {"mode": "whole"}}}
        job["sharding"] = {"over": "items", "target_bytes": -(-self.input.num_bytes // layout.num_shards)}
        merge = {"entry": "tokenmill.evaluation.runner.run_merge", "sharding": {"mode": "whole"}}
        merge["inputs"] = {"details": f"{layout.name}.details"}
        return {layout.name: job, f"{layout.name}-results": merge}

    def found(self, layout: Layout) -> "Found":
        """What came of the last run's evaluation in a layout."""
        outputs: dict[str, bytes] = {}
        for name, folder in folders_of(str(self.folder)).items():
            if name in (layout.name, f"{layout.name}-results"):
                outputs |= _outputs(folder)
        details = [data.splitlines()[1:] for name, data in outputs.items() if name.startswith("details/")]
        records = [json.loads(line) for lines in details for line in lines]
        return Found(
            results=outputs["results/results.json"],
            records={(record["task"], record["id"]): record for record in records},
        )


def environment(cluster: Cluster | None) -> dict[str, str]:
    """Environment of a driver."""
    base = cluster.environment if cluster else dict(os.environ)
    return base | {"PYTHONPATH": f"{TOOLS}:{SOURCE}", "OMP_NUM_THREADS": "1"}


def _outputs(folder: JobFolder) -> dict[str, bytes]:
    """Logical name -> bytes of what a job wrote."""
    outputs = (folder.manifest() or {"outputs": []})["outputs"]
    return {output["name"]: Path(folder.at(output["path"])).read_bytes() for output in outputs}


@dataclass(frozen=True, kw_only=True)
class Found:
    """Results of an evaluation and the records they are made of."""

    results: bytes
    """``results.json``."""
    records: Mapping[tuple[str, str], Mapping[str, Any]]
    """By task and id."""

    def rows(self, name: str, reference: "Found") -> list[dict[str, Any]]:
        """Rows that compare with what one process found.

        A sum of float32 depends in its last bits on who adds it up. Log-probabilities may differ by that, and
        so may metrics made of them; accuracies, counts and digests may not.
        """
        farthest, different = self._farthest(reference), self._different(reference)
        same = "the same bytes" if self.results == reference.results else "equal but for rounding"
        print(f"{name}: results.json has {'other values' if different else same}", flush=True)
        for place, values in list(different.items())[:5]:
            print(f"    {place}: {values[0]}, by one process {values[1]}", flush=True)
        return [
            row(f"{name}: largest difference of a log-probability", farthest, "nats", at_most=MOST_NATS),
            row(f"{name}: values of results.json that differ", len(different), "values", at_most=0),
        ]

    def _farthest(self, other: "Found") -> float:
        """Largest difference of a log-probability; infinite if other items were asked."""
        if self.records.keys() != other.records.keys():
            return math.inf
        pairs = [
            pair
            for key, record in self.records.items()
            for pair in zip(_logprobs(record), _logprobs(other.records[key]), strict=True)
        ]
        return max(abs(mine - theirs) for mine, theirs in pairs)

    def _different(self, other: "Found") -> dict[str, tuple[Any, Any]]:
        mine, theirs = (dict(_leaves(json.loads(found.results))) for found in (self, other))
        return {
            place: (mine.get(place), theirs.get(place))
            for place in sorted(mine.keys() | theirs.keys())
            if not _is_same(place, mine.get(place), theirs.get(place))
        }


def _logprobs(record: Mapping[str, Any]) -> Sequence[float]:
    return [record["logprob"]] if "logprob" in record else record["logprobs"]


def _leaves(value: Any, place: str = "") -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        for key, each in value.items():
            yield from _leaves(each, f"{place}.{key}".lstrip("."))
    else:
        yield place, value


def _is_same(place: str, mine: Any, theirs: Any) -> bool:
    if isinstance(mine, float) and isinstance(theirs, float) and "accuracy" not in place:
        return math.isclose(mine, theirs, rel_tol=MOST_NATS, abs_tol=MOST_NATS)
    return bool(mine == theirs)


def row(
    work: str, value: float, unit: str, *, at_most: float | None = None, at_least: float | None = None
) -> dict[str, Any]:
    """One line of the result, with one limit."""
    if at_least is not None:
        return {"work": work, "value": value, "unit": unit, "at_least": at_least, "ok": value >= at_least}
    assert at_most is not None
    return {"work": work, "value": value, "unit": unit, "at_most": at_most, "ok": value <= at_most}
