"""The options view of the web UI: a run's inputs and overrides, then all options of one job.

``dashboard.views.frame`` renders this view. Options that the user set are marked with their source, which is
the command or the user's recipe file.
"""

from collections.abc import Mapping

from tokenmill.api.saved_command import read_command
from tokenmill.cli.dashboard.job_options import format_options, list_defaults, read_chosen_values
from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.trainings import has_curves
from tokenmill.cli.dashboard.views.differences import format_cell, read_job_config, read_job_options
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError
from tokenmill.run_folder.reporting.markup import Html, choices, join, note, section, table, tag

_BY_COMMAND = "set by the command"
_BY_FILE = "set by your recipe"


def render(run: OpenRun, query: Query) -> list[Html]:
    """Render the run's inputs and overrides, and the options of the job that the query selects.

    The default is the run's last training job, or its first job if it has no training job.
    """
    jobs = list(run.now.jobs)
    trainings = [job for job in jobs if has_curves(run, job)]
    job = query.choice("job", dict.fromkeys([*trainings[-1:], *jobs]))
    addresses = {name: query.only("run", "view").address(job=name) for name in jobs}
    groups = read_job_options(run, [job])
    inputs_and_overrides = {f"inputs.{name}": urls for name, urls in groups.pop("inputs").items()}
    sources: dict[str, str] = {}
    remark = join()
    try:
        overrides, sources = _read_user_options(run)
        inputs_and_overrides |= {
            key: value for key, value in overrides.items() if key not in inputs_and_overrides
        }
    except ConfigError as error:
        remark = note(f"The options that you set cannot be shown: {error.what}.")
    rows = (_build_row(key, value, sources.get(key, "")) for key, value in inputs_and_overrides.items())
    [(group, options)] = groups.items()
    return [
        section("Inputs and command-line options", table(["option", "value"], rows, "options"), remark),
        choices(addresses, job),
        _render_job(run, job, {f"{group}.{key}": value for key, value in options.items()}, sources),
    ]


def _render_job(run: OpenRun, job: str, options: Mapping[str, str], marks: Mapping[str, str]) -> Html:
    """Render the table of a job's options.

    Options that the user set come first, then ``auto`` options that the job resolved, then all others.
    ``marks`` has the source of each option that the user set.
    """
    now = run.now
    prefix = f"jobs.{now.origin(job)}.config."
    used_values = {prefix + name: value for name, value in read_chosen_values(now.folder(job)).items()}
    auto_values = {key: f"auto: {value}" for key, value in used_values.items() if options.get(key) == "auto"}
    [recorded] = (recipe_job for recipe_job in now.record["recipe"]["jobs"] if recipe_job["name"] == job)
    defaults = list_defaults(recorded["entry"], read_job_config(run, recorded))
    values = {prefix + key: value for key, value in defaults.items()} | {**options, **auto_values}
    keys = sorted(values, key=lambda key: (key not in marks, key not in auto_values, key))
    rows = (_build_row(key, values[key], marks.get(key, ""), is_recorded=key in options) for key in keys)
    has_unresolved_auto = (
        now.jobs[job].status.state != "complete" and options.get(f"{prefix}batch_size") == "auto"
    )
    hint = "Until the job is complete, see its log for the values that it chose for options set to `auto`."
    remark = note(hint) if has_unresolved_auto else ""
    return section(f"Options of {job}", remark, table(["option", "value"], rows, "options"))


def _build_row(key: str, value: str, mark: str, *, is_recorded: bool = True) -> list[object]:
    """Return the cells of one option: bold if the user set it, or marked as default if not recorded."""
    if mark:
        return [tag("b", tag("code", key)), join(format_cell(value), " ", tag("span.pill.chosen", mark))]
    return [
        tag("code", key),
        join(format_cell(value), "" if is_recorded else tag("span.quiet", " (default)")),
    ]


def _read_user_options(run: OpenRun) -> tuple[dict[str, str], dict[str, str]]:
    """Return the overrides of the run's command, and the source of each option that the user set.

    Both mappings are by dotted key. The source is a label for the command or for the user's recipe file.

    Raises:
        ConfigError: the run has not saved its command.
    """
    command = read_command(run.url)
    recipe_options = yaml_values.parse_yaml(command.text, command.recipe).mapping if command.text else {}
    sources = dict.fromkeys(format_options(recipe_options), _BY_FILE)
    values: dict[str, str] = {}
    for override in yaml_values.parse_overrides(command.overrides):
        if override.is_merge:
            values |= format_options({override.key: override.value})
        else:
            # Replacing a value discards the earlier overrides of the keys inside it.
            values = {key: text for key, text in values.items() if not key.startswith(f"{override.key}.")}
            values[override.key] = override.value_text
        sources |= dict.fromkeys(format_options({override.key: override.value}), _BY_COMMAND)
    return run.redactor.value(values), sources | dict.fromkeys(values, _BY_COMMAND)
