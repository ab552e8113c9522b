"""The UI's table of the options in which runs or a sweep's members differ, by their ``--set`` keys."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from tokenmill.cli.dashboard.experiments.option_names import is_internal_option
from tokenmill.cli.dashboard.job_options import format_options, read_sized_config
from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.trainings import ShownTraining
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.reporting.markup import Html, note, section, table, tag

_MAX_CHARACTERS = 200
_JOB_KEYS = ("entry", "resources", "sharding")


def render_differences(runs: Sequence[OpenRun], trainings: Sequence[ShownTraining]) -> Html:
    """Return a table of the options that differ between training jobs.

    Each training job has a column, and so has each run without a training job. A training job's options
    include those of the jobs before it, since an ablation often changes only the data.
    """
    columns = {
        training.label: _read_compared_options(training.run, training.run.now.lineage(training.job))
        for training in trainings
    }
    for run in runs:
        if all(training.run is not run for training in trainings):
            columns[run.name] = _read_compared_options(run, run.now.jobs)
    rows = []
    # A group is "inputs" or "jobs.NAME". In each column it has a mapping of options, or is absent.
    for group in dict.fromkeys(group for column in columns.values() for group in reversed(column)):
        per_column = [column.get(group) for column in columns.values()]
        present = [options for options in per_column if options is not None]
        if len(present) < len(per_column):
            rows.append([group, *("no such job" if options is None else "present" for options in per_column)])
        # Jobs with different entry functions have unrelated options, so only their entries are shown.
        is_same_entry = len({options.get("entry") for options in present}) == 1
        keys = sorted({key for options in present for key in options}) if is_same_entry else ["entry"]
        for key in keys:
            if len({options.get(key) for options in present}) > 1:
                texts = ["" if options is None else options.get(key, "not set") for options in per_column]
                rows.append([f"{group}.{key}", *texts])
    cells = ([tag("code", key), *map(format_cell, values)] for key, *values in rows)
    content = table(["option", *columns], cells, "options") if rows else note("All options are the same.")
    return section("Options that differ", content)


def _read_compared_options(run: OpenRun, jobs: Collection[str]) -> dict[str, dict[str, str]]:
    """Return the result of ``read_job_options`` without the internal options of training jobs."""
    now = run.now
    groups = read_job_options(run, jobs)
    for job, kind in read_kinds(now.record).items():
        if job in jobs and kind.is_training:
            group = f"jobs.{now.origin(job)}"
            groups[group] = {
                key: value
                for key, value in groups[group].items()
                if not is_internal_option(kind, key.removeprefix("config."))
            }
    return groups


def read_job_options(run: OpenRun, jobs: Collection[str]) -> dict[str, dict[str, str]]:
    """Return the values of ``inputs`` and of each ``jobs.NAME`` as text, by their dotted keys."""
    now = run.now
    recipe = now.record["recipe"]
    groups = {"inputs": {name: ", ".join(urls) for name, urls in recipe["inputs"].items()}}
    for job in recipe["jobs"]:
        if job["name"] in jobs:
            values = {key: job[key] for key in _JOB_KEYS if key in job}
            values["config"] = read_job_config(run, job)
            # Name each input's job as in the recipe, so that the copies of a sweep compare as equal.
            sources = {name: source.partition(".") for name, source in job["inputs"].items()}
            values["inputs"] = {
                name: now.origin(parent) + dot + port for name, (parent, dot, port) in sources.items()
            }
            groups[f"jobs.{now.origin(job['name'])}"] = format_options(values)
    redacted: dict[str, dict[str, str]] = run.redactor.value(groups)
    return redacted


def read_job_config(run: OpenRun, job: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a job's config, including the sizes that an earlier job has chosen for its training."""
    status = run.now.jobs[job["name"]].status
    if status.num_shards is None:  # the job has no plan yet
        config: Mapping[str, Any] = job["config"]
        return config
    folder = run.now.folder(job["name"])
    return run.remember(("sized", job["name"]), status.folder, lambda: read_sized_config(folder, job))


def format_cell(text: str) -> object:
    """Return a table cell for a value. A long value is collapsed."""
    if len(text) <= _MAX_CHARACTERS:
        return text
    return tag("details", tag("summary", f"{text[:_MAX_CHARACTERS]} …"), text)
