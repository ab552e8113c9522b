"""Warn if a recipe keeps documents in other languages, and then requires English stop words of them.

The option ``language`` adapts the quality filters. Setting ``languages`` of the block ``language`` does not,
so ``gopher_quality`` would drop nearly all documents in the added languages.
"""

import logging
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tokenmill.run_folder.jobs.document_ends import find_documents_port
from tokenmill.run_folder.jobs.job import Job, Recipe

__all__: list[str] = []

_log = logging.getLogger("tokenmill.driver")


def warn_of_english_filters(recipe: Recipe) -> None:
    """Warn of each job that requires English stop words in documents that were kept for another language."""
    # Follow the documents from job to job, with the languages that the last block `language` has kept.
    labels_by_output: dict[str, Sequence[str]] = {}
    for job in recipe.in_order():
        labels = [label for source in job.inputs.values() for label in labels_by_output.get(source, ())]
        for block in _list_blocks(job):
            if block.get("kind") == "language":
                labels = list(block.get("languages", ["en"])) or labels  # an empty list drops nothing
            elif block.get("kind") == "gopher_quality":
                _warn_of_stop_words(job, block, labels)
        labels_by_output[job.name] = labels
        labels_by_output[f"{job.name}.{find_documents_port(job)}"] = labels


def _list_blocks(job: Job) -> Iterator[Mapping[str, Any]]:
    """Yield the blocks of a pipeline. Any other entry may have an option ``blocks`` with another meaning."""
    if job.kind.role == "pipeline":
        yield from (block for block in job.config.get("blocks", ()) if isinstance(block, Mapping))


def _warn_of_stop_words(job: Job, block: Mapping[str, Any], labels: Sequence[str]) -> None:
    """Warn if a block ``gopher_quality`` requires English stop words, and gets other languages."""
    if set(labels) <= {"en"}:
        return
    # These modules import numpy and the filters, which would slow down the start of other recipes.
    from tokenmill.data.filters.gopher_quality import GopherQualityConfig
    from tokenmill.data.filters.model_languages import language_code

    english = GopherQualityConfig()
    has_english_words = set(block.get("stop_words", english.stop_words)) == set(english.stop_words)
    other_labels = [label for label in dict.fromkeys(labels) if language_code(label) != "en"]
    if not (other_labels and has_english_words and block.get("min_stop_words", english.min_stop_words)):
        return
    _log.warning(
        "warning: the block language keeps %s, but the quality filters of the job %s are set up for English. "
        "gopher_quality requires English stop words, so it will drop nearly all of these documents.\n"
        "  fix: use `web --language %s`, which gives each language its own filters, "
        "or the recipe fineweb-2 for one language",
        ", ".join(other_labels),
        job.name,
        ",".join(dict.fromkeys(labels)),
    )
