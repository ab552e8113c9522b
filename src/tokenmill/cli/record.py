"""The ``tokenmill record`` command, which shows the software and the command that a run used."""

import contextlib
import shlex
import time

from tokenmill import storage
from tokenmill.api.options import Output
from tokenmill.api.placement import redactor_of
from tokenmill.api.repetition.changed_trainings import describe_changed_trainings
from tokenmill.api.saved_command import read_command
from tokenmill.cli.command import RunArgument, command
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.frozen.software import MAIN_PACKAGES, locate_archive, read_task_packages
from tokenmill.operations.repeating import list_changed_modules
from tokenmill.operations.tables import print_table
from tokenmill.run_folder.changes import describe_changes
from tokenmill.run_folder.files.paths import name_job
from tokenmill.run_folder.output_request import read_output_request
from tokenmill.run_folder.reading import read_run
from tokenmill.run_folder.record.fields import STORED_PREFIX, RunRecord, RunSoftware
from tokenmill.run_folder.record.stored import read_record
from tokenmill.run_folder.secrets.declared import build_redactor

_UNKNOWN = "unknown"


@command
def record(run_dir: RunArgument, *, output: Output) -> None:
    """Show the version of tokenmill, the packages and the modules that a run has used.

    With --quiet, all packages are listed.
    """
    run = read_run(run_dir)
    run_url = storage.absolute(run_dir)
    run_record = read_record(run_url)
    packages = read_task_packages(run_url, run_record.software[-1]) if run_record.software else {}
    if output.quiet and not packages:
        raise InputError(
            "the run has not recorded its packages",
            where=run_url,
            fix="omit --quiet to see what the run has recorded",
        )
    last_command = _describe_command(run_url)
    inputs = run["recipe"]["inputs"]
    stored_results = [url for name, urls in inputs.items() if name.startswith(STORED_PREFIX) for url in urls]
    rows = [("last command", last_command), ("repeats", run_record.repeats)]
    changed_trainings = describe_changed_trainings(run_url)
    rows += [("changed training", f"{job}: {change}") for job, change in changed_trainings.items()]
    rows += [("stored result", url) for url in stored_results]
    rows += _list_choices(run_record)
    for index, software in enumerate(run_record.software):
        since = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(software.since))
        rows += [("continued" if index else "began", since), *_list_software(run_url, software)]
        if index:
            changed = list_changed_modules(run_record.software[index - 1 : index + 1])
            rows.append(("  changed modules", ", ".join(changed)))
    identities = {job["name"]: job["identity"] for job in run["jobs"]}
    output.show(
        {
            "recipe": run["name"],
            "command": last_command,
            "identities": identities,
            "changed_trainings": changed_trainings,
            "stored_results": stored_results,
            **plain(run_record),
        },
        lambda: print_table(["recipe", run["name"]], [row for row in rows if row[1]]),
        quiet="\n".join(f"{name}=={version}" for name, version in packages.items() if name != "python"),
    )


def _describe_command(run_url: str) -> str:
    """Return the run's saved command with secrets redacted, or "" if ``run`` did not start the run."""
    with contextlib.suppress(ConfigError):
        saved = read_command(run_url)
        words = [
            "tokenmill",
            "run",
            saved.recipe,
            *(word for override in saved.overrides for word in ("--set", override)),
        ]
        if request := read_output_request(run_url):
            words += request.words()
        # Redact the command's own secrets too: the jobs do not know one that a later override replaced.
        redactor = redactor_of(run_url) | build_redactor(words, {}, ())
        return shlex.join(map(redactor.text, words))
    return ""


def _list_choices(run_record: RunRecord) -> list[tuple[str, str]]:
    """Return the table rows for what the run fixed at its start."""
    if run_record.choices is None:
        return []
    return [
        *((f"inputs.{name}", path) for name, path in run_record.choices.shipped_inputs.items()),
        (
            "no robots.txt check in",
            ", ".join(map(name_job, run_record.choices.without_robots)),
        ),
    ]


def _list_software(run_url: str, software: RunSoftware) -> list[tuple[str, str]]:
    packages = read_task_packages(run_url, software)
    versions = [f"{name} {packages[name]}" for name in MAIN_PACKAGES if name in packages]
    return [
        ("  tokenmill", f"{software.release or _UNKNOWN} (commit {software.commit or _UNKNOWN})"),
        ("  executor", software.executor),
        ("  platform", software.platform),
        ("  packages", ", ".join(versions) or _UNKNOWN),
        ("  modules", describe_changes(list(software.modules))),
        ("  stored in", locate_archive(run_url, software.archive) if software.archive else ""),
        *(("  not stored", f"{name}: {reason}") for name, reason in software.not_stored.items()),
    ]
