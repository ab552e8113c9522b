"""The ``tokenmill repeat`` command, which reproduces a run in a new folder and compares the results."""

import contextlib
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Annotated

import typer

from tokenmill import storage
from tokenmill.api.driving import RecipeRun, RunMode, releasing, start_run
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import Output
from tokenmill.api.placement import PlacementOptions, find_user_modules, make_executor, site_of
from tokenmill.api.repetition.changed_trainings import describe_changed_trainings, refuse_changed_jobs
from tokenmill.api.repetition.options import SavedRepeat, recall_options, save_options
from tokenmill.cli.command import RunArgument, command
from tokenmill.cli.run import serve_torchrun_rank
from tokenmill.config.yaml_values import parse_overrides
from tokenmill.errors import InputError, StorageError
from tokenmill.executors.control.trust import confirm_remote_modules, confirm_run
from tokenmill.executors.frozen.job_code import CodeFinder
from tokenmill.executors.frozen.snapshot import site_folders
from tokenmill.operations import repeating
from tokenmill.operations.report_sections.run_warnings import list_warnings
from tokenmill.operations.tables import print_table
from tokenmill.recipes.repetition import load_repetition
from tokenmill.run_folder.changes import describe_changes, find_input_changes
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import list_ancestors
from tokenmill.run_folder.listing.cache import cached_listings
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.removals import read_records
from tokenmill.run_folder.secrets.declared import run_redactor
from tokenmill.run_folder.secrets.streams import hide_in_streams


@dataclass(frozen=True, kw_only=True)
class RepeatOptions(RunMode):
    """Options of ``repeat``."""

    overrides: Annotated[
        list[str] | None,
        typer.Option(
            "--set", metavar="inputs.NAME=PATH", help="Give the new path of an input that has moved."
        ),
    ] = None
    reuse: Annotated[
        list[str] | None,
        typer.Option("--reuse", metavar="JOB", help="Use this job's stored result instead of computing it."),
    ] = None
    write_outside: Annotated[
        list[str] | None,
        typer.Option(
            "--write-outside",
            metavar="JOB",
            help="Repeat this job although it writes outside the run folder.",
        ),
    ] = None


@command
def repeat(
    run_dir: RunArgument,
    new_dir: Annotated[
        str,
        typer.Option(
            "--run-dir", metavar="FOLDER", help="Put the new run in this folder. The default is RUN-repeat."
        ),
    ] = "",
    *,
    mode: RepeatOptions,
    placement: PlacementOptions,
    notify_options: NotifyOptions,
    output: Output,
) -> None:
    """Compute a run again from its folder, with its recorded jobs and modules, and compare the results."""
    # Check the request, and ask the user to trust the run's code, before the new folder is written.
    run_url = storage.absolute(run_dir).rstrip("/")
    new_url = storage.absolute(new_dir or f"{run_url}-repeat")
    parse_overrides(mode.overrides)  # a typo is refused before anything is written
    confirm_run(run_url)  # also for a dry run, which imports the modules
    hide_in_streams(run_redactor(run_url).text)
    repeating.refuse_used_folder(run_url, new_url)
    software = repeating.choose_software(run_url)
    confirm_remote_modules(run_url, list(software.modules))
    if not mode.dry_run:
        confirm_run(new_url)
        repeating.begin_repetition(run_url, new_url)
    if software.modules:
        modules = describe_changes(list(software.modules))
        print(f"importing the custom code that the run has stored: {modules}", file=sys.stderr)
    # Run the recorded jobs in the new folder, with the modules that the original run stored.
    with repeating.use_stored_modules(run_url, software, "" if mode.dry_run else new_url):
        if not mode.dry_run:
            serve_torchrun_rank(placement, new_url)
        recipe = _load_recipe(run_url, new_url, mode)
        if not mode.use_new_inputs:
            finder = CodeFinder(find_user_modules(placement), run_url)
            refuse_changed_jobs(run_url, recipe, software.modules, finder)
        if placement.site:
            site = site_of(make_executor(placement, only_look=True))
            repeating.refuse_hidden_modules(software, recipe.jobs, site_folders(site))
        recipe = releasing(recipe) if mode.release else recipe
        run = RecipeRun(recipe=recipe, run_dir=new_url, retry_failed=True, shows_results=False)
        start_run(run, mode, placement, notify_options, output)
    if not mode.dry_run:
        _show_comparison(run_url, new_url, output)
        _print_warnings(new_url)


