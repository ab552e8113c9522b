"""Track how far training has read each source of its mixture, across the stages of a training run.

A stage is a training job that continues the checkpoint of another job, its parent. So that it does not read
the same text again, its position in each source is:

    position = the samples that the stage's own mixture would have drawn since sample 0 + an offset

A stage computes its offsets once, from the parent's checkpoint, and stores them in ``starts.json`` and in its
own checkpoints. If a stage leaves a source out, the source's whole position becomes its offset, so a later
stage can continue it. Runs from scratch have no offsets, and a checkpoint may lack them.

With ``shuffle_len``, the order of the text does not depend on ``seq_len``, so the positions also carry over
to a context extension.
"""

import hashlib
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.tokens.mixture import OrderOptions, StagedMixture
from tokenmill.tokens.shards import TokenSource
from tokenmill.tokens.shuffling import SourceOrder
from tokenmill.training.schedules.mixture import mixture_stages

SOURCE_OFFSETS = "source_offsets"
"""Key of the counter that holds the non-zero offsets by source, in checkpoints and ``starts.json``."""
SOURCE_TOKENS = "source_tokens"
"""Key of the counter that holds each source's size in tokens, in a run with ``shuffle_len``.

It includes the sources of earlier stages.
"""
SOURCE_DIGESTS = "source_digests"
"""Key of the counter that holds each source's ``digest_source``, also for the sources of earlier stages."""
_NUM_DIGESTED_SHARDS = 4
_NUM_DIGESTED_TOKENS = 256
ORDER_OPTIONS = frozenset(["mixture", "exact_shares", "seq_len", "packing", "shuffle_len", "seed"])
"""The options that determine the order of the data. A change in any of them needs new offsets."""


def find_shuffle_len(options: Mapping[str, Any]) -> int:
    """Return the effective ``shuffle_len`` of a training config.

    It is 0 unless the option is set, ``packing`` is ``cut``, and ``seq_len`` divides it.
    """
    length: int = options.get("shuffle_len", 0)
    if length and options["packing"] == "cut" and length % options["seq_len"] == 0:
        return length
    return 0


def find_block_size(options: Mapping[str, Any]) -> int:
    """Return the number of neighbouring sequences that are shuffled together as one block."""
    return find_shuffle_len(options) // int(options["seq_len"]) or 1


def find_order(options: Mapping[str, Any]) -> OrderOptions:
    """Return the options that determine a mixture's order, apart from its shares and its seed."""
    return OrderOptions(block_size=find_block_size(options), exact_shares=options.get("exact_shares", False))


def build_mixture(
    options: Mapping[str, Any], counters: Mapping[str, Any], sizes: Mapping[str, int] | None = None
) -> StagedMixture:
    """Build the mixture from the options and counters of a checkpoint or a recorded start.

    Without the sources' ``sizes``, the mixture can only count the samples of each source.
    """
    return StagedMixture(
        sizes=sizes or dict.fromkeys(options["mixture"], 1),
        stages=mixture_stages(options["mixture"], seq_len=options["seq_len"]),
        seed=options["seed"],
        offsets=counters.get(SOURCE_OFFSETS),
        order=find_order(options),
    )


def digest_source(shards: Sequence[TokenSource]) -> list[str]:
    """Return a digest of the start of each of a source's first shards.

    A source that has only grown shares a digest with its earlier self, and one with other files does not.
    """
    starts = [
        shard.read(0, min(shard.num_tokens, _NUM_DIGESTED_TOKENS)).astype("<u4")
        for shard in shards[:_NUM_DIGESTED_SHARDS]
        if shard.num_tokens
    ]
    return [hashlib.sha256(ids.tobytes()).hexdigest()[:16] for ids in starts]


