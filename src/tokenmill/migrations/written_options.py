"""Replace deleted options, values and block versions in the command that a run has saved.

``resume --set`` loads the saved recipe text and overrides again. They hold only what the user wrote, so an
option is recognised by the section that it is in. ``options`` converts the complete configs of jobs.
"""

import json
from collections.abc import Sequence
from typing import Any

from tokenmill.config.yaml_values import Override, parse_overrides, parse_yaml
from tokenmill.migrations.options import ITEM_SPLITTING_OPTIONS, upgrade_block_version

_REPLACEMENTS: dict[tuple[str, str, object], dict[str, Any]] = {
    ("parallel", "shard_optimizer", True): {},
    ("parallel", "shard_optimizer", False): {"sharding": "none"},
    ("sandbox", "isolation", "best"): {"isolation": "confined"},
    ("benchmarks", "isolation", "best"): {"isolation": "confined"},
    ("reader", "licence_version", 1): {},
}
"""The options that replace a section's key with a certain value."""


def upgrade_recipe_text(text: str, url: str) -> str:
    """Return the text of a recipe with today's options. A text that needs no change is returned as it is."""
    if not text:
        return text
    written = parse_yaml(text, url).mapping
    upgraded = _upgrade(written, "")
    return text if upgraded == written else json.dumps(upgraded, indent=1)


def upgrade_overrides(overrides: Sequence[str]) -> tuple[str, ...]:
    """Return overrides with today's options.

    >>> upgrade_overrides(["jobs.train.config.parallel.shard_optimizer=false"])
    ('jobs.train.config.parallel.sharding="none"',)
    """
    upgraded: list[str] = []
    for text, override in zip(overrides, parse_overrides(overrides), strict=True):
        *parents, key = override.path
        written = {key: override.value}
        options = _upgrade(written, parents[-1] if parents else "")
        if options == written:
            upgraded.append(text)
            continue
        for name, value in options.items():
            upgraded.append(Override((*parents, name), value, json.dumps(value), override.is_merge))
    return tuple(upgraded)


def _upgrade(value: Any, section: str) -> Any:
    """Return a written value with today's options. ``section`` is the key that holds it."""
    if isinstance(value, list):
        return [_upgrade(item, section) for item in value]
    if not isinstance(value, dict):
        return value
    options: dict[str, Any] = {}
    for key, inner in value.items():
        if key == "version" and isinstance(inner, int):
            # An override names a block by its kind, in place of the key ``kind``.
            kind = str(value.get("kind", section))
            # A deleted version is left out and not replaced, since the user has not asked for the newest.
            if upgrade_block_version(kind, inner) == inner:
                options[key] = inner
        elif isinstance(inner, str | int) and (section, key, inner) in _REPLACEMENTS:
            options |= _REPLACEMENTS[section, key, inner]
        elif section != "config" or key not in ITEM_SPLITTING_OPTIONS:
            options[key] = _upgrade(inner, key)
    return options
