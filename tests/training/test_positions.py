"""The positions of a stage in its sources, against each source read alone."""

import random

import pytest

from tokenmill.checkpoint_index import State
from tokenmill.tokens.mixture import Mixture
from tokenmill.training.samples.positions import (
    SOURCE_OFFSETS,
    build_mixture,
    describe_new_order,
    find_offsets,
)

OPTIONS = {"seq_len": 4, "seed": 3, "packing": "cut", "mixture": {"a": 0.9, "b": 0.1}}


def state_of(options, counters):
    return State(step=1, consumed_tokens=0, model={}, extra={"config": options, "counters": counters})


@pytest.mark.parametrize("seed", range(3))
def test_no_stage_repeats_or_passes_over_a_sample(seed):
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
def test_a_stage_that_repeats_the_earlier_shares_has_no_offsets(seq_len):
    options = OPTIONS | {"seq_len": seq_len, "mixture": {"a": "0:0.9 148:1", "b": 0.1, "c": "0:0 148:1"}}
    assert find_offsets(state_of(OPTIONS, {}), options, -(-148 // seq_len)) == {}


def test_another_shuffle_is_named():
    assert not describe_new_order(OPTIONS, OPTIONS | {"mixture": {"a": 1}})
    assert "seed was 3 and is 4" in describe_new_order(OPTIONS, OPTIONS | {"seed": 4})
