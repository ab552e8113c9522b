"""Find the protective *measures* that each input of a training data set has passed.

A measure is a check for opt-outs, or a filter for illegal content or personal data. ``facts`` gets them from
here, out of the configs and counters of the jobs that prepared the data. A *route* is an original input with
one sequence of jobs that its documents went through.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tokenmill.api.training_summary.datasets import SourceDataset
from tokenmill.api.training_summary.lineage import name_run
from tokenmill.api.training_summary.routes import InputRoute, name_routes
from tokenmill.data.publishing.history import PastJob
from tokenmill.operations.report_sections.consent import SIGNALS, count_dropped
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reporting.units import counted

_FILTERS = {
    "url": ("illegal_content", "blocklist of domains, URLs and words in URLs"),
    "toxic_words": ("illegal_content", "weighted list of words"),
    "c4_bad_words": ("illegal_content", "list of bad words"),
    "code_licence": ("illegal_content", "filter by the licence of source code"),
    "regex": ("unknown", "regular expression"),
    "classifier": ("unknown", "fastText classifier"),
    "encoder": ("unknown", "encoder classifier"),
    "pii": ("personal_data", "rules for personal data"),
    "secrets": ("personal_data", "rules for passwords and keys"),
}
"""The purpose and the description of each kind of block that the template asks about.

Quality filters are not among them.
"""
_CUSTOM = ("unknown", "custom code")
_LIST_PARTS = {"domains": "domain", "urls": "URL"}


def list_filters(dataset: SourceDataset, routes: Sequence[InputRoute]) -> list[dict[str, Any]]:
    """Return a row for each filter of a data set that may concern illegal content or people's rights.

    ``routes`` are the routes of all the model's data sets.
    """
    return [
        job_fields | row
        for url, job_fields in _list_filtering_jobs(dataset, routes)
        for row in _describe_filters(url, dataset.steps)
    ]


def list_honoured_signals(dataset: SourceDataset, routes: Sequence[InputRoute]) -> list[dict[str, Any]]:
    """Return a row for each opt-out signal for which a job of the data set drops documents.

    A signal is left out if none of the job's documents could be checked for it.
    """
    return [
        job_fields | row
        for url, job_fields in _list_filtering_jobs(dataset, routes)
        for row in _describe_signals(dataset.steps[url])
    ]


def list_unprotected(datasets: Sequence[SourceDataset]) -> dict[str, list[str]]:
    """Return the inputs that missed a protective check or filter, wholly or in part, by its kind."""
    steps = {url: step for dataset in datasets for url, step in dataset.steps.items()}
    routes = [route for dataset in datasets for route in dataset.routes]
    passed_urls = {url for route in routes for url in route.passed}
    measures_by_job = {url: set(_list_measures(url, steps)) for url in passed_urls}

    def has_passed(route: InputRoute, measure: str) -> bool:
        return any(measure in measures_by_job[url] for url in route.passed)

    return {
        measure: name_routes((route for route in routes if not has_passed(route, measure)), routes)
        for measure in ("opt_outs", "robots_txt", "illegal_content", "personal_data")
    }


def _list_measures(url: str, steps: Mapping[str, PastJob]) -> Iterator[str]:
    """Yield the purposes of a job's filters, and the opt-out signals that the job checks.

    Each signal is preceded by "opt_outs".
    """
    yield from (row["purpose"] for row in _describe_filters(url, steps))
    for row in _describe_signals(steps[url]):
        yield from ("opt_outs", row["signal"])


def _list_filtering_jobs(
    dataset: SourceDataset, routes: Sequence[InputRoute]
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the folder of each job that has filtered part of a data set, with the start of its table row.

    The row has the job's name, its run, and the inputs that passed through it.
    """
    for url, step in dataset.steps.items():
        if labels := {route.label for route in dataset.routes if url in route.passed}:
            passing = (route for route in routes if url in route.passed and route.label in labels)
            sources = name_routes(passing, routes)
            yield url, {"sources": sources, "run": name_run(JobFolder(url).run_url), "job": step.name}


def _describe_filters(url: str, steps: Mapping[str, PastJob]) -> Iterator[dict[str, Any]]:
    """Yield a row for each kind of block in the job ``url`` that is in ``_FILTERS`` or is custom code."""
    step = steps[url]
    # Blocks of one kind in one job share their counters, so each kind gets one row.
    block_by_kind = {str(block.get("kind")): block for block in _list_blocks(step)}
    for kind, block in block_by_kind.items():
        is_custom = "." in kind or kind == "lambda"
        if kind not in _FILTERS and not is_custom:
            continue
        purpose, description = _FILTERS.get(kind, _CUSTOM)
        num_in = step.counters.get(f"{kind}/documents_in")
        num_out = step.counters.get(f"{kind}/documents_out")
        yield {
            "block": kind,
            "purpose": purpose,
            "description": description + (_describe_lists(url, steps, block) if kind == "url" else ""),
            "documents": None if num_in is None else int(num_in),
            "dropped": None if num_in is None or num_out is None else int(num_in - num_out),
        }


def _describe_signals(step: PastJob) -> Iterator[dict[str, Any]]:
    """Yield a row for each opt-out signal that a job's ``consent`` blocks checked in some document."""
    counters = step.counters
    consent_blocks = [block for block in _list_blocks(step) if block.get("kind") == "consent"]
    honoured_signals = {signal for block in consent_blocks for signal in block.get("opt_outs", SIGNALS)}
    for signal in SIGNALS:
        if signal not in honoured_signals:
            continue
        unchecked_counter = "kept_without_robots_txt" if signal == "robots_txt" else "kept_unrecorded"
        num_kept = int(counters.get("consent/documents_out", 0))
        num_unchecked = int(counters.get(f"consent/{unchecked_counter}", 0))
        num_dropped = count_dropped(counters, signal)
        has_checked_any = num_dropped or num_unchecked < num_kept
        if has_checked_any:
            yield {"signal": signal, "dropped": num_dropped, "kept_unchecked": num_unchecked}


def _list_blocks(step: PastJob) -> list[Mapping[str, Any]]:
    return [block for block in step.config.get("blocks") or () if isinstance(block, Mapping)]


def _describe_lists(url: str, steps: Mapping[str, PastJob], block: Mapping[str, Any]) -> str:
    """Describe the size of a blocklist, since a list with few entries protects against little.

    Returns "" if the size is unknown.
    """
    # If ``list_path`` names an input, the job that compiled the list has counted its entries.
    input_name = str(block.get("list_path")).removeprefix("input:").partition("/")[0]
    source = JobFolder(url).sources.get(input_name)
    writers = [result.folder for result in source.results] if source else []
    compiler_counters = [
        steps[writer].counters
        for writer in writers
        if writer in steps and "urls/files" in steps[writer].counters
    ]
    has_uncounted_list = block.get("domains_path") or (block.get("list_path") and len(compiler_counters) != 1)
    if has_uncounted_list:
        return ""
    counters = compiler_counters[0] if block.get("list_path") else {}
    sizes = [
        counted(len(block.get(part, ())) + int(counters.get(f"urls/{part}", 0)), noun)
        for part, noun in _LIST_PARTS.items()
    ]
    return f" (it names {' and '.join(sizes)})"
