"""The ``tokenmill sync`` command, which sends a run's stored metrics to experiment trackers."""

from collections.abc import Iterator, Mapping
from typing import Annotated, Any

import typer

from tokenmill.api.evaluation_results import port_files, read_result
from tokenmill.api.options import Output, stdout_to_stderr
from tokenmill.api.placement import redactor_of
from tokenmill.api.runs import Run
from tokenmill.cli.command import RunArgument, command
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError
from tokenmill.evaluation.analysis.tracking import record_of_results
from tokenmill.executors.control.trust import confirm_run
from tokenmill.executors.run_state import JobStatus
from tokenmill.operations.tables import print_table
from tokenmill.run_folder.files.paths import locate_job_folder
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.starts import read_starts
from tokenmill.training.tracking.clients import Ending
from tokenmill.training.tracking.target import check_destination, check_package, find_target, own_trackers
from tokenmill.training.tracking.tracked_job import send_steps

_Records = list[dict[str, Any]]
_ENDINGS: dict[str, Ending] = {"complete": "complete", "failed": "failed", "running": "running"}
"""The state that a tracker is given for each job state. Any other job state is sent as "stopped"."""
_COLUMNS = ("run", "tracker", "last_step", "outcome")


@command
def sync(
    run_dir: RunArgument,
    overrides: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="tracking.KEY=VALUE",
            help="Change a tracking option for this command only. You can repeat this option.",
        ),
    ] = None,
    *,
    output: Output,
) -> None:
    """Send a run's curves and scores to W&B, TensorBoard, MLflow or trackio.

    Only the values that the tracker does not have yet are sent.
    """
    run = Run(run_dir)
    confirm_run(run_dir)  # the run's records name the servers that will get this user's keys
    changes = dict(map(_parse_tracking_override, yaml_values.parse_overrides(overrides)))
    statuses = run.jobs.values()
    has_job_trackers = any(own_trackers(JobFolder(status.folder).job) for status in statuses)
    if not (has_job_trackers or _has_run_trackers(run, changes)):
        raise ConfigError(
            "the run has no experiment tracker configured",
            where=run_dir,
            fix="add --set 'tracking.trackers=[wandb]'",
        )
    with stdout_to_stderr():  # some clients print
        rows = [row for status in statuses for row in _sync_job(run, status, changes)]

    def text() -> None:
        if rows:
            cells = [[str(row[name]) for name in _COLUMNS] for row in rows]
            print_table([name.replace("_", " ") for name in _COLUMNS], cells)
        else:
            print("nothing to send: no training job has a checkpoint yet, and no evaluation has results")

    output.show(rows, text)
    if not all(row["ok"] for row in rows):
        raise typer.Exit(1)


def _has_run_trackers(run: Run, changes: Mapping[str, Any]) -> bool:
    """Return whether the run's tracking options name a tracker, after the changes of ``--set``."""
    # The tracking options belong to the whole run, so the job's name is only a placeholder.
    target = find_target(locate_job_folder(run.path, "any"), "", {}, changes=changes)
    return bool(target.options.trackers)


def _parse_tracking_override(override: yaml_values.Override) -> tuple[str, Any]:
    """Return the key and the value of an override ``tracking.KEY=VALUE``."""
    path = override.path
    if len(path) != 2 or path[0] != "tracking":
        raise ConfigError(
            "--set can change only tracking options here",
            where=override.origin,
            expected="tracking.KEY=VALUE",
        )
    return path[1], override.value


def _sync_job(run: Run, status: JobStatus, changes: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Send one job's records to each tracker, and yield a row with each outcome."""
    folder = JobFolder(status.folder)
    redactor = redactor_of(run.path)
    recorded_options = find_target(folder.url, status.name, {}).options
    job_trackers = [*recorded_options.trackers, *own_trackers(folder.job)]
    for part, config, records in _read_tracker_runs(run, folder):
        target = find_target(folder.url, status.name, redactor.value(config), part=part, changes=changes)
        # `--set tracking.trackers=...` replaces the trackers that the job was configured with.
        trackers = target.options.trackers if "trackers" in changes else job_trackers
        for tracker in dict.fromkeys(trackers):
            last_step = max(record["step"] for record in records)
            row = {"run": target.name, "tracker": tracker, "last_step": last_step}
            # An offline job still writes TensorBoard's files.
            is_written_by_job = tracker in job_trackers and (
                tracker == "tensorboard" or not recorded_options.offline
            )
            if status.state == "running" and is_written_by_job:
                yield row | {"ok": True, "outcome": "left to the running job"}
                continue
            check_package(tracker)
            check_destination(tracker, target.options, folder.url)
            problems = send_steps(target, [tracker], records, _ENDINGS.get(status.state, "stopped"))
            yield row | {"ok": not problems, "outcome": redactor.text(problems.get(tracker, "up to date"))}


def _read_tracker_runs(run: Run, folder: JobFolder) -> Iterator[tuple[str, Mapping[str, Any], _Records]]:
    """Yield the name, config and records of each experiment-tracker run that belongs to a job.

    The name distinguishes several tracker runs of one job. It is "" for the job's main tracker run.
    """
    job = folder.job
    steps = [record for record in run.metrics(job.name) if "step" in record]
    urls = port_files(folder, "results") if job.kind.writes_scores else {}
    results = {digest: read_result(url) for digest, url in urls.items()}
    manifest = folder.manifest()
    if manifest is None and "every_steps" in job.config:
        # Hold back the last step: its checkpoint comes before its scores, which could not be added later.
        steps = steps[:-1]
    if steps:
        # A training job: one tracker run with its steps, and the scores up to the last of those steps.
        scores = [
            record
            for record in map(record_of_results, results.values())
            if record["step"] <= steps[-1]["step"]
        ]
        # A job may have chosen sizes that its recipe does not have.
        starts = read_starts(folder.url)
        recipe_config = job.kind.select_options(job.config)
        started_config = starts[-1].config if starts else {}
        yield "", {**recipe_config, **started_config}, steps + scores
    elif results and job.kind.role == "checkpoint_evaluation":
        # An evaluation of checkpoints: one tracker run with all scores.
        yield "", job.config, list(map(record_of_results, results.values()))
    elif manifest:
        # Any other finished job: one tracker run for each result file.
        for file in manifest["outputs"]:
            if result := results.get(file["sha256"]):
                name = file["name"].removeprefix("results/").removesuffix(".json")
                config = {**result["config"], "model": result["model"]}
                yield "" if name == "results" else name, config, [record_of_results(result)]