def find_offsets(
    parent: State, options: Mapping[str, Any], first_sample: int, replaced: Collection[str] = ()
) -> dict[str, int]:
    """Return the offsets with which a training job continues each source where its checkpoint stopped.

    ``parent`` is the metadata of that checkpoint, and ``first_sample`` the index of the job's first sample.
    The sources ``replaced`` now have other files, and start at their first sample. Offsets of zero are left
    out.
    """
    parent_options = parent.extra["config"]
    keeps_block_order = find_shuffle_len(options) and not describe_new_order(parent_options, options)
    if keeps_block_order:
        parent_positions = _find_unread(parent, options)
    else:
        # Count the parent's positions in sequences of the new length, the unit of ``first_sample``.
        seq_len = options["seq_len"]
        inherited = parent.extra["counters"].get(SOURCE_OFFSETS, {})
        scaled = {name: offset * parent_options["seq_len"] // seq_len for name, offset in inherited.items()}
        mixture = build_mixture({**parent_options, "seq_len": seq_len}, {SOURCE_OFFSETS: scaled})
        parent_positions = mixture.counts(first_sample)

    parent_positions = {**parent_positions, **dict.fromkeys(replaced, 0)}

    # An offset is the distance from where the stage's own mixture would start to where the parent stopped.
    own_positions = build_mixture(options, {}).counts(first_sample)
    offsets = {
        name: max(0, parent_positions.get(name, 0)) - own_positions.get(name, 0)
        for name in sorted(parent_positions | own_positions)
    }
    return {name: offset for name, offset in offsets.items() if offset}


def _find_unread(parent: State, options: Mapping[str, Any]) -> dict[str, int]:
    """Return each source's first unread position after a checkpoint, in the new stage's sequences.

    The checkpoint and the stage must shuffle the same blocks of text.
    """
    parent_options = parent.extra["config"]
    counters = parent.extra["counters"]
    num_samples = parent.consumed_tokens // parent_options["seq_len"] + counters["skipped_samples"]
    num_read = build_mixture(parent_options, counters).counts(num_samples)
    positions = {}
    for name, num_tokens in counters[SOURCE_TOKENS].items():
        # A source that the parent or the stage leaves out may be shorter than one sequence, hence the max.
        parent_order, new_order = (
            SourceOrder(
                size=max(1, (num_tokens - 1) // config["seq_len"]), block_size=find_block_size(config)
            )
            for config in (parent_options, options)
        )
        positions[name] = new_order.continue_after(parent_order, num_read.get(name, 0))
    return positions


def describe_new_order(before: Mapping[str, Any], options: Mapping[str, Any]) -> str:
    """Return a warning if a training job shuffles or cuts its sources differently than before, or "".

    ``before`` has the options of the job whose checkpoint it continues.
    """
    pairs = {key: (before.get(key, options[key]), options[key]) for key in ("seed", "seq_len", "packing")}
    pairs["shuffle_len"] = find_shuffle_len(before), find_shuffle_len(options)
    # If both use ``shuffle_len``, the order of the text does not depend on ``seq_len``.
    if all(pairs["shuffle_len"]):
        del pairs["seq_len"]
    changes = ", ".join(f"{key} was {old} and is {new}" for key, (old, new) in pairs.items() if old != new)
    if not changes:
        return ""
    return (
        "the sources are shuffled in a new order, so text that the checkpoint was trained on may repeat: "
        f"{changes}"
    )


def describe_unused_blocks(options: Mapping[str, Any], prefix: str) -> str:
    """Return a warning if ``shuffle_len`` is set but has no effect, or "".

    This is not an error, because recipes set the option, and their users may change ``seq_len`` or
    ``packing``.
    """
    length = options["shuffle_len"]
    seq_len = options["seq_len"]
    if length == find_shuffle_len(options):
        return ""
    if options["packing"] != "cut":
        cause = f"packing: {options['packing']}"
        fix = f"--set {prefix}.packing=cut"
    else:
        cause = f"seq_len {seq_len}, which does not divide {length}"
        fix = f"--set {prefix}.shuffle_len={math.lcm(length, seq_len)}, and the same in every stage"
    return f"shuffle_len has no effect with {cause}, so stages may read the same text again; to use it: {fix}"
