"""Build the jobs of ``tokenmill evaluate --clean-scores``, for ``recipes.benchmarks``.

    index-items ─────────────┬──▶ search-training-data ──▶ clean-scores ──▶ leaderboard
    list-training-data ──────┘                                  ▲
                                              the details and results of each model

No job that runs a model depends on these jobs, so adding them to a finished evaluation scores nothing again.
One search serves all models, since checkpoints of one run share most of their data.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.config.values import plain
from tokenmill.evaluation.clean.records import CleanScoresSection
from tokenmill.recipes.benchmarks_config import CLEAN_SCORES_JOB, TRAINING_DATA_JOB

_INDEX_JOB = "index-items"
_SEARCH_JOB = "search-training-data"
_READING_KEYS = ("suite", "formats", "asks", "max_items", "conversations")
"""The keys of a scoring job's config that turn rows into items."""
_RESOURCES = {"memory_bytes": 4_000_000_000}
_JobsByModel = Mapping[str, Sequence[str]]


def build_clean_score_jobs(
    section: CleanScoresSection,
    item_inputs: Mapping[str, str],
    scoring_config: Mapping[str, Any],
    results: _JobsByModel,
    details: _JobsByModel,
) -> dict[str, Mapping[str, Any]]:
    """Return the jobs that search the models' training data, and score each model on its unseen items.

    Args:
        section: the models' histories.
        item_inputs: the recipe inputs with the items, by the name under which a scoring job reads them.
        scoring_config: the config of the jobs that score the items.
        results: for each model, the jobs that write its results.
        details: for each model, the jobs that write its details, in the same order.
    """
    inputs = {job: f"{job}.results" for jobs in results.values() for job in jobs}
    inputs |= {f"details-{job}": f"{job}.details" for jobs in details.values() for job in jobs}
    jobs: dict[str, dict[str, Any]] = {}
    if section.data.stages:
        jobs[_INDEX_JOB] = {
            "entry": "tokenmill.evaluation.clean.items.run",
            "inputs": {name: source for name, source in item_inputs.items() if name != "shots"},
            "config": {key: scoring_config[key] for key in _READING_KEYS if key in scoring_config},
        }
        jobs[TRAINING_DATA_JOB] = {
            "entry": "tokenmill.api.training_search.listing.run",
            "config": plain(section.data),
        }
        jobs[_SEARCH_JOB] = {
            "entry": "tokenmill.api.training_search.search.run",
            "inputs": {"index": f"{_INDEX_JOB}.index", "files": f"{TRAINING_DATA_JOB}.files"},
            "config": plain(section.data),
            "sharding": {"mode": "count", "count": section.shards},
        }
        inputs |= {"findable": f"{_INDEX_JOB}.findable", "matches": f"{_SEARCH_JOB}.matches"}
    jobs[CLEAN_SCORES_JOB] = {
        "entry": "tokenmill.evaluation.clean.scores.run",
        "inputs": inputs,
        "config": {
            "histories": {name: plain(history) for name, history in section.models.items()},
            "columns": list(results),
            "results": results,
            "details": {name: [f"details-{job}" for job in names] for name, names in details.items()},
        },
    }
    return {
        name: {"sharding": {"mode": "whole"}, "resources": _RESOURCES, **job} for name, job in jobs.items()
    }
