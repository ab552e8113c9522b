"""Identify a job's run in the experiment trackers, and check that a tracker can be used.

``find_target`` derives the run's id, project and name. They are the same for every attempt of the job and for
``tokenmill sync``, so all of them continue one run. Most trackers cannot remove steps, so each rollback
starts another run, whose id and name end with the number of rollbacks.
"""

import hashlib
import importlib.util
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.base.installer import install_hint
from tokenmill.config.values import build
from tokenmill.errors import ConfigError, MissingExtraError
from tokenmill.run_folder.files.paths import is_run, split_job_url
from tokenmill.run_folder.files.run_file import read_run_file
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.tracking import TrackerKind, TrackingConfig

_ROLLBACKS_FILE = "tracker_rollbacks.json"


@dataclass(frozen=True, kw_only=True)
class TrackerTarget:
    """The identity and the config of a job's run, which are the same in all trackers."""

    options: TrackingConfig
    id: str
    """The id of the job's first run in the trackers, which is the same in every attempt of the job."""
    project: str
    group: str
    name: str
    config: Mapping[str, Any]
    folder: str
    """The URL of a folder within the job's folder, where clients write their files."""
    may_rewind: bool = True
    """Whether to remove a tracker's steps after the last valid step, because the job will repeat them."""
    num_rollbacks: int = 0
    """The number of times that the job has discarded logged steps, in all its attempts."""

    @property
    def suffix(self) -> str:
        """The ending of the current run's id and name, which is empty before the first rollback."""
        return f"-rollback-{self.num_rollbacks}" if self.num_rollbacks else ""


def record_rollback(target: TrackerTarget) -> TrackerTarget:
    """Count a rollback in the job's folder, for later attempts and ``sync``, and return the new target."""
    num_rollbacks = target.num_rollbacks + 1
    storage.write_atomic(storage.join(target.folder, _ROLLBACKS_FILE), storage.dump_json(num_rollbacks))
    return replace(target, num_rollbacks=num_rollbacks)


def own_trackers(job: Job) -> list[TrackerKind]:
    """Return the trackers that a built-in job's config names, at its top level or in a section."""
    if not job.kind.is_built_in:
        return []
    sections = [job.config, *(value for value in job.config.values() if isinstance(value, Mapping))]
    return [kind for section in sections for kind in section.get("trackers", ())]


def find_target(
    job_url: str,
    job: str,
    config: Mapping[str, Any],
    *,
    part: str = "",
    changes: Mapping[str, Any] | None = None,
) -> TrackerTarget:
    """Return a job's tracker run, using the ``tracking`` section recorded in its run folder.

    Args:
        job_url: the job's folder.
        job: the job's name.
        config: the job's options, without secrets.
        part: the model's name, if the job evaluates several models side by side.
        changes: values that override those of the ``tracking`` section.
    """
    run_url, folder_name, _ = split_job_url(job_url)
    run_record = read_run_file(run_url) if run_url and is_run(run_url) else {}
    options = build(TrackingConfig, {**run_record.get("tracking", {}), **(changes or {})}, "tracking")
    group = options.name or run_url.rpartition("/")[2]
    # The creation time distinguishes a run from a deleted one at the same path, whose id W&B would refuse.
    digest = hashlib.sha256(f"{run_record.get('created')} {folder_name} {part}".encode(errors="replace"))
    folder = storage.join(job_url, "progress", *(["trackers", part] if part else []))
    rollbacks_url = storage.join(folder, _ROLLBACKS_FILE)
    return TrackerTarget(
        options=options,
        id=digest.hexdigest()[:20],
        project=options.project
        or re.sub(r"[^\w.-]+", "-", run_record["name"] if options.trackers and run_record else job),
        group=group,
        name="/".join(filter(None, [group, job, part])),
        config=config,
        folder=folder,
        num_rollbacks=storage.read_json(rollbacks_url) if storage.exists(rollbacks_url) else 0,
    )


def check_package(kind: TrackerKind) -> None:
    """Raise MissingExtraError unless a tracker's package is installed, without importing it."""
    try:
        is_installed = importlib.util.find_spec(kind) is not None
    except ValueError:  # the package is already imported, but not from a file
        is_installed = True
    if not is_installed:
        raise MissingExtraError(
            f"the tracker {kind} is not installed", where="trackers", fix=install_hint(kind)
        )


def check_destination(kind: TrackerKind, options: TrackingConfig, folder: str) -> None:
    """Raise ConfigError if a tracker lacks a usable folder, server or project name for the run."""
    if kind == "tensorboard" and not storage.is_local(folder):
        fix = "use another tracker, or tokenmill ui"
        raise ConfigError("TensorBoard's files need a local folder", where="trackers", got=folder, fix=fix)
    # MLflow's own default is a database in the working folder of each task.
    if kind == "mlflow" and not (options.mlflow_uri or variable("MLFLOW_TRACKING_URI")):
        fix = "--set tracking.mlflow_uri=http://HOST:5000, or export MLFLOW_TRACKING_URI"
        raise ConfigError("no MLflow tracking server is configured", where="trackers", fix=fix)
    if kind == "wandb" and re.search(r"[/\\#?%:]", options.project):
        expected = "a name without / \\ # ? % :"
        raise ConfigError(
            "W&B does not accept this project name",
            where="tracking.project",
            expected=expected,
            got=options.project,
        )
