"""Mixture weights that change during a run: their text form, and batches that span a change."""

import numpy as np
import pytest

from tokenmill.errors import ConfigError
from tokenmill.training.loader import Loader
from tokenmill.training.schedules.mixture import Share, mixture_stages
from tokenmill.training.streams import Window


class Ids:
    """Windows of one id."""

    num_tokens = 4000

    def __init__(self, token: int) -> None:
        self._token = token

    def __len__(self) -> int:
        return 1000

    def window(self, index: int) -> Window:
        ids = np.array([self._token, index])
        return ids, ids


def test_mixture_change_in_mid_sequence_takes_effect_at_next_sequence() -> None:
    stages = mixture_stages({"a": "0:1 10:0.5", "b": "0:0 10:0.5"}, seq_len=4)
    assert stages == [(0, {"a": 1.0, "b": 0.0}), (3, {"a": 0.5, "b": 0.5})]


def test_mixture_stage_shorter_than_a_sequence_is_skipped() -> None:
    assert mixture_stages({"a": "0:1 5:2 6:3"}, seq_len=4) == [(0, {"a": 1.0}), (2, {"a": 3.0})]


def test_constant_mixture_weights_give_a_single_stage() -> None:
    assert mixture_stages({"a": 3, "b": "1e-3"}, seq_len=4) == [(0, {"a": 3.0, "b": 1e-3})]


@pytest.mark.parametrize("share", ["", "much", "5:1", "0:1 0:2", "0:1 8:2 4:3", "0:-1", "0:1 8B", "nan"])
def test_invalid_mixture_weight_is_refused(share: Share) -> None:
    with pytest.raises(ConfigError, match=r"invalid mixture weight(.|\n)*mixture.web"):
        mixture_stages({"web": share}, seq_len=4)


def test_batch_spanning_a_mixture_change_follows_both_sets_of_weights() -> None:
    shares: dict[str, Share] = {"web": "0:1 1K:0.5", "maths": "0:0 1K:0.5"}
    loader = Loader({"web": Ids(0), "maths": Ids(1)}, weights=shares, seed=0, seq_len=100)
    sources = loader.batch(range(20)).inputs[:, 0].tolist()
    assert sources[:10] == [0] * 10
    assert sum(sources[10:]) == 5
    assert loader.batch([13, 4]).inputs.tolist() == loader.batch(range(20)).inputs[[13, 4]].tolist()
