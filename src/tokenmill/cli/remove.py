"""The ``tokenmill remove`` command, which finds documents in a run and deletes them, as for a takedown.

An *entry* is one thing to match: a domain, URL, id, text or pattern. ``api.removal`` does the work.
"""

import shlex
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tokenmill import storage
from tokenmill.api.options import Output, print_warning
from tokenmill.api.passes.runner import PassOptions, PassPlace
from tokenmill.api.placement import PlacementOptions
from tokenmill.api.removal.entries import RemovalEntries
from tokenmill.api.removal.readers import accept_trainings
from tokenmill.cli.command import RunArgument, command
from tokenmill.data.removal_rules.record import read_removals
from tokenmill.errors import ConfigError
from tokenmill.operations.tables import print_table
from tokenmill.run_folder.reading import read_run
from tokenmill.run_folder.removals import FOLDER, is_unfinished, refuse_unfinished

if TYPE_CHECKING:
    from tokenmill.data.removal.request import Request


@dataclass(frozen=True, kw_only=True)
class RemoveOptions(RemovalEntries):
    """Options of ``tokenmill remove``."""

    yes: Annotated[
        bool,
        typer.Option(
            "--yes", help="Remove the documents permanently, or finish a removal that was interrupted."
        ),
    ] = False
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only list the matches, as without --yes.")] = (
        False
    )
    continue_training: Annotated[
        bool,
        typer.Option(
            "--continue-training", help="Let training runs resume although their token shards have changed."
        ),
    ] = False
    processes: Annotated[
        int,
        typer.Option(
            "--processes",
            min=0,
            hidden=True,
            help="Same as --workers. With --executor or --site, same as --tasks.",
        ),
    ] = 0


@command
def remove(
    run_dir: RunArgument,
    *,
    options: RemoveOptions,
    placement: PlacementOptions,
    jobs: PassOptions,
    output: Output,
) -> None:
    """Find documents by domain, URL, text or id, and remove them from all files of a run.

    Without --yes, the matches are only listed. You can repeat each option that matches documents. Removals
    are recorded in RUN/removals.
    """
    # These imports, and those below, are deferred: the document readers need the extra "text", and --help
    # must work without it.
    from tokenmill.api.removal.listing import print_findings
    from tokenmill.api.removal.running import RemovalTask, build_request

    run_url = storage.absolute(run_dir)
    read_run(run_url)
    request = build_request(options)
    is_confirmed = options.yes and not options.dry_run
    if options.continue_training:
        _continue_trainings(run_url, request, replace(options, dry_run=options.dry_run or jobs.plan), output)
        return
    if not request.entries and not (is_confirmed and is_unfinished(run_url)):
        _show_records(run_url, output)
        return
    if placement.is_given:
        jobs = replace(jobs, tasks=jobs.tasks or options.processes)
    else:
        placement = replace(placement, workers=placement.workers or options.processes)

    def on_listed(found: Mapping[str, Any]) -> None:
        if not output.json and not output.quiet:
            print_findings(found)

    pass_place = PassPlace(run_url, placement, jobs, output)
    task = RemovalTask(place=pass_place, tokenizer=options.tokenizer, on_listed=on_listed)
    outcome = task.carry_out(request, is_confirmed=is_confirmed)
    if jobs.plan:
        return
    names = "\n".join(document["name"] for document in outcome["documents"])
    output.show(outcome, lambda: _print_outcome(outcome, run_dir), quiet=names)
    _warn(outcome)
    if is_confirmed and outcome["left"]:
        raise typer.Exit(1)


def _print_outcome(outcome: Mapping[str, Any], run_dir: str) -> None:
    from tokenmill.api.removal.listing import print_consequences

    print_consequences(outcome)
    if outcome["dry_run"]:
        print("Nothing was changed. To remove these permanently, and keep them out of later jobs, add --yes.")
    elif outcome["number"] is None and not outcome["entries"]:
        print("There is no unfinished removal. If a removal was killed at its start, repeat its command.")
    elif outcome["number"] is None:
        print("Nothing more was found." if outcome["left"] else "Nothing is left to remove.")
    else:
        record = storage.join(run_dir, FOLDER, f"{outcome['number']:04d}.json")
        state = "could not clean every file" if outcome["left"] else "is finished"
        print(f"Removal {outcome['number']} {state}; its record is {record}")


def _warn(outcome: Mapping[str, Any]) -> None:
    """Warn about entries that match no document, and about files that could not be cleaned."""
    from tokenmill.api.removal.listing import MAX_SHOWN
    from tokenmill.data.removal.hits import OF_EARLIER

    unmatched = [entry["entry"] for entry in outcome["entries"] if not entry["documents"]]
    if unmatched and any(OF_EARLIER in document["matched_by"] for document in outcome["documents"]):
        print_warning(
            f"note: {len(unmatched):,} of the entries match nothing here, except perhaps the listed "
            "duplicates of what an earlier run has removed. "
            f"One of these entries is: {unmatched[0][:100]}"
        )
    elif unmatched:
        print_warning(
            f"warning: {len(unmatched):,} of the entries match no document, such as: {unmatched[0][:100]}"
        )
    for left_file in outcome["left"][:MAX_SHOWN]:
        print_warning(f"warning: {left_file['path']} may still hold the documents: {left_file['reason']}")
    if len(outcome["left"]) > MAX_SHOWN:
        print_warning(f"warning: and {len(outcome['left']) - MAX_SHOWN:,} more, which --json lists")


def _show_records(run_url: str, output: Output) -> None:
    from tokenmill.data.removal.request import Request

    removals = read_removals(run_url)
    rows = [
        (
            str(removal.number),
            removal.started_at[:10] if removal.is_finished else "unfinished",
            f"{len(Request.of(removal).entries):,}",
            f"{removal.num_documents:,}",
            f"{removal.num_tokens:,}",
            f"from {removal.origin} {removal.reason}".rstrip() if removal.origin else removal.reason,
        )
        for removal in removals
    ]

    def text() -> None:
        if rows:
            print_table(["removal", "date", "entries", "documents", "tokens", "reason"], rows)
        if is_unfinished(run_url):
            print(f"to finish the last removal: tokenmill remove {shlex.quote(run_url)} --yes")
        elif not rows:
            print(
                "Nothing has been removed from this run. To remove documents, pass --domain, --url, --id, "
                "--text or --pattern.\n"
                "This command never deletes a whole run; `tokenmill gc` frees disk space."
            )

    value = {"run": run_url, "removals": list(map(asdict, removals))}
    output.show(value, text, quiet="\n".join(row[0] for row in rows))


def _continue_trainings(run_url: str, request: "Request", options: RemoveOptions, output: Output) -> None:
    if request.entries or options.dry_run:
        raise ConfigError(
            "--continue-training cannot be combined with documents to remove, or with --dry-run",
            fix="remove the documents first; then: "
            f"tokenmill remove {shlex.quote(run_url)} --continue-training",
        )
    refuse_unfinished(run_url)
    accepted = accept_trainings(run_url)
    lines = [
        f"Training job {name} may continue after step {step:,} on the changed shards."
        for name, step in accepted
    ]
    value = {"run": run_url, "continued": [{"job": name, "step": step} for name, step in accepted]}
    nothing_to_continue = "No training job of this run is waiting for --continue-training."
    output.show(value, lambda: print(*(lines or [nothing_to_continue]), sep="\n"))
