"""A callback that ends its own process, and readers of each tracker's runs by that tracker's own package."""

import importlib
import json
import os
import signal
import struct
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from tools.lib import injection

SIGNALS = {15: signal.SIGTERM, 35: signal.SIGKILL}
_CATCH_UP_SECONDS = 20
"""Lets the trackers get beyond the last checkpoint, which is the case that repeats steps."""
_BLOCK_BYTES = 32768
_RECORD_HEADER = struct.Struct("<IHB")


@dataclass(frozen=True, kw_only=True)
class Killer:
    """Sends each of ``SIGNALS`` once."""

    folder: str

    def after_step(self, step: Any, state: Any) -> None:
        """Send the signal of this step."""
        mark = Path(self.folder) / f"killed-at-{step.number}"
        if step.number in SIGNALS and not mark.exists():
            mark.touch()
            injection.act(time.sleep, _CATCH_UP_SECONDS)
            injection.act(os.kill, os.getpid(), SIGNALS[step.number])


class StoredRun(NamedTuple):
    """A run as a tracker has it."""

    description: str
    """Its name, project, tags and config in any form."""
    points: list[tuple[int, float]]


def read_tensorboard(run: Path, metric: str) -> Iterator[StoredRun]:
    """Read event files as TensorBoard's server does."""
    module = importlib.import_module("tensorboard.backend.event_processing.event_accumulator")
    for folder in run.glob("jobs/*/progress/tensorboard"):
        events = module.EventAccumulator(str(folder), {"scalars": 0}).Reload()
        if metric in events.Tags()["scalars"]:
            points = [(each.step, each.value) for each in events.Scalars(metric)]
            yield StoredRun(str(events.Tensors("config/text_summary")), points)


def read_wandb(run: Path, metric: str) -> Iterator[StoredRun]:
    """Read the files that ``wandb sync`` would upload."""
    schema = importlib.import_module("wandb.proto.wandb_internal_pb2")
    for path in run.glob("jobs/*/progress/wandb/offline-run-*/*.wandb"):
        records = [schema.Record.FromString(data) for data in _split_log(path.read_bytes())]
        rows = [
            {item.key or item.nested_key[0]: json.loads(item.value_json) for item in each.history.item}
            for each in records
        ]
        if points := [(row["_step"], row[metric]) for row in rows if metric in row]:
            yield StoredRun("".join(str(each.run) for each in records), points)


def _split_log(data: bytes) -> Iterator[bytes]:
    """Yield the records of LevelDB's log format, after W&B's header of seven bytes."""
    position = 7
    record = b""
    while position + _RECORD_HEADER.size <= len(data):
        if 0 < -position % _BLOCK_BYTES < _RECORD_HEADER.size:
            position += -position % _BLOCK_BYTES
            continue
        _, size, kind = _RECORD_HEADER.unpack_from(data, position)
        position += _RECORD_HEADER.size + size
        record += data[position - size : position]
        if kind in (1, 4):  # a whole record, or its last part
            yield record
            record = b""


def read_mlflow(run: Path, metric: str) -> Iterator[StoredRun]:
    """Ask the tracking server; the experiment has the name of the run's folder."""
    client = importlib.import_module("mlflow").MlflowClient()
    for found in client.search_runs([client.get_experiment_by_name(run.name).experiment_id]):
        if history := client.get_metric_history(found.info.run_id, metric):
            yield StoredRun(str(found.to_dictionary()), sorted((each.step, each.value) for each in history))


def read_trackio(run: Path, metric: str) -> Iterator[StoredRun]:
    """Read trackio's database; the project has the name of the run's folder."""
    store = importlib.import_module("trackio.sqlite_storage").SQLiteStorage
    for name in store.get_runs(run.name):
        if points := [(row["step"], row[metric]) for row in store.get_logs(run.name, name) if metric in row]:
            yield StoredRun(f"{name} {store.get_run_config(run.name, name)}", points)


READERS = {
    "tensorboard": read_tensorboard,
    "wandb": read_wandb,
    "mlflow": read_mlflow,
    "trackio": read_trackio,
}
