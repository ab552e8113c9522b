"""The block defaults that new runs get instead of the defaults of the blocks' classes.

``recipes.editions`` writes them into the jobs. The schema shows them too, for the manual and for
``tokenmill fields``. A *block* is one step of a data job, such as a filter. A run's *edition* is a version
number that keeps later changes of defaults from affecting that run (see ``run_folder.compatibility``).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill.data.terms_of_use.robots_txt import AI_CRAWLERS
from tokenmill.run_folder.compatibility import Change, has_change


@dataclass(frozen=True, kw_only=True)
class BlockDefault:
    """The default of one option of a kind of block."""

    kind: str
    key: str
    value: Any
    only_with: Mapping[str, Any] = field(default_factory=dict)
    """Values that the block must have for the option to take effect."""
    change: Change
    """The change of edition that introduced this default."""


NEW_BLOCK_DEFAULTS = (
    BlockDefault(kind="pii", key="version", value=2, change=Change.SECOND_BLOCK_VERSIONS),
    BlockDefault(
        kind="extract",
        key="version",
        value=2,
        only_with={"extractor": "fast"},
        change=Change.SECOND_BLOCK_VERSIONS,
    ),
    BlockDefault(
        kind="consent", key="crawlers", value=list(AI_CRAWLERS), change=Change.MORE_CRAWLERS_IN_BLOCKS
    ),
    BlockDefault(kind="robots_txt", key="version", value=2, change=Change.MORE_CRAWLERS_IN_BLOCKS),
)


def find_new_defaults(block: object, edition: int | None = None) -> dict[str, Any]:
    """Return the new defaults that apply to a block, by option. ``edition`` None means the latest."""
    if not isinstance(block, Mapping):
        return {}
    defaults: dict[str, Any] = {}
    for default in NEW_BLOCK_DEFAULTS:
        matches_block = block.get("kind") == default.kind and default.only_with.items() <= block.items()
        if matches_block and has_change(edition, default.change):
            defaults[default.key] = default.value
    return defaults
