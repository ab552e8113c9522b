"""Replace the options, values and block versions that tokenmill no longer has, in a stored config.

The config of a job or a checkpoint lists every option of its sections, apart from those that were declared
with ``added``. So a section is recognised by two of its keys, wherever it is nested. This also converts
tokenmill's sections inside the config of a custom entry, and leaves that entry's own options alone.

A block version that is gone becomes the newest one. Finished shards keep what the old version wrote, so
the job's record keeps that version under ``replaced_versions``.
"""

from collections.abc import Mapping
from typing import Any

_NEWEST_VERSIONS = {
    "extract": ("favour_precision", 2),
    "pii": ("email_replacements", 4),
    "robots_txt": ("index_files", 2),
    "secrets": ("min_entropy", 3),
}
"""For each kind of block, an option that it always stores, and the version that replaces deleted ones."""
ITEM_SPLITTING_OPTIONS = ("document_languages", "split_by_script")
"""Deleted options of the index of evaluation items, which now always splits an item by its scripts."""
_ROBOTS_ENTRIES = "tokenmill.data.consent.robots_jobs."


def upgrade_job_options(definition: dict[str, Any]) -> dict[str, Any]:
    """Return a job's definition with today's options."""
    config = upgrade_options(definition["config"])
    if definition["entry"].startswith(_ROBOTS_ENTRIES) and config.get("version", 1) == 1:
        config["version"] = 2
    return definition | {"config": config}


def upgrade_options(value: Any) -> Any:
    """Return a copy of a stored config, or of any value in it, with today's options.

    >>> upgrade_options({"parallel": {"context_order": "zigzag", "shard_optimizer": False}})
    {'parallel': {'context_order': 'zigzag', 'sharding': 'none'}}
    """
    if isinstance(value, list):
        return [upgrade_options(item) for item in value]
    if not isinstance(value, Mapping):
        return value
    section = {key: upgrade_options(inner) for key, inner in value.items()}
    if "context_order" in section and not section.pop("shard_optimizer", True):
        section["sharding"] = "none"
    if "cpu_seconds" in section and section.get("isolation") == "best":
        section["isolation"] = "confined"
    if "digests" in section:  # a reader, which now has only one version of the licence rules
        section.pop("licence_version", None)
    if {"ngram_words", "max_items"} <= section.keys():  # an index of evaluation items
        section = {key: inner for key, inner in section.items() if key not in ITEM_SPLITTING_OPTIONS}
    return _upgrade_block(section)


def spell_as_journals_do(config: dict[str, Any]) -> dict[str, Any]:
    """Return an evaluation's config as the keys of its journals spell it.

    A journal stores only a hash of the config, which cannot be converted.

    >>> spell_as_journals_do({"writing": {"sandbox": {"isolation": "confined"}}})
    {'writing': {'sandbox': {'isolation': 'best'}}}
    """
    sandbox = config["writing"]["sandbox"]
    if sandbox["isolation"] != "confined":
        return config
    return config | {"writing": config["writing"] | {"sandbox": sandbox | {"isolation": "best"}}}


def _upgrade_block(section: dict[str, Any]) -> dict[str, Any]:
    """Return a block with a version that still exists. Any other section is returned unchanged."""
    for kind, (stored_option, _) in _NEWEST_VERSIONS.items():
        if section.get("kind") == kind and stored_option in section:
            # Version 1 was stored by leaving the option out.
            return section | {"version": upgrade_block_version(kind, section.get("version", 1))}
    return section


def find_replaced_versions(value: Any) -> dict[str, int]:
    """Return the deleted version of each kind of block in a stored config, before it is converted.

    >>> find_replaced_versions({"blocks": [{"kind": "pii", "email_replacements": [], "version": 2}]})
    {'pii': 2}
    """
    found: dict[str, int] = {}
    if isinstance(value, Mapping):
        version = value.get("version", 1)
        # The version of ``extract`` has no effect on the other extractors.
        is_affected = value.get("extractor", "fast") == "fast"
        if is_affected and _upgrade_block(dict(value)).get("version", 1) != version:
            found[value["kind"]] = version
        value = list(value.values())
    if isinstance(value, list):
        for inner in value:
            found |= find_replaced_versions(inner)
    return found


def upgrade_block_version(kind: str, version: int) -> int:
    """Return a version of a kind of block if it still exists, and otherwise the one that replaces it."""
    if kind not in _NEWEST_VERSIONS or (kind == "pii" and version == 1):
        return version
    return max(version, _NEWEST_VERSIONS[kind][1])
