"""Find and read the logged steps of a training job, which are stored as one JSON line per step.

Curves, sweeps and the Python API read these files:

    metrics/metrics.jsonl       the output of a complete training job
    progress/diverged.jsonl     written by a job that has diverged, and so has no outputs
    progress/metrics/           the steps that a running job has saved with its checkpoints
"""

import contextlib
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.errors import DivergenceError, StorageError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import JobFolder

_DIVERGED = "diverged.jsonl"


def on_usual_sample(record: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a step's record with its held-out values taken from the usual validation sample.

    The last step may be measured on a larger held-out sample, which would put a kink into the curve. It is
    then measured on the usual sample too, and those ``usual_heldout_*`` values replace the others.

    >>> on_usual_sample({"step": 9, "heldout_loss": 2.5, "usual_heldout_loss": 2.0})
    {'step': 9, 'heldout_loss': 2.0}
    """
    if record.get("usual_heldout_loss") is None:
        return record
    point = dict(record)
    for name in record:
        if name.startswith("usual_heldout_"):
            point[name.removeprefix("usual_")] = point.pop(name)
    return point


def write_diverged_steps(task: Task, records: Sequence[Mapping[str, Any]]) -> None:
    """Save the logged steps of a diverged training job, so that its curve can be shown.

    Only rank 0 has the records, so other ranks do nothing.
    """
    if task.rank:
        return
    data = b"".join(map(storage.dump_json, records))
    with contextlib.suppress(StorageError, OSError):  # a failed write must not hide the divergence
        storage.write_atomic(storage.join(task.progress_url, _DIVERGED), data)


@contextlib.contextmanager
def keeping_diverged_steps(task: Task, records: Callable[[], Sequence[Mapping[str, Any]]]) -> Iterator[None]:
    """Save the result of ``records()`` if the ``with`` block raises ``DivergenceError``."""
    try:
        yield
    except DivergenceError:
        write_diverged_steps(task, records())
        raise


def read_logged_steps(folder: JobFolder) -> list[dict[str, Any]]:
    """Return the logged steps of a job that is complete or has diverged.

    The list is empty for other jobs, and if the ``metrics`` output has been deleted to save space.
    """
    urls = _list_final_files(folder)
    return [json.loads(line) for url in urls for line in storage.read_bytes(url).splitlines()]


def list_step_files(folder: JobFolder) -> list[str]:
    """Return the URLs of the files with a job's logged steps, oldest first.

    Until the job ends, these are the files that it has saved with its checkpoints.
    """
    urls = _list_final_files(folder)
    if urls or folder.manifest() is not None:
        return urls
    names = storage.list_names(folder.at("progress", "metrics"))
    # Pad the names with zeros, so that numbers sort by their value.
    return [folder.at("progress", "metrics", name) for name in sorted(names, key=lambda name: name.zfill(20))]


def _list_final_files(folder: JobFolder) -> list[str]:
    """Return the URL of the file with a complete or diverged job's logged steps, in a list, if it exists."""
    if (manifest := folder.manifest()) is not None:
        paths = [
            output["path"] for output in manifest["outputs"] if output["name"] == "metrics/metrics.jsonl"
        ]
    else:  # a job that is being retried still has the file of its diverged attempt, which must be ignored
        paths = [f"progress/{_DIVERGED}"] if folder.quarantined() else []
    urls = [folder.at(path) for path in paths]
    return [url for url in urls if storage.exists(url)]
