"""``tokenmill inspect``."""

import functools
import re
from dataclasses import dataclass
from html import unescape
from typing import Annotated

import typer

from tokenmill import storage
from tokenmill.api.options import print_warning
from tokenmill.api.passes.commands import search_run
from tokenmill.api.passes.runner import PassOptions, PassPlace
from tokenmill.api.placement import PlacementOptions
from tokenmill.cli.command import Output, RunArgument, command
from tokenmill.errors import ConfigError

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class InspectOptions:
    """Options of the command."""

    query: Annotated[
        str,
        typer.Option(
            "--search",
            metavar="QUERY",
            help='Search the kept and the dropped documents for words, a "phrase", domain:x.org or '
            'reason:"regex: found".',
        ),
    ] = ""
    limit: Annotated[int, typer.Option("--limit", min=1, help="Show at most this many hits.")] = 10
    domains: Annotated[
        int, typer.Option("--domains", min=1, help="Show this many of the largest domains.")
    ] = 20
    per_domain: Annotated[
        int,
        typer.Option(
            "--per-domain",
            "--documents",
            min=1,
            help="Show this many kept and dropped documents of each domain.",
        ),
    ] = 10


def inspect(
    run_dir: str,
    job: str = "",
    query: str = "",
    limit: int = 10,
    domains: int = 20,
    per_domain: int = 10,
    *,
    output: Output,
) -> None:
    """Show which documents were kept and dropped, or search them.

    Without --search, the command writes inspect.html, which groups the documents by domain.
    """
    options = InspectOptions(query=query, limit=limit, domains=domains, per_domain=per_domain)
    _inspect(run_dir, job, options=options, placement=PlacementOptions(), jobs=PassOptions(), output=output)


@functools.partial(command, name="inspect")
def _inspect(
    run_dir: RunArgument,
    job: Annotated[str, typer.Argument(metavar="[JOB]", help="Read only the files of this job.")] = "",
    *,
    options: InspectOptions,
    placement: PlacementOptions,
    jobs: PassOptions,
    output: Output,
) -> None:
    """Show what jobs kept and dropped, by domain, in inspect.html; with ``--search`` find documents."""
    from tokenmill.data.inspect import page
    from tokenmill.run_folder.removals import guard_cache

    if options.query:
        _search(PassPlace(run_dir, placement, jobs, output), job, options)
        return
    if (placement, jobs) != (PlacementOptions(), PassOptions()):
        raise ConfigError(
            "only a search runs as a job; the page reads a sample in this process",
            where="--executor, --site, --workers, --tasks, --plan or --work-dir",
            fix="leave the option out, or add --search QUERY",
        )
    if options.limit != InspectOptions().limit:
        print_warning("warning: --limit counts only the hits of --search; the page takes --per-domain N")
    settings = page.InspectionSettings(num_domains=options.domains, documents_per_domain=options.per_domain)
    with guard_cache(run_dir, storage.join(run_dir, "inspect.html")):
        inspections = page.inspect_run(run_dir, job, settings)
        url = page.write_page(run_dir, inspections, settings)
    shown = []
    for inspection in inspections:
        largest = sorted(inspection.domains.items(), key=lambda item: -item[1].documents)[: options.domains]
        counts = {
            name: {"kept": domain.kept, "dropped": domain.dropped, "reasons": domain.reasons}
            for name, domain in largest
        }
        shown.append({"job": inspection.job, "domains": counts})
    output.show({"page": url, "jobs": shown}, lambda: print(url), quiet=url)


def _search(place: PassPlace, job: str, options: InspectOptions) -> None:
    value = search_run(place, job, options.query, options.limit)
    if place.options.plan:
        return

    def text() -> None:
        for hit in value["hits"]:
            reason = f"  dropped by {hit['reason']}" if hit["reason"] else ""
            print(f"{hit['score']:7.3f}  {hit['url'] or hit['id']}{reason}")
            column = "" if hit["column"] == "text" else f"{hit['column']}: "
            print(f"         {column}{_plain(hit['snippet'])}")
        print(f"{value['matches']:,} documents match")

    place.output.show(value, text, quiet="\n".join(hit["id"] for hit in value["hits"]))


def _plain(snippet: str) -> str:
    """A snippet for a terminal: matches in stars, on one line."""
    return " ".join(unescape(re.sub(r"</?b>", "*", snippet)).split())
