"""Collect the facts of a training summary as plain values.

``tokenmill training-summary --json`` prints them, and ``markdown`` turns them into a draft. The size bands
and the shares of domains are those of the European Commission's template for the public summary of training
content (24 July 2025), sections 1.3, 2.1 and 2.3. An SME is a small or medium-sized enterprise, which has to
list fewer domains.
"""

import heapq
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import tokenmill
from tokenmill.api.training_summary.datasets import DatasetFinder, SourceDataset
from tokenmill.api.training_summary.lineage import ModelStage, name_run, read_lineage
from tokenmill.api.training_summary.measures import list_filters, list_honoured_signals, list_unprotected
from tokenmill.api.training_summary.pretraining import PretrainingCount
from tokenmill.api.training_summary.removals import RemovalLog
from tokenmill.api.training_summary.routes import InputRoute
from tokenmill.api.training_summary.tally import ContentTally, DatasetTally, DocumentTraits, InputCount
from tokenmill.api.training_summary.tuning import count_tuning, list_teachers, name_method
from tokenmill.operations.passes.steps import StepLoad, StepRunner

FORMAT = 1
"""The version of the format of the facts."""
_CODE = "code"
"""The value that the recipe ``code`` writes instead of a language."""
# Limits of the template: the most domains that an SME lists, and the middle one of the three size bands.
_MAX_SME_DOMAINS = 1000
_MIN_MIDDLE_TOKENS = 10**9
_MAX_MIDDLE_TOKENS = 10**13


@dataclass(frozen=True, kw_only=True)
class SummaryRequest:
    """The model to summarize, and the options of the count."""

    run_url: str
    job: str = ""
    step: int | None = None
    is_sme: bool = False
    all_domains: bool = False


def find_size_band(num_tokens: int) -> str:
    """Return the template's range for an amount of text.

    >>> find_size_band(10**9 - 1), find_size_band(10**13)
    ('less than 1 billion tokens', '1 billion to 10 trillion tokens')
    """
    if num_tokens < _MIN_MIDDLE_TOKENS:
        return "less than 1 billion tokens"
    if num_tokens <= _MAX_MIDDLE_TOKENS:
        return "1 billion to 10 trillion tokens"
    return "more than 10 trillion tokens"


