"""The run that a job has in a tracker, and the checks that trackers can be used."""

import hashlib
import importlib.util
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.base.installer import install_hint
from tokenmill.config.values import build
from tokenmill.errors import ConfigError, MissingExtraError
from tokenmill.run_folder.files.paths import locate_run_file, split_job_url
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.tracking import TrackerKind, TrackingConfig

__all__ = ["TrackerTarget", "check_destination", "check_package", "find_target", "own_trackers"]


@dataclass(frozen=True, kw_only=True)
class TrackerTarget:
    """A job's run, as all trackers know it."""

    options: TrackingConfig
    id: str
    """The same in every attempt of the job."""
    project: str
    group: str
    name: str
    config: Mapping[str, Any]
    folder: str
    """A URL in the job's folder, for the files of clients."""
    may_rewind: bool = True
    """True if later steps than those that are sent will be repeated, and so are to be removed."""


def own_trackers(job: Job) -> list[TrackerKind]:
    """Return the trackers that a job's own options name, in any of their sections."""
    if not job.kind.is_built_in:
        return []
    sections = [job.config, *(each for each in job.config.values() if isinstance(each, Mapping))]
    return [kind for section in sections for kind in section.get("trackers", ())]


def find_target(
    job_url: str,
    job: str,
    config: Mapping[str, Any],
    *,
    part: str = "",
    changes: Mapping[str, Any] | None = None,
) -> TrackerTarget:
    """Return the run of a job, by the section ``tracking`` that its run folder has recorded.

    Args:
        job_url: the job's folder.
        job: its name.
        config: its options, without secrets.
        part: the model, if the job evaluates several side by side.
        changes: values that replace those of the section.
    """
    run_url, folder_name, _ = split_job_url(job_url)
    url = locate_run_file(run_url)
    run = storage.read_json(url) if run_url and storage.exists(url) else {}
    options = build(TrackingConfig, {**run.get("tracking", {}), **(changes or {})}, "tracking")
    group = options.name or run_url.rpartition("/")[2]
    # The time distinguishes a run from a deleted one of the same path, whose id W&B would refuse.
    digest = hashlib.sha256(f"{run.get('created')} {folder_name} {part}".encode(errors="replace"))
    return TrackerTarget(
        options=options,
        id=digest.hexdigest()[:20],
        project=options.project or re.sub(r"[^\w.-]+", "-", run["name"] if options.trackers and run else job),
        group=group,
        name="/".join(filter(None, [group, job, part])),
        config=config,
        folder=storage.join(job_url, "progress", *(["trackers", part] if part else [])),
    )


def check_package(kind: TrackerKind) -> None:
    """Raise MissingExtraError unless a tracker's client is installed; it is not imported."""
    try:
        is_installed = importlib.util.find_spec(kind) is not None
    except ValueError:  # it is imported already, but not from a file
        is_installed = True
    if not is_installed:
        raise MissingExtraError(
            f"the tracker {kind} is not installed", where="trackers", fix=install_hint(kind)
        )


def check_destination(kind: TrackerKind, options: TrackingConfig, folder: str) -> None:
    """Raise ConfigError if a tracker has no place for the run in a folder."""
    if kind == "tensorboard" and not storage.is_local(folder):
        fix = "use another tracker, or tokenmill ui"
        raise ConfigError("TensorBoard's files need a local folder", where="trackers", got=folder, fix=fix)
    # MLflow's own default is a database in the working folder of each task.
    if kind == "mlflow" and not (options.mlflow_uri or variable("MLFLOW_TRACKING_URI")):
        fix = "--set tracking.mlflow_uri=http://HOST:5000, or export MLFLOW_TRACKING_URI"
        raise ConfigError("MLflow has no tracking server", where="trackers", fix=fix)
    if kind == "wandb" and re.search(r"[/\\#?%:]", options.project):
        expected = "a name without / \\ # ? % :"
        raise ConfigError(
            "W&B refuses this name", where="tracking.project", expected=expected, got=options.project
        )
