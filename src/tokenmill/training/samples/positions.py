"""The position of a training in each source of its mixture, through all of its stages.

    position = the samples that the training's own mixture would have drawn since sample 0 + an offset

A stage computes its offsets once, from the checkpoint that it continues, and stores them in ``starts.json``
and in its own checkpoints. A source that it leaves out has its whole position as the offset, and so can come
back. Trainings from scratch and those of earlier releases have no offsets.

With ``shuffle_len`` the order of the text does not depend on ``seq_len``, so the positions also carry over to
a context extension.
"""

import math
from collections.abc import Mapping
from typing import Any

from tokenmill.checkpoint.index import State
from tokenmill.tokens.mixture import OrderOptions, StagedMixture
from tokenmill.tokens.shuffling import SourceOrder
from tokenmill.training.schedules.mixture import mixture_stages

__all__: list[str] = []

SOURCE_OFFSETS = "source_offsets"
"""Counter of a checkpoint and of a start: the offsets that are not zero, by the source's name."""
SOURCE_TOKENS = "source_tokens"
"""Counter of a training with ``shuffle_len``: the size of each source that it or an earlier stage has had."""
ORDER_OPTIONS = frozenset(["mixture", "exact_shares", "seq_len", "packing", "shuffle_len", "seed"])
"""The options after whose change a training needs new offsets."""


def find_shuffle_len(options: Mapping[str, Any]) -> int:
    """Return the ``shuffle_len`` that takes effect; 0 if there is none, or it does not suit the sequences."""
    length: int = options.get("shuffle_len", 0)
    if length and options["packing"] == "cut" and length % options["seq_len"] == 0:
        return length
    return 0


def find_block_size(options: Mapping[str, Any]) -> int:
    """Return the number of neighbouring sequences that a training shuffles as one block."""
    return find_shuffle_len(options) // int(options["seq_len"]) or 1


def find_order(options: Mapping[str, Any]) -> OrderOptions:
    """Return the options of a training that its mixture needs besides shares and seed."""
    return OrderOptions(block_size=find_block_size(options), exact_shares=options.get("exact_shares", False))


def build_mixture(
    options: Mapping[str, Any], counters: Mapping[str, Any], sizes: Mapping[str, int] | None = None
) -> StagedMixture:
    """Return the mixture of a start or a checkpoint; without the sources' sizes it can only count."""
    return StagedMixture(
        sizes=sizes or dict.fromkeys(options["mixture"], 1),
        stages=mixture_stages(options["mixture"], seq_len=options["seq_len"]),
        seed=options["seed"],
        offsets=counters.get(SOURCE_OFFSETS),
        order=find_order(options),
    )


def find_offsets(parent: State, options: Mapping[str, Any], first_sample: int) -> dict[str, int]:
    """Return the offsets with which a stage, from its first sample on, continues a checkpoint's sources."""
    before = parent.extra["config"]
    if find_shuffle_len(options) and not describe_new_order(before, options):
        positions = _find_unread(parent, options)
    else:
        # The parent's positions are counted in sequences of the new length, as ``first_sample`` is.
        seq_len = options["seq_len"]
        inherited = parent.extra["counters"].get(SOURCE_OFFSETS, {})
        scaled = {name: offset * before["seq_len"] // seq_len for name, offset in inherited.items()}
        mixture = build_mixture({**before, "seq_len": seq_len}, {SOURCE_OFFSETS: scaled})
        positions = mixture.counts(first_sample)
    own = build_mixture(options, {}).counts(first_sample)
    offsets = {name: max(0, positions.get(name, 0)) - own.get(name, 0) for name in sorted(positions | own)}
    return {name: offset for name, offset in offsets.items() if offset}


def _find_unread(parent: State, options: Mapping[str, Any]) -> dict[str, int]:
    """Return the positions after a checkpoint with the same blocks, in sequences of a stage's length."""
    before, counters = parent.extra["config"], parent.extra["counters"]
    num_samples = parent.consumed_tokens // before["seq_len"] + counters["skipped_samples"]
    num_read = build_mixture(before, counters).counts(num_samples)
    positions = {}
    for name, num_tokens in counters[SOURCE_TOKENS].items():
        # A source that one of the two leaves out may be shorter than its sequences.
        earlier, own = (
            SourceOrder(size=max(1, (num_tokens - 1) // each["seq_len"]), block_size=find_block_size(each))
            for each in (before, options)
        )
        positions[name] = own.continue_after(earlier, num_read.get(name, 0))
    return positions


def describe_new_order(before: Mapping[str, Any], options: Mapping[str, Any]) -> str:
    """Return a warning if a stage shuffles or cuts its sources unlike its parent; otherwise an empty text."""
    pairs = {key: (before.get(key, options[key]), options[key]) for key in ("seed", "seq_len", "packing")}
    pairs["shuffle_len"] = find_shuffle_len(before), find_shuffle_len(options)
    if all(pairs["shuffle_len"]):
        del pairs["seq_len"]
    changes = ", ".join(f"{key} was {old} and is {new}" for key, (old, new) in pairs.items() if old != new)
    if not changes:
        return ""
    return f"the sources are shuffled anew, so text that the checkpoint has read may come again: {changes}"


def describe_unused_blocks(options: Mapping[str, Any], prefix: str) -> str:
    """Return a warning if ``shuffle_len`` does not take effect; otherwise an empty text.

    This is no error, because recipes set the option for users who may change ``seq_len`` or ``packing``.
    """
    length, seq_len = options["shuffle_len"], options["seq_len"]
    if length == find_shuffle_len(options):
        return ""
    if options["packing"] != "cut":
        cause, fix = f"packing: {options['packing']}", f"--set {prefix}.packing=cut"
    else:
        cause = f"seq_len {seq_len}, which does not divide {length}"
        fix = f"--set {prefix}.shuffle_len={math.lcm(length, seq_len)}, and the same in every stage"
    return f"shuffle_len has no effect with {cause}, so stages may read the same text again; to use it: {fix}"