def count_listed_domains(num_domains: int, *, is_sme: bool) -> int:
    """Return the number of domains to list: 10 %, or for an SME 5 % but at most 1,000.

    Shares are rounded up.
    """
    if is_sme:
        return min(-(-num_domains // 20), _MAX_SME_DOMAINS)
    return -(-num_domains // 10)


def measure_summary(request: SummaryRequest) -> list[StepLoad]:
    """Return the amount of work in each step of the count. Raises the same errors as ``collect_facts``."""
    pretraining = PretrainingCount(ContentTally(), DatasetFinder(), RemovalLog())
    for stage in read_lineage(request.run_url, request.job, request.step).stages:
        if stage.stretch:
            pretraining.add(stage.stretch, stage.last_step)
    return pretraining.measure()


def collect_facts(request: SummaryRequest, runner: StepRunner) -> dict[str, Any]:
    """Count the data that a model was trained on, and return the facts of its summary.

    Raises the errors of ``read_lineage``, and FormatError for a damaged record.
    """
    lineage = read_lineage(request.run_url, request.job, request.step)
    tally = ContentTally()
    finder = DatasetFinder()
    removals = RemovalLog()
    pretraining = PretrainingCount(tally, finder, removals)
    counts_by_stage = []
    for stage in lineage.stages:
        if stage.stretch:
            counts_by_stage.append(pretraining.add(stage.stretch, stage.last_step))
        else:
            counts_by_stage.append(count_tuning(stage.folder, stage.last_step, tally, finder, removals))
    pretraining.count(runner)
    routes = [route for dataset in tally.datasets for route in dataset.routes]
    datasets = [
        _describe_dataset(dataset, dataset_tally, routes) for dataset, dataset_tally in tally.datasets.items()
    ]
    total = _describe_tokens(tally.datasets.values())
    assert total["tokens"] == sum(count.tokens for counts in counts_by_stage for count in counts)
    return {
        "format": FORMAT,
        "tokenmill": tokenmill.__version__,
        "run": name_run(lineage.job.run_url),
        "job": lineage.job.job.name,
        "external_models": lineage.external_models,
        "stages": [
            _describe_stage(stage, counts)
            for stage, counts in zip(lineage.stages, counts_by_stage, strict=True)
        ],
        "size_band": find_size_band(total["tokens"]),
        **total,
        "datasets": sorted(datasets, key=lambda dataset: (-dataset["tokens"], dataset["name"])),
        "without_measure": list_unprotected(list(tally.datasets)),
        "is_sme": request.is_sme,
        # The domains are keyed by whether their data set is public.
        "domains": _describe_domains(tally.domains[False], request),
        "domains_of_public_datasets": _describe_domains(tally.domains[True], request),
        "removals": removals.describe(),
        "has_lost_runs": finder.has_lost_runs,
        "notes": tally.notes,
    }


def _describe_stage(stage: ModelStage, counts: list[InputCount]) -> dict[str, Any]:
    return {
        "run": name_run(stage.folder.run_url),
        "job": stage.folder.job.name,
        "method": "pretraining" if stage.stretch else name_method(stage.folder),
        "first_step": stage.stretch.start.step + 1 if stage.stretch else 1,
        "last_step": stage.last_step,
        "inputs": list(map(asdict, counts)),
        "teachers": [] if stage.stretch else list(list_teachers(stage.folder)),
    }


def _describe_tokens(tallies: Iterable[DatasetTally]) -> dict[str, Any]:
    """Return the token and document totals of some data sets, also by language, month and licence.

    In those breakdowns, an empty name means unknown.
    """
    tallies = list(tallies)
    tokens = [(traits, count) for tally in tallies for traits, count in tally.tokens.items() if count]

    def sum_by(name_of: Callable[[DocumentTraits], str]) -> dict[str, int]:
        sums: Counter[str] = Counter()
        for traits, count in tokens:
            sums[name_of(traits)] += count
        return dict(sorted(sums.items(), key=lambda item: (-item[1], item[0])))

    languages = sum_by(lambda traits: traits.language)
    code_tokens = languages.pop(_CODE, 0)
    has_distinct = all(tally.has_distinct_tokens for tally in tallies)
    has_documents = all(tally.has_documents for tally in tallies)
    return {
        "tokens": sum(count for _, count in tokens),
        "distinct_tokens": sum(tally.distinct_tokens for tally in tallies) if has_distinct else None,
        "documents": sum(tally.documents for tally in tallies) if has_documents else None,
        "languages": languages,
        "code_tokens": code_tokens,
        "months": dict(sorted(sum_by(lambda traits: traits.month).items())),
        "licences": sum_by(lambda traits: traits.licence),
        "gaps": {gap: count for gap, count in sum_by(lambda traits: traits.gap).items() if gap},
        "examined_tokens": sum(count for traits, count in tokens if traits.is_examined),
        "tokens_with_robots_txt": sum(count for traits, count in tokens if traits.has_robots_txt),
        "opted_out_tokens": sum(count for traits, count in tokens if traits.is_opted_out),
    }


def _describe_dataset(
    dataset: SourceDataset, tally: DatasetTally, routes: Sequence[InputRoute]
) -> dict[str, Any]:
    section = _find_section(is_generated=bool(dataset.generators), is_public=dataset.is_public)
    return {
        "name": dataset.name,
        "section": section,
        "generators": list(dataset.generators),
        "inputs": {
            route.label: _find_section(is_generated=route.is_generated, is_public=route.is_public)
            for route in dataset.routes
        },
        **_describe_tokens([tally]),
        "honoured_opt_outs": list_honoured_signals(dataset, routes),
        "filters": list_filters(dataset, routes),
    }


def _find_section(*, is_generated: bool, is_public: bool) -> str | None:
    """Return the template's section for a data set or an input: 2.5 if generated, 2.1 if public, or None."""
    if is_generated:
        return "2.5"
    return "2.1" if is_public else None


def _describe_domains(tokens: Mapping[str, int], request: SummaryRequest) -> dict[str, Any]:
    """Return the number of domains, their tokens, and the domains with the most tokens."""
    num_asked = count_listed_domains(len(tokens), is_sme=request.is_sme)
    num_listed = len(tokens) if request.all_domains else num_asked
    largest = heapq.nsmallest(num_listed, tokens.items(), key=lambda item: (-item[1], item[0]))
    return {
        "num_domains": len(tokens),
        "num_asked": num_asked,
        "tokens": sum(tokens.values()),
        "largest": dict(largest),
    }
