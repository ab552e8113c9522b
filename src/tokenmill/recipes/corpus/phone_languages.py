"""Refuse a recipe whose PII removal needs the documents' languages, if these cannot be detected.

A block ``language`` that only annotates works without its model. But the block ``pii`` chooses the regions
of telephone numbers by the language, so an offline node would leave other numbers than an online one.
"""

from collections.abc import Mapping
from typing import Any

from tokenmill.errors import InputError, StorageError
from tokenmill.run_folder.jobs.job import Recipe


def require_language_model(recipe: Recipe) -> None:
    """Obtain the default language model if a block ``pii`` reads the languages that it detects.

    Raises:
        InputError: the model cannot be downloaded.
        StorageError: the cache folder cannot be written.
    """
    model_setting = ""
    for job in recipe.in_order():
        if job.kind.role != "pipeline":
            continue
        for block in job.config["blocks"]:
            if block.get("kind") == "language":
                is_optional = not block.get("model_path") and not block.get("languages")
                model_setting = f"jobs.{job.name}.config.blocks.language.model_path" if is_optional else ""
            elif model_setting and _needs_language(block):
                _obtain_model(model_setting, f"jobs.{job.name}.config.blocks.pii.phone_regions")


def _needs_language(block: Mapping[str, Any]) -> bool:
    """Return whether a block chooses the regions of telephone numbers by a document's language."""
    if block.get("kind") != "pii" or block.get("phone_regions"):
        return False
    return bool(block.get("phones")) and block.get("version", 1) >= 3


def _obtain_model(model_setting: str, regions_setting: str) -> None:
    # deferred: few recipes need it, and its package would slow down the start of the others
    from tokenmill.data.classifiers import language_id

    try:
        language_id.obtain(setting=model_setting)
    except (InputError, StorageError) as error:
        raise type(error)(
            f"PII removal needs the documents' languages to find telephone numbers. {error.what}",
            where=error.where,
            got=error.got,
            fix=f"{error.fix}; or name the countries of the numbers: --set '{regions_setting}=[DE, AT]'",
        ) from error
