"""Jobs of tools.compare.evaluation_layouts: one model, its evaluation in every layout, and the results."""

import json
import math
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tools.compare.evaluation_layouts.input import ASKS, Input
from tools.lib.cluster import Cluster
from tools.lib.program import Row, new_row
from tools.lib.runs import driver_environment, job_spec, output_files, run_cli, training_jobs, write_yaml

from tokenmill.run_folder.reading import folders_of

MAX_NATS = 1e-5
SHORT_NATS = 10.0
"""Beyond this size of a log-probability the limit grows with it: at 128, one step of float32 is 1.5e-5."""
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
    """The evaluated model."""

    path: Path | None = None
    """An external model, see configs/recipes/pretrained.yaml; None: a small one is trained."""
    preset: str = "nano"
    """Sizes of the trained one."""
    num_steps: int = 40
    """Its optimizer steps."""


@dataclass(frozen=True, kw_only=True)
class Study:
    """A model and its items, in one run folder."""

    folder: Path
    """Run folder; recipes are written next to it."""
    input: Input
    model: Model

    def run(
        self, name: str, jobs: Mapping[str, Any], *placement: str, cluster: Cluster | None = None
    ) -> None:
        """Run jobs, after those that make the model; exits if one fails."""
        recipe, began = self.recipe(name, jobs), time.monotonic()
        run_cli(
            "run", recipe, "--quiet", "--run-dir", self.folder, *placement, env=driver_environment(cluster)
        )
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
        """Ports that provide the model and its tokenizer."""
        return _IMPORTED if self.model.path else _TRAINED

    def _model_jobs(self) -> dict[str, Any]:
        if self.model.path:
            inputs = {"documents": "documents", "tokenizer": "import.tokenizer"}
            return {
                "import": job_spec(
                    "tokenmill.training.checkpointing.pretrained.run_import", {"model": "model"}
                ),
                "tokens": job_spec("tokenmill.data.tokenize.run", inputs, {"heldout_share": 0.1}),
            }
        schedule = {"shape": "constant", "peak_learning_rate": 3e-3, "warmup_steps": 10}
        trainer = {"preset": self.model.preset, "seq_len": 256, "batch_size": 8, "schedule": schedule}
        return training_jobs("documents", 4096, 0.1, trainer | {"num_steps": self.model.num_steps})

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
        merge = job_spec("tokenmill.evaluation.runner.run_merge", {"details": f"{layout.name}.details"})
        return {layout.name: job, f"{layout.name}-results": merge}

    def outputs(self, layout: Layout) -> "Outputs":
        """Outputs of the last run's evaluation in a layout."""
        outputs: dict[str, bytes] = {}
        for name, folder in folders_of(str(self.folder)).items():
            if name in (layout.name, f"{layout.name}-results"):
                outputs |= {key: path.read_bytes() for key, path in output_files(folder).items()}
        details = [data.splitlines()[1:] for name, data in outputs.items() if name.startswith("details/")]
        records = [json.loads(line) for lines in details for line in lines]
        return Outputs(
            results=outputs["results/results.json"],
            records={(record["task"], record["id"]): record for record in records},
        )


@dataclass(frozen=True, kw_only=True)
class Outputs:
    """Results of an evaluation and the records they are made of."""

    results: bytes
    """``results.json``."""
    records: Mapping[tuple[str, str], Mapping[str, Any]]
    """By task and id."""

    def rows(self, name: str, reference: "Outputs") -> list[Row]:
        """Rows that compare these outputs with those of one process.

        A sum of float32 depends in its last bits on the order. Log-probabilities may differ by that, and
        so may metrics made of them; accuracies, counts and digests may not.
        """
        difference, different = self._max_difference(reference), self._different(reference)
        same = "the same bytes" if self.results == reference.results else "equal but for rounding"
        print(f"{name}: results.json has {'other values' if different else same}", flush=True)
        for path, values in list(different.items())[:5]:
            print(f"    {path}: {values[0]}, by one process {values[1]}", flush=True)
        return [
            new_row(f"{name}: largest difference of a log-probability", difference, "nats", at_most=MAX_NATS),
            new_row(f"{name}: values of results.json that differ", len(different), "values", at_most=0),
        ]

    def _max_difference(self, other: "Outputs") -> float:
        """Largest difference of a log-probability, per ``SHORT_NATS``; infinite if other items were asked."""
        if self.records.keys() != other.records.keys():
            return math.inf
        pairs = [
            pair
            for key, record in self.records.items()
            for pair in zip(_logprobs(record), _logprobs(other.records[key]), strict=True)
        ]
        return max(abs(mine - theirs) / max(1.0, abs(theirs) / SHORT_NATS) for mine, theirs in pairs)

    def _different(self, other: "Outputs") -> dict[str, tuple[Any, Any]]:
        mine, theirs = (dict(_leaves(json.loads(side.results))) for side in (self, other))
        return {
            path: (mine.get(path), theirs.get(path))
            for path in sorted(mine.keys() | theirs.keys())
            if not _is_same(path, mine.get(path), theirs.get(path))
        }


def _logprobs(record: Mapping[str, Any]) -> Sequence[float]:
    return [record["logprob"]] if "logprob" in record else record["logprobs"]


def _leaves(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        for key, each in value.items():
            yield from _leaves(each, f"{path}.{key}".lstrip("."))
    else:
        yield path, value


def _is_same(path: str, mine: Any, theirs: Any) -> bool:
    if isinstance(mine, float) and isinstance(theirs, float) and "accuracy" not in path:
        return math.isclose(mine, theirs, rel_tol=MAX_NATS, abs_tol=MAX_NATS)
    return bool(mine == theirs)