def _print_warnings(new_url: str) -> None:
    """Print the warnings of the repetition's jobs, which its report lists."""
    report_url = storage.join(new_url, "report.json")
    if storage.exists(report_url):
        for text in list_warnings(storage.read_json(report_url)):
            print(f"warning: {text}", file=sys.stderr)


def _load_recipe(run_url: str, new_url: str, mode: RepeatOptions) -> Recipe:
    """Build the recipe that repeats the run.

    ``--set`` and ``--reuse`` are saved in the new folder, except in a dry run. A later command may omit them.
    """
    typed_options = SavedRepeat(
        overrides=tuple(mode.overrides or ()),
        reuse=tuple(mode.reuse or ()),
        working_dir=os.getcwd(),
    )
    options = recall_options(new_url, typed_options)
    with contextlib.chdir(options.working_dir):
        overrides = parse_overrides(options.overrides)
        recipe = load_repetition(
            run_url,
            overrides,
            options.reuse,
            mode.write_outside or (),
            uses_new_inputs=mode.use_new_inputs,
            keeps_old_inputs=mode.keep_old_inputs,
        )
    if not mode.dry_run:
        save_options(new_url, options)
    return recipe


def _describe_weight_comparison(
    ports: Sequence[repeating.RepeatedPort], changes: Mapping[str, str]
) -> Iterator[str]:
    """Yield sentences that say whether the repeated run's weights match the original's."""
    if any(port.different and not port.has_weights for port in ports):
        yield "Files that hold times or paths, such as metrics.jsonl, always differ."
    for port in ports:
        if port.has_weights:
            verdict = "DIFFER from the original's" if port.different else "are bitwise the same"
            yield f"The weights of {port.name} {verdict}."
            job_name = port.name.partition(".")[0]
            change = changes.get(job_name)
            if port.different and change:
                yield f"The original was changed during its training: {change}."


def _list_runs_with_removals(*run_urls: str) -> list[str]:
    """Return the runs from which documents were removed directly, among these runs and their ancestors."""
    folders = [folder for url in run_urls for folder in folders_of(url).values()]
    runs = {resolve_links(folder.run_url) for folder in (*folders, *list_ancestors(folders))}
    return sorted(url for url in runs if any(not record.get("origin") for record in read_records(url)))


def _list_changed_inputs(run_url: str, new_url: str) -> list[str]:
    """Describe the input files that both runs read, and that were changed or copied between the runs."""
    originals = folders_of(run_url)
    changes = []
    with cached_listings():
        for name, folder in folders_of(new_url).items():
            if name not in originals or _list_input_paths(originals[name]) != _list_input_paths(folder):
                continue
            # The repetition has succeeded, so an input that has become unreadable must not fail the command.
            with contextlib.suppress(InputError, StorageError):
                changes += find_input_changes(originals[name], with_missing=True)
    return list(dict.fromkeys(map(str, changes)))


def _list_input_paths(folder: JobFolder) -> list[str]:
    return [path for source in folder.sources.values() for path in source.paths]


def _print_possible_causes(run_url: str, new_url: str) -> None:
    """Print the changed inputs and the document removals that may explain why two runs' results differ."""
    changed_inputs = _list_changed_inputs(run_url, new_url)
    if changed_inputs:
        print(f"The input may have changed since the original read it: {describe_changes(changed_inputs)}.")
    runs_with_removals = _list_runs_with_removals(run_url, new_url)
    if runs_with_removals:
        print(
            f"Documents were removed from {', '.join(runs_with_removals)}. A result that was made before a "
            "removal may differ from one that was made after it."
        )


def _show_comparison(run_url: str, new_url: str, output: Output) -> None:
    ports = repeating.compare_results(run_url, new_url)

    def print_text() -> None:
        rows = [
            (port.name, str(port.num_files), describe_changes(port.different) or "none") for port in ports
        ]
        if rows:
            print_table(["result", "files", "different"], rows)
            print(*_describe_weight_comparison(ports, describe_changed_trainings(run_url)), sep="\n")
            if any(port.different for port in ports):
                _print_possible_causes(run_url, new_url)
        else:
            print("no job is complete in both runs yet; the same command compares them later")
        print(f"\nnew run: {new_url}")

    output.show({"run": new_url, "results": [asdict(port) for port in ports]}, print_text, quiet=new_url)
