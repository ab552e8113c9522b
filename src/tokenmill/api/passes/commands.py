"""The passes over a run's files as functions: verify, summarize, search and remove.

The commands and the methods of ``Run`` both call them. Each returns the value that ``--json`` prints, or the
plan of the pass if one was requested. A ``PassPlace`` says which run is read and where the work runs.
"""

import contextlib
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from tokenmill import storage
from tokenmill.api.arguments import (
    PathLike,
    PlacementKeywords,
    build_options,
    called_from_python,
    check_keywords,
)
from tokenmill.api.options import output_of_function
from tokenmill.api.passes.runner import PassOptions, PassPlace
from tokenmill.api.placement import PlacementOptions
from tokenmill.api.removal.entries import RemovalEntries
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.models.checkpoint.sources import SourceReader
from tokenmill.operations import verify
from tokenmill.operations.progress import verify_progress
from tokenmill.run_folder.files.bases import find_base_folder
from tokenmill.run_folder.files.checkpoint_index import BASE_KEY, INDEX_NAME, read_index
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.removals import is_unfinished


class PassKeywords(PlacementKeywords, total=False):
    """The keywords that ``Run.verify``, ``remove``, ``training_summary`` and ``search`` have in common."""

    tasks: int
    plan: bool
    work_dir: PathLike
    quiet: bool
    trust_run: bool


class RemovalKeywords(PassKeywords, total=False):
    """The keywords of ``Run.remove``: the common ones, and those that select the documents to remove."""

    domain: str | Sequence[str]
    url: str | Sequence[str]
    text: str | Sequence[str]
    pattern: str | Sequence[str]
    id: str | Sequence[str]
    urls_from: PathLike | Sequence[PathLike]
    texts_from: PathLike | Sequence[PathLike]
    patterns_from: PathLike | Sequence[PathLike]
    ids_from: PathLike | Sequence[PathLike]
    reason: str
    tokenizer: PathLike


@contextlib.contextmanager
def open_place(
    run_url: str, options: Mapping[str, Any], where: str, keywords: type[Any] = PassKeywords
) -> Iterator[PassPlace]:
    """Yield the run and the executor options that the keywords of a method such as ``Run.verify`` give.

    Raises ConfigError for an invalid keyword.
    """
    check_keywords(options, keywords, where)
    placement = build_options(PlacementOptions, options, where)
    output = output_of_function(quiet=options.get("quiet", False))
    with called_from_python(where, trust_run=options.get("trust_run", False)):
        yield PassPlace(run_url, placement, build_options(PassOptions, options, where), output)


def verify_run(place: PassPlace, job: str, *, repair: bool) -> dict[str, Any]:
    """Verify a run or one of its jobs.

    With ``repair``, damaged outputs are marked as not done, so that ``resume`` computes them again.
    """
    run_dir = place.run_url
    if place.options.plan:
        return place.show_plan("verify", [verify.measure_verification(run_dir, job)])
    on_progress = verify_progress(silent=place.output.quiet or place.output.json)
    with place.open("verify", job) as runner:
        result = verify.verify(run_dir, job, on_progress, runner)
    problems = list_source_problems(run_dir, job)
    withdrawn: list[str] = []
    if repair and not all(damage.is_unreadable for damage in result.damages):
        withdrawn = verify.repair(run_dir, result.damages, place.make_idle_executor())
        withdrawn.append(f"`tokenmill resume {shlex.quote(run_dir)}` recomputes the withdrawn outputs")
    return {"run": run_dir, **asdict(result), "withdrawn": withdrawn, "source_problems": problems}


