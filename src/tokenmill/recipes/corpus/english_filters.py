"""Refuse a recipe that keeps documents in other languages, but has filters that are set up for English.

The option ``language`` adapts the filters. Setting ``languages`` of the block ``language`` does not, so
``page_language`` or ``gopher_quality`` would drop nearly all documents in the added languages.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.document_ends import find_documents_port
from tokenmill.run_folder.jobs.job import Job, Recipe


def refuse_english_filters(recipe: Recipe) -> None:
    """Raise ConfigError if a filter for English would drop the documents of another kept language."""
    # Follow the documents from job to job, with the languages that the last block `language` has kept.
    labels_by_output: dict[str, Sequence[str]] = {}
    for job in recipe.in_order():
        labels = [label for source in job.inputs.values() for label in labels_by_output.get(source, ())]
        labels = _check_job(job, labels)
        labels_by_output[job.name] = labels
        labels_by_output[f"{job.name}.{find_documents_port(job)}"] = labels


def _check_job(job: Job, labels: list[str]) -> list[str]:
    """Check the blocks of a job that gets the languages ``labels``, and return those that it keeps."""
    keeps_only_english_pages = False
    for block in _list_blocks(job):
        if block.get("kind") == "page_language":
            keeps_only_english_pages = list(block.get("languages", ["en"])) == ["en"]
        elif block.get("kind") == "language":
            labels = list(block.get("languages", ["en"])) or labels  # an empty list drops nothing
            if keeps_only_english_pages:
                _check_page_language(job, labels)
        elif block.get("kind") == "gopher_quality":
            _check_stop_words(job, block, labels)
    return labels


def _list_blocks(job: Job) -> Iterator[Mapping[str, Any]]:
    """Yield the blocks of a pipeline. Any other entry may have an option ``blocks`` with another meaning."""
    if job.kind.role == "pipeline":
        yield from (block for block in job.config.get("blocks", ()) if isinstance(block, Mapping))


def _list_other_labels(labels: Sequence[str]) -> list[str]:
    """Return the labels that do not mean English, each once."""
    if set(labels) <= {"en"}:
        return []
    # deferred: it imports numpy, which would slow down the start of other recipes
    from tokenmill.data.filters.model_languages import language_code

    return [label for label in dict.fromkeys(labels) if language_code(label) != "en"]


def _check_page_language(job: Job, labels: Sequence[str]) -> None:
    """Raise ConfigError if ``labels`` has other languages, whose pages a block for English has dropped."""
    if other_labels := _list_other_labels(labels):
        listed = ",".join(dict.fromkeys(labels))
        raise ConfigError(
            f"the block language keeps {', '.join(other_labels)}, but the block page_language before it is "
            "set up for English, and would drop nearly all of these pages",
            where=f"job {job.name}",
            fix=f"use `web --language {listed}`, which sets both blocks and the quality filters; or add "
            f"--set 'jobs.{job.name}.config.blocks.page_language.languages=[{listed}]'",
        )


def _check_stop_words(job: Job, block: Mapping[str, Any], labels: Sequence[str]) -> None:
    """Raise ConfigError if a block ``gopher_quality`` requires English stop words of other languages."""
    other_labels = _list_other_labels(labels)
    if not other_labels:
        return
    from tokenmill.data.filters.gopher_quality import GopherQualityConfig  # deferred, as above

    english = GopherQualityConfig()
    has_english_words = set(block.get("stop_words", english.stop_words)) == set(english.stop_words)
    if has_english_words and block.get("min_stop_words", english.min_stop_words):
        raise ConfigError(
            f"the block language keeps {', '.join(other_labels)}, but the quality filters are set up for "
            "English. gopher_quality requires English stop words, and would drop nearly all such documents",
            where=f"job {job.name}",
            fix=f"use `web --language {','.join(dict.fromkeys(labels))}`, which gives each language its own "
            "filters, or the recipe fineweb-2 for one language; or turn this rule off with "
            f"--set jobs.{job.name}.config.blocks.gopher_quality.min_stop_words=0",
        )
