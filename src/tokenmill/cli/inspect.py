"""``tokenmill inspect``: show a run's wrong answers, or the documents that it kept and dropped.

The command has three modes. With ``--search`` it searches the documents, which can run as a job. For a run
with evaluation scores, it prints the wrong answers. Otherwise it writes the page ``inspect.html``.

``inspect`` is the function for callers in Python, and ``_inspect`` is the registered command.
"""

import functools
import re
from dataclasses import dataclass
from html import unescape
from typing import Annotated, Any

import typer

from tokenmill import storage
from tokenmill.api.options import Output
from tokenmill.api.passes.commands import search_run
from tokenmill.api.passes.runner import PassOptions, PassPlace
from tokenmill.api.placement import PlacementOptions
from tokenmill.cli.command import RunArgument, command
from tokenmill.errors import ConfigError
from tokenmill.run_folder.reading import folders_of


@dataclass(frozen=True, kw_only=True)
class InspectOptions:
    """The command-line options of ``tokenmill inspect``."""

    query: Annotated[
        str,
        typer.Option(
            "--search",
            metavar="QUERY",
            help='Search the wrong answers, or the kept and the dropped documents, for words or a "phrase". '
            'For documents, you can also filter with domain:x.org and reason:"regex: found".',
        ),
    ] = ""
    limit: Annotated[
        int, typer.Option("--limit", metavar="N", min=1, help="Show at most this many hits or items.")
    ] = 10
    model: Annotated[
        str, typer.Option("--model", metavar="NAME", help="Show only the wrong answers of this model.")
    ] = ""
    task: Annotated[
        str, typer.Option("--task", metavar="NAME", help="Show only the wrong answers to this task.")
    ] = ""
    domains: Annotated[
        int, typer.Option("--domains", metavar="N", min=1, help="Show this many of the largest domains.")
    ] = 20
    per_domain: Annotated[
        int,
        typer.Option(
            "--per-domain",
            "--documents",
            metavar="N",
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
    """Show or search an evaluation's wrong answers, or the documents that jobs kept and dropped.

    Documents are shown by domain in inspect.html. Wrong answers are printed, with all models side by side.
    """
    pass_place = PassPlace(run_dir, placement, jobs, output)
    wants_answers = bool(options.model or options.task)
    if wants_answers and job:
        fix = "omit the JOB argument; --model NAME chooses among the models"
        raise ConfigError(
            "--model and --task select evaluation answers, and cannot be combined with a JOB argument",
            where=job,
            fix=fix,
        )
    has_scores = not job and _has_scores(run_dir)
    if wants_answers and not has_scores:
        fix = "pass the folder of a `tokenmill evaluate`, or of a run with benchmarks; see `tokenmill status`"
        raise ConfigError("the run has no scored answers", where=run_dir, fix=fix)
    # --search looks at the documents if the run has no answers to search, or has a search index.
    if options.query and not wants_answers and (not has_scores or _has_search_index(run_dir)):
        _search(pass_place, job, options)
        return
    if (placement, jobs) != (PlacementOptions(), PassOptions()):
        raise ConfigError(
            "these options apply only to a search of documents, since nothing else here runs as a job",
            where="--executor, --site, --workers, --tasks, --plan or --work-dir",
            fix="omit the option; --task NAME chooses the answers to one task"
            if has_scores
            else "omit the option, or add --search QUERY",
        )
    if has_scores:
        _show_wrong_answers(run_dir, options, output)
        return
    if options.limit != InspectOptions().limit:
        raise ConfigError(
            "--limit applies only to the hits of --search",
            where="--limit",
            fix="add --search QUERY, or limit the page's documents with --per-domain N",
        )
    value = _write_page(run_dir, job, options)
    output.show(value, lambda: print(value["page"]), quiet=value["page"])


def _has_scores(run_dir: str) -> bool:
    from tokenmill.api.evaluation_results import ranked_models

    folders_of(run_dir)  # raises if the folder is not a run
    return bool(ranked_models(run_dir))


def _has_search_index(run_dir: str) -> bool:
    from tokenmill.data.inspect.search import is_search_index

    manifests = (folder.manifest() or {} for folder in folders_of(run_dir).values())
    outputs = (output for manifest in manifests for output in manifest.get("outputs", ()))
    return any(is_search_index(output["name"]) for output in outputs)


def _has_documents(run_dir: str) -> bool:
    from tokenmill.data.inspect import page, tokens

    folders = folders_of(run_dir).items()
    return any(page.document_files(folder) or tokens.token_views(name, folder, 1) for name, folder in folders)


def _show_wrong_answers(run_dir: str, options: InspectOptions, output: Output) -> None:
    """Print the wrong answers, and also write the documents' page if the run has documents.

    The page is skipped if ``--search``, ``--model`` or ``--task`` selects answers.
    """
    from tokenmill.api.evaluation_items import read_items
    from tokenmill.cli import wrong_answers

    has_page = not (options.query or options.model or options.task) and _has_documents(run_dir)
    defaults = InspectOptions()
    if not has_page and (options.domains, options.per_domain) != (defaults.domains, defaults.per_domain):
        raise ConfigError(
            "these options apply only to documents, but the command shows answers",
            where="--domains, --per-domain",
            fix="omit them, and limit the answers with --limit N",
        )
    page_summary = _write_page(run_dir, "", options) if has_page else {}
    evaluated = read_items(run_dir)
    wrong = wrong_answers.select_wrong_answers(
        evaluated, model=options.model, task=options.task, query=options.query, limit=options.limit
    )

    def text() -> None:
        wrong_answers.print_wrong_answers(wrong)
        if has_page:
            print(page_summary["page"])

    quiet = page_summary["page"] if has_page else "\n".join(item.id for item in wrong.items)
    output.show(page_summary | wrong_answers.describe_wrong_answers(wrong), text, quiet=quiet)


def _write_page(run_dir: str, job: str, options: InspectOptions) -> dict[str, Any]:
    """Write inspect.html, and return the summary that ``--json`` prints."""
    from tokenmill.data.inspect import page
    from tokenmill.run_folder.removals import guard_cache

    settings = page.InspectionSettings(num_domains=options.domains, documents_per_domain=options.per_domain)
    with guard_cache(run_dir, storage.join(run_dir, "inspect.html")):
        inspections = page.inspect_run(run_dir, job, settings)
        url = page.write_page(run_dir, inspections, settings)
    job_summaries = []
    for inspection in inspections:
        largest = sorted(inspection.domains.items(), key=lambda item: -item[1].documents)[: options.domains]
        counts = {
            name: {"kept": domain.kept, "dropped": domain.dropped, "reasons": domain.reasons}
            for name, domain in largest
            if inspection.mask is None or inspection.mask.text(name) == name  # a host may be an IP address
        }
        job_summaries.append({"job": inspection.job, "domains": counts})
    return {"page": url, "jobs": job_summaries}


def _search(pass_place: PassPlace, job: str, options: InspectOptions) -> None:
    value = search_run(pass_place, job, options.query, options.limit)
    if pass_place.options.plan:
        return

    def text() -> None:
        for hit in value["hits"]:
            reason = f"  dropped by {hit['reason']}" if hit["reason"] else ""
            print(f"{hit['score']:7.3f}  {hit['url'] or hit['id']}{reason}")
            column = "" if hit["column"] == "text" else f"{hit['column']}: "
            print(f"         {column}{_plain(hit['snippet'])}")
        print(f"{value['matches']:,} documents match")

    pass_place.output.show(value, text, quiet="\n".join(hit["id"] for hit in value["hits"]))


def _plain(snippet: str) -> str:
    """Convert a search snippet from HTML to one line of text, with asterisks around the matches."""
    return " ".join(unescape(re.sub(r"</?b>", "*", snippet)).split())
