"""The block defaults that new runs get instead of the defaults of the blocks' classes.

``recipes.job_defaults`` writes them into the jobs. The schema shows them too, for the manual and for
``tokenmill fields``. A *block* is one step of a data job, such as a filter.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True, kw_only=True)
class BlockDefault:
    """The default of one option of a kind of block."""

    kind: str
    key: str
    value: Any
    only_with: Mapping[str, Any] = field(default_factory=dict)
    """Values that the block must have for the option to take effect."""


NEW_BLOCK_DEFAULTS: tuple[BlockDefault, ...] = ()


def find_new_defaults(block: object) -> dict[str, Any]:
    """Return the new defaults that apply to a block, by option."""
    if not isinstance(block, Mapping):
        return {}
    defaults: dict[str, Any] = {}
    for default in NEW_BLOCK_DEFAULTS:
        if block.get("kind") == default.kind and default.only_with.items() <= block.items():
            defaults[default.key] = default.value
    return defaults
