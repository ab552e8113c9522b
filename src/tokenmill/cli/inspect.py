"""``tokenmill inspect``."""

import re
from dataclasses import asdict
from html import unescape
from typing import Annotated

import typer

from tokenmill import storage
from tokenmill.cli.command import Output, RunArgument, command
from tokenmill.errors import ConfigError
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

__all__: list[str] = []


@command
def inspect(
    run_dir: RunArgument,
    job: Annotated[str, typer.Argument(metavar="[JOB]", help="Only this job.")] = "",
    query: Annotated[
        str,
        typer.Option(
            "--search",
            metavar="QUERY",
            help='Search what was kept and dropped: words, a "phrase", domain:x.org, reason:"regex: found".',
        ),
    ] = "",
    limit: Annotated[int, typer.Option("--limit", min=1, help="Maximum number of hits.")] = 10,
    domains: Annotated[int, typer.Option("--domains", min=1, help="Domains to show, the largest.")] = 20,
    per_domain: Annotated[
        int, typer.Option("--documents", min=1, help="Documents to show of each, kept and dropped.")
    ] = 10,
    *,
    output: Output,
) -> None:
    """Show what jobs kept and dropped, by domain, in inspect.html; with ``--search`` find documents."""
    from tokenmill.data.inspect import page

    if query:
        _search(run_dir, job, query, limit, output)
        return
    settings = page.InspectionSettings(num_domains=domains, documents_per_domain=per_domain)
    inspections = page.inspect_run(run_dir, job, settings)
    url = page.write_page(run_dir, inspections, settings)
    jobs = []
    for inspection in inspections:
        largest = sorted(inspection.domains.items(), key=lambda item: -item[1].documents)[:domains]
        counts = {
            name: {"kept": domain.kept, "dropped": domain.dropped, "reasons": domain.reasons}
            for name, domain in largest
        }
        jobs.append({"job": inspection.job, "domains": counts})
    output.show({"page": url, "jobs": jobs}, lambda: print(url), quiet=url)


def _search(run_dir: str, job: str, query: str, limit: int, output: Output) -> None:
    """Search indexes that jobs have made, or one made of the named job's documents."""
    from tokenmill.data.inspect import page, search

    jobs = folders_of(run_dir, job)
    urls = [url for name, folder in jobs.items() for url in _indexes(run_dir, name, folder, alone=bool(job))]
    if not urls:
        raise ConfigError(
            "no job of the run has made a search index",
            where=run_dir,
            expected=f"a job: {', '.join(name for name, one in jobs.items() if page.document_files(one))}",
            fix="name one of these after the run: an index of its documents is made at once",
        )
    total, hits = search.search(urls, query, limit)
    value = {"query": query, "matches": total, "hits": [asdict(hit) for hit in hits]}

    def text() -> None:
        for hit in hits:
            print(
                f"{hit.score:7.3f}  {hit.url or hit.id}{'  dropped by ' + hit.reason if hit.reason else ''}"
            )
            print(f"         {_plain(hit.snippet)}")
        print(f"{total:,} documents match")

    output.show(value, text, quiet="\n".join(hit.id for hit in hits))


def _indexes(run_dir: str, name: str, folder: JobFolder, *, alone: bool) -> list[str]:
    """Packed indexes of a job: what it wrote, or one made of its documents if the job was named.

    Raises:
        ConfigError: the named job has no documents.
    """
    from tokenmill.data.inspect import page

    outputs = (folder.manifest() or {}).get("outputs", ())
    written = [folder.at(one["path"]) for one in outputs if one["name"].startswith("index/")]
    if written or not alone:
        return written
    ports = page.document_files(folder)
    if not ports:
        raise ConfigError(
            "the job has no documents to search",
            where=f"{run_dir} {name}",
            fix="name a complete job that writes some",
        )
    url = storage.join(storage.absolute(run_dir), "inspect", f"{name}-{folder.record['identity'][:12]}.zip")
    if not storage.exists(url):
        page.make_search_index(ports, url)
    return [url]


def _plain(snippet: str) -> str:
    """A snippet for a terminal: matches in stars, on one line."""
    return " ".join(unescape(re.sub(r"</?b>", "*", snippet)).split())
