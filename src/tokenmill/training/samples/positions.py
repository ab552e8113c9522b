"""The position of a training in each source of its mixture, through all of its stages.

    position = the samples that the training's own mixture would have drawn since sample 0 + an offset

A stage computes its offsets once, from the checkpoint that it continues, and stores them in ``starts.json``
and in its own checkpoints. A source that it leaves out has its whole position as the offset, and so can come
back. Trainings from scratch and those of earlier releases have no offsets.
"""

from collections.abc import Mapping
from typing import Any

from tokenmill.checkpoint_index import State
from tokenmill.tokens.mixture import StagedMixture
from tokenmill.training.schedules.mixture import mixture_stages

__all__: list[str] = []

SOURCE_OFFSETS = "source_offsets"
"""Counter of a checkpoint and of a start: the offsets that are not zero, by the source's name."""
_ORDER_OPTIONS = ("seed", "seq_len", "packing")


def build_mixture(
    options: Mapping[str, Any], counters: Mapping[str, Any], sizes: Mapping[str, int] | None = None
) -> StagedMixture:
    """Return the mixture of a start or a checkpoint; without the sources' sizes it can only count."""
    return StagedMixture(
        sizes=sizes or dict.fromkeys(options["mixture"], 1),
        stages=mixture_stages(options["mixture"], seq_len=options["seq_len"]),
        seed=options["seed"],
        offsets=counters.get(SOURCE_OFFSETS),
    )


def find_offsets(parent: State, options: Mapping[str, Any], first_sample: int) -> dict[str, int]:
    """Return the offsets with which a stage, from its first sample on, continues a checkpoint's sources."""
    before = parent.extra["config"]
    seq_len = options["seq_len"]
    # The parent's positions are counted in sequences of the new length, as ``first_sample`` is.
    inherited = parent.extra["counters"].get(SOURCE_OFFSETS, {})
    scaled = {name: offset * before["seq_len"] // seq_len for name, offset in inherited.items()}
    positions = build_mixture({**before, "seq_len": seq_len}, {SOURCE_OFFSETS: scaled}).counts(first_sample)
    own = build_mixture(options, {}).counts(first_sample)
    offsets = {name: max(0, positions.get(name, 0)) - own.get(name, 0) for name in sorted(positions | own)}
    return {name: offset for name, offset in offsets.items() if offset}


def describe_new_order(before: Mapping[str, Any], options: Mapping[str, Any]) -> str:
    """Return a warning if a stage shuffles or cuts its sources unlike its parent; otherwise an empty text."""
    changed = [key for key in _ORDER_OPTIONS if before.get(key, options[key]) != options[key]]
    if not changed:
        return ""
    changes = ", ".join(f"{key} was {before[key]} and is {options[key]}" for key in changed)
    return f"the sources are shuffled anew, so text that the checkpoint has read may come again: {changes}"
