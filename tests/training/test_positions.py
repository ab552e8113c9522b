"""The position at which a training stage continues in each data source, compared with that source alone."""

import random

import pytest

from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.tokens.mixture import Mixture
from tokenmill.training.samples.positions import (
    SOURCE_OFFSETS,
    SOURCE_TOKENS,
    build_mixture,
    describe_new_order,
    describe_unused_blocks,
    find_offsets,
)

OPTIONS = {"seq_len": 4, "seed": 3, "packing": "cut", "mixture": {"a": 0.9, "b": 0.1}}


def state_of(options, counters):
    return State(step=1, consumed_tokens=0, model={}, extra={"config": options, "counters": counters})


@pytest.mark.parametrize("seed", range(3))
def test_successive_training_stages_neither_repeat_nor_skip_samples_of_a_source(seed):
    rng = random.Random(seed)
    read = {name: [] for name in "abc"}
    parent = state_of(OPTIONS, {})
    for first in range(0, 8 * 17, 17):
        names = rng.sample("abc", rng.randint(1, 3))
        shares = {name: f"0:{rng.randint(1, 4)} {rng.randint(1, 500)}:2" for name in names}
        options = OPTIONS | {"mixture": shares}
        counters = {SOURCE_OFFSETS: find_offsets(parent, options, first)}
        mixture = build_mixture(options, counters, dict.fromkeys(names, 20))
        for place in map(mixture.locate, range(first, first + 17)):
            read[place.source].append(place)
        parent = state_of(options, counters)
    for name, places in read.items():
        alone = Mixture(sizes={name: 20}, weights={name: 1}, seed=OPTIONS["seed"])
        assert places == list(map(alone.locate, range(len(places))))


@pytest.mark.parametrize("seq_len", [4, 7])
def test_stage_that_keeps_earlier_mixture_history_needs_no_source_offsets(seq_len):
    options = OPTIONS | {"seq_len": seq_len, "mixture": {"a": "0:0.9 148:1", "b": 0.1, "c": "0:0 148:1"}}
    assert find_offsets(state_of(OPTIONS, {}), options, -(-148 // seq_len)) == {}


def test_option_change_that_reshuffles_the_data_is_described():
    assert not describe_new_order(OPTIONS, OPTIONS | {"mixture": {"a": 1}})
    assert "seed was 3 and is 4" in describe_new_order(OPTIONS, OPTIONS | {"seed": 4})
    blocks = OPTIONS | {"shuffle_len": 16}
    assert not describe_new_order(blocks, blocks | {"seq_len": 8})
    assert "shuffle_len was 0 and is 16" in describe_new_order(OPTIONS, blocks)
    assert "seq_len was 4 and is 32" in describe_new_order(blocks, blocks | {"seq_len": 32})


def test_shuffle_len_incompatible_with_seq_len_or_packing_is_reported_with_fix():
    blocks = OPTIONS | {"shuffle_len": 16}
    assert not describe_unused_blocks(blocks, "job")
    assert "--set job.shuffle_len=48" in describe_unused_blocks(blocks | {"seq_len": 6}, "job")
    assert "--set job.packing=cut" in describe_unused_blocks(blocks | {"packing": "best_fit"}, "job")


def test_context_extension_starts_after_samples_skipped_by_a_rollback():
    options = OPTIONS | {"shuffle_len": 16, "mixture": {"a": 1}}
    extra = {"config": options, "counters": {"skipped_samples": 5, SOURCE_TOKENS: {"a": 1000}}}
    parent = State(step=1, consumed_tokens=40, model={}, extra=extra)
    assert find_offsets(parent, options | {"seq_len": 8}, 0) == {"a": 8}
