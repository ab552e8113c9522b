"""A job that publishes evaluation results to a folder or a Hugging Face dataset, and to trackers.

The input ``results`` has a file for every model. The optional input ``tables`` comes from ``tables.run``. The
output ``published/files.json`` lists what was copied where.

The folder gets ``results/…``, ``tables/…`` and, last, a README.md. That is a dataset card with the scores,
which also declares the tables to the Hub and the ``datasets`` library.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import yaml

from tokenmill import storage
from tokenmill.config.values import added
from tokenmill.data.publishing.destination import Destination, check_upload
from tokenmill.errors import ConfigError, InputError, NetworkError
from tokenmill.evaluation.analysis.leaderboard import model_of
from tokenmill.evaluation.analysis.signal import training_of
from tokenmill.evaluation.analysis.tracking import scores_of
from tokenmill.executors.planning.estimate import checker
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.tracking import TrackerKind
from tokenmill.training.tracking.target import check_destination, check_package, find_target
from tokenmill.training.tracking.tracked_job import send_steps

_FORMAT = "tokenmill.results"


@dataclass(frozen=True, kw_only=True)
class PublishConfig:
    """The destinations to which evaluation results are published.

    Raises:
        ConfigError: neither ``folder`` nor ``trackers`` is set.
    """

    folder: str = ""
    """Path or URL of a folder, such as ``hf://datasets/OWNER/REPOSITORY``. If empty, nothing is copied."""
    trackers: tuple[TrackerKind, ...] = ()
    """Trackers that get the scores of each step: tensorboard, wandb, mlflow or trackio.

    TensorBoard's files are written to the job's ``progress/`` folder.
    """
    project: str = ""
    """Project name for online trackers. Empty uses the ``tracking`` section's project, or the job's name."""
    private: bool = added(True)
    """Whether a Hub repository is private. An existing repository with the other visibility is refused."""

    def __post_init__(self) -> None:
        if not (self.folder or self.trackers):
            raise ConfigError(
                "no destination is set for publishing the results",
                where="folder, trackers",
                expected="one of them, or both",
            )


@role("analysis")
@checker(check_upload)
@ports(lambda _: Ports(needs=("results",), takes=("tables",), gives=("published",), writes_outside=True))
def run(config: PublishConfig, task: Task) -> None:
    """Copy results and log them to trackers. The job runs as one shard (``mode: whole``).

    Raises:
        ConfigError: TensorBoard cannot write to the job's folder, or the repository has the other visibility.
        InputError: an input holds no results.
        MissingExtraError: the package of a tracker is not installed.
        NetworkError: a tracker has not taken the scores.
        StorageError: a file could not be written, or differs from what was written.
    """
    results = [_read(piece) for piece in task.inputs("results")]
    if config.trackers:
        _send_curves(config, task, results)
    copied = []
    if config.folder:
        pieces = [*task.inputs("results"), *task.inputs("tables")]
        for piece in pieces:
            digest = storage.sha256_of(piece.url)
            copied.append({"path": piece.name, "bytes": piece.num_bytes, "sha256": digest})
        table_names = [piece.name for piece in task.inputs("tables")]
        destination = Destination(config.folder)
        destination.prepare(private=config.private)
        destination.write({piece.name: piece for piece in pieces}, card(results, table_names), task)
    with task.output("published/files.json") as file:
        file.write(storage.dump_json({"folder": config.folder, "files": copied}))


def _send_curves(config: PublishConfig, task: Task, results: Sequence[Mapping[str, Any]]) -> None:
    """Send the scores of each step to the trackers.

    A tracker outage fails the job, because sending the scores is its purpose.
    """
    changes = {"project": config.project} if config.project else {}
    target = find_target(task.job_url, task.job.name, {}, changes=changes)
    for kind in config.trackers:
        check_package(kind)
        check_destination(kind, target.options, task.job_url)
    records = [{**scores, "step": step} for step, scores in curves(results).items()]
    problems = send_steps(target, config.trackers, records, "complete")
    if problems:
        name, problem = next(iter(problems.items()))
        raise NetworkError(
            f"the scores could not be sent to the tracker {name}", where="trackers", got=problem
        )


def _read(piece: Piece) -> Mapping[str, Any]:
    result = storage.read_json(piece.url)
    if not isinstance(result, dict) or result.get("format") != _FORMAT:
        raise InputError("this is not an evaluation results file", where=piece.name, expected="results.json")
    return result


def curves(results: Sequence[Mapping[str, Any]]) -> dict[int, dict[str, float]]:
    """Return the scores by step and name.

    If the results come from several training runs, each name is prefixed with its data set and seed.
    """
    training_runs = [training_of(result["model"]["name"]) for result in results]
    by_step: dict[int, dict[str, float]] = {}
    for result, (data_set, seed) in zip(results, training_runs, strict=True):
        prefix = f"{data_set}/{seed}/" if len(set(training_runs)) > 1 else ""
        scores = {f"{prefix}{name}": value for name, value in scores_of(result).items()}
        by_step.setdefault(int(result["model"]["step"] or 0), {}).update(scores)
    return by_step


def card(results: Sequence[Mapping[str, Any]], tables: Sequence[str]) -> bytes:
    """Return the dataset card (README.md), with the paths of the tables and each model's primary scores."""
    metadata = {
        "configs": [
            {"config_name": name.rpartition("/")[2].partition(".")[0], "data_files": name} for name in tables
        ]
    }
    scores = {model_of(result): scores_of(result) for result in results}
    names = sorted({name for row in scores.values() for name in row})
    lines = [["model", *names], ["---"] * (len(names) + 1)]
    for model, row in scores.items():
        lines.append([model, *(f"{row[name]:.4f}" if name in row else "–" for name in names)])
    table = "".join(f"| {' | '.join(line)} |\n" for line in lines)
    front_matter = f"---\n{yaml.safe_dump(metadata, sort_keys=False)}---\n\n" if tables else ""
    notes = "Primary metric of each benchmark, usually accuracy; bits per byte for texts.\n"
    return f"{front_matter}{table}\n{notes}".encode()