def summarize_training(
    place: PassPlace, job: str, step: int | None, *, sme: bool, all_domains: bool
) -> dict[str, Any]:
    """Collect the facts about the data that a model was trained on."""
    # The imports here and below are deferred because they need the extra `text`, and `verify` must work
    # without it.
    from tokenmill.api.training_summary.facts import SummaryRequest, collect_facts, measure_summary

    request = SummaryRequest(run_url=place.run_url, job=job, step=step, is_sme=sme, all_domains=all_domains)
    if place.options.plan:
        return place.show_plan("training-summary", measure_summary(request))
    with place.open("training-summary", [job, step]) as runner:
        return collect_facts(request, runner)


def search_run(place: PassPlace, job: str, query: str, limit: int) -> dict[str, Any]:
    """Search the run's search indexes, or else the documents of the named job."""
    from tokenmill.data.inspect.run_search import RunSearch

    search = RunSearch(place.run_url, job)
    if place.options.plan:
        return place.show_plan("search", search.measure())
    with place.open("search", [job, query]) as runner:
        total, hits = search.find(query, limit, runner)
    return {"query": query, "matches": total, "hits": [asdict(hit) for hit in hits]}


def remove_documents(place: PassPlace, entries: RemovalEntries, *, is_confirmed: bool) -> dict[str, Any]:
    """List the documents that match ``entries``, and remove them if ``is_confirmed``."""
    from tokenmill.api.removal.running import RemovalTask, build_request

    request = build_request(entries)
    if not request.entries and not (is_confirmed and is_unfinished(place.run_url)):
        raise ConfigError(
            "no documents are selected for removal",
            where="Run.remove",
            fix="pass domain, url, id, text or pattern",
        )
    return RemovalTask(place=place, tokenizer=entries.tokenizer).carry_out(request, is_confirmed=is_confirmed)


# The model files that a run's checkpoints refer to: those that an import reads in place, and the bases of
# LoRA models. ``verify`` reports problems with these files separately, because no repair can restore them.


def list_source_problems(run_url: str, job: str = "") -> list[str]:
    """Return a message for each file that a checkpoint refers to and that has changed or is unreadable."""
    problems = []
    checked_bases: set[str] = set()
    for name, folder in folders_of(run_url, job).items():
        urls = []
        # The manifest may be damaged, which is not reported here.
        with contextlib.suppress(TokenmillError, OSError, KeyError, TypeError, ValueError):
            urls = [folder.at(output["path"]) for output in (folder.manifest() or {}).get("outputs", ())]
        for url in urls:
            if url.endswith(f"/{INDEX_NAME}"):
                problems += [f"{name}: {problem}" for problem in _check_sources(url)]
                problems += [f"{name}: {problem}" for problem in _check_bases(url, checked_bases)]
    return problems


def _check_bases(index_url: str, checked: set[str]) -> Iterator[str]:
    """Yield the problems of a LoRA model's bases. ``checked`` has the digests of the bases seen so far."""
    try:
        record = read_index(index_url).get(BASE_KEY)
    except TokenmillError:  # as in `_check_sources`
        return
    if record is None or record["sha256"] in checked:
        return
    checked.add(record["sha256"])
    try:
        folder = find_base_folder(index_url, record)
    except TokenmillError as error:
        yield f"{error.what}: {error.expected}"
        return
    base_url = storage.join(folder, INDEX_NAME)
    for name, sha256 in read_index(base_url)["files"].items():
        url = storage.join(folder, name)
        if not storage.exists(url) or storage.sha256_of(url) != sha256:
            yield f"a file of the LoRA model's base is missing or damaged: {url}"
    yield from _check_bases(base_url, checked)


def _check_sources(index_url: str) -> Iterator[str]:
    try:
        digests = read_index(index_url).get("sources", {})
    except TokenmillError:  # the index was deleted, is reported as damaged, or is not a checkpoint's
        return
    reader = SourceReader(index_url.rpartition("/")[0], digests)
    for url in filter(storage.is_local, digests):  # a file from the Hub can be downloaded again
        try:
            reader.find_unchanged(url)
        except TokenmillError as error:
            yield f"{error.what}: {url}"
        except OSError as error:
            yield f"a file of the model cannot be read: {error}"
