"""``tokenmill repeat``."""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Annotated

import typer

from tokenmill import storage
from tokenmill.api.driving import RecipeRun, RunMode, releasing, start_run
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.placement import PlacementOptions, make_executor, site_of
from tokenmill.cli.command import Output, RunArgument, command
from tokenmill.cli.run import serve_torchrun_rank
from tokenmill.config import parse_overrides
from tokenmill.executors.changes import describe_changes
from tokenmill.executors.control.trust import confirm_remote_modules, confirm_run
from tokenmill.executors.frozen.snapshot import site_folders
from tokenmill.executors.record import repeating
from tokenmill.executors.secrets.declared import run_redactor
from tokenmill.executors.secrets.streams import hide_in_streams
from tokenmill.operations.tables import print_table
from tokenmill.recipes.repetition import load_repetition

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class RepeatOptions(RunMode):
    """Options of ``repeat``."""

    overrides: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="inputs.NAME=PATH", help="The new place of an input that has moved."),
    ] = None
    reuse: Annotated[
        list[str] | None,
        typer.Option("--reuse", metavar="JOB", help="Take this job's stored result, and do not compute it."),
    ] = None
    write_outside: Annotated[
        list[str] | None,
        typer.Option("--write-outside", metavar="JOB", help="Repeat this job, which writes outside the run."),
    ] = None


@command
def repeat(
    run_dir: RunArgument,
    new_dir: Annotated[
        str, typer.Option("--run-dir", metavar="FOLDER", help="Folder of the new run. Default: RUN-repeat.")
    ] = "",
    *,
    manner: RepeatOptions,
    placement: PlacementOptions,
    telling: NotifyOptions,
    output: Output,
) -> None:
    """Compute a run again from its folder, with its recorded jobs and modules, and compare the results."""
    run_url = storage.absolute(run_dir).rstrip("/")
    new_url = storage.absolute(new_dir or f"{run_url}-repeat")
    overrides = parse_overrides(manner.overrides)
    confirm_run(run_url)  # also for a dry run, which imports the modules
    hide_in_streams(run_redactor(run_url).text)
    repeating.refuse_used_folder(run_url, new_url)
    software = repeating.choose_software(run_url)
    confirm_remote_modules(run_url, list(software.modules))
    if not manner.dry_run:
        confirm_run(new_url)
        repeating.begin_repetition(run_url, new_url)
    if software.modules:
        print(f"the run's own code is imported: {describe_changes(list(software.modules))}", file=sys.stderr)
    with repeating.use_stored_modules(run_url, software, "" if manner.dry_run else new_url):
        if not manner.dry_run:
            serve_torchrun_rank(placement, new_url)
        recipe = load_repetition(run_url, overrides, manner.reuse or (), manner.write_outside or ())
        if placement.site:
            site = site_of(make_executor(placement, only_look=True))
            repeating.refuse_hidden_modules(software, recipe.jobs, site_folders(site))
        recipe = releasing(recipe) if manner.release else recipe
        run = RecipeRun(recipe=recipe, run_dir=new_url, retry_failed=True, shows_results=False)
        start_run(run, manner, placement, telling, output)
    if not manner.dry_run:
        _show_comparison(run_url, new_url, output)


def _judge_weights(ports: Sequence[repeating.RepeatedPort]) -> Iterator[str]:
    if any(port.different and not port.has_weights for port in ports):
        yield "Files that hold times or paths, such as metrics.jsonl, always differ."
    for port in ports:
        if port.has_weights:
            verdict = "DIFFER from the original's" if port.different else "are bitwise the same"
            yield f"The weights of {port.name} {verdict}."


def _show_comparison(run_url: str, new_url: str, output: Output) -> None:
    ports = repeating.compare_results(run_url, new_url)

    def text() -> None:
        rows = [
            (port.name, str(port.num_files), describe_changes(port.different) or "none") for port in ports
        ]
        if rows:
            print_table(["result", "files", "different"], rows)
            print(*_judge_weights(ports), sep="\n")
        else:
            print("no job is complete in both runs yet; the same command compares them later")
        print(f"\nnew run: {new_url}")

    output.show({"run": new_url, "results": [asdict(port) for port in ports]}, text, quiet=new_url)
