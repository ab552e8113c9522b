"""Ranks exchange data, never code."""

import json
import pickle
import random
import re
import sys
from collections import Counter
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
import torch

import tokenmill
from tokenmill.errors import GangError
from tokenmill.parallel import collectives
from tokenmill.parallel.layout import Placement
from tokenmill.parallel.messages import decode_message, encode_message


class Pair(NamedTuple):
    name: str
    shape: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Marker:
    path: str

    def __post_init__(self):
        Path(self.path).touch()


@dataclass
class Finalized:
    def __del__(self):
        pass


VALUES = [
    [None, True, 1, 1.0, -0.0, 2**80, float("nan"), float("-inf"), "\ud800\0é", b"\xff", (), [], {}],
    {1: "a", "1": "b", (2, 3): {4}, None: frozenset({(5,)})},
    {"tuple": [1], "record": {"bytes": "x"}},
    [index / 7 for index in range(40)],
    (1, *[0.5] * 40),
    Counter(late=2),
    [torch.bfloat16, torch.Size([2, 3]), Path("a/b"), HTTPStatus.OK],
    [Pair("w", (2,)), Placement(shape=(4, 2), offset=(0, 0), sums=("tp",))],
    [
        np.float64(0.1),
        np.int32(3),
        np.bool_(True),
        np.arange(6, dtype=np.uint16).reshape(2, 3).T,
        np.zeros(0),
    ],
    [torch.tensor(1.5), torch.arange(6).bfloat16().view(2, 3).T, torch.zeros(0, 2), torch.arange(4)[::2]],
]


@pytest.mark.parametrize("value", VALUES)
def test_message_encoding_round_trips_values_like_pickle(value):
    assert repr(decode_message(encode_message(value))) == repr(pickle.loads(pickle.dumps(value)))


@pytest.mark.parametrize("value", [print, Pair, object(), np.array([None]), Finalized()])
def test_encode_message_rejects_objects_that_are_not_plain_data(value):
    with pytest.raises(TypeError, match="ranks cannot exchange"):
        encode_message({"key": [value]})


def test_decoding_a_dataclass_message_does_not_run_its_constructor(tmp_path):
    message = json.dumps({"record": [__name__, "Marker", [str(tmp_path / "marker")]]})
    assert decode_message(message.encode()).path == str(tmp_path / "marker")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "tagged",
    [
        {"record": ["builtins", "print", []]},
        {"record": ["pathlib", "Path", []]},
        {"record": ["this", "s", []]},
        {"record": [__name__, "Finalized", []]},
        {"record": [__name__, "Pair", ["one field"]]},
        {"array": ["O", [1], {"bytes": "AAAAAAAAAAA="}]},
        {"dtype": "torch.load"},
        {"unknown": 1},
    ],
)
def test_decode_message_rejects_malformed_tags_without_importing_modules(tagged):
    with pytest.raises(ValueError, match="malformed"):
        decode_message(json.dumps(tagged).encode())
    assert "this" not in sys.modules


def test_pickled_or_truncated_message_from_a_peer_raises_gang_error(monkeypatch):
    whole = encode_message(VALUES)
    cut = [whole[:end] for end in random.Random(0).sample(range(len(whole)), 20)]
    group = collectives.Group(rank=0, ranks=(0, 1), device=torch.device("cpu"))
    for message in [pickle.dumps(1), b"[" * 100_000, *cut]:
        monkeypatch.setattr(collectives, "_gather_bytes", lambda own, _, other=message: [own, other])
        with pytest.raises(GangError, match="malformed"):
            collectives.gather_objects(1, group)


def test_no_source_module_unpickles_data_from_the_network():
    pickling = re.compile(
        r"\b((all_)?gather_object|\w+_object_list)\b"  # the collectives of torch
        r"|distributed\.(checkpoint|rpc|pipelining)\b"  # which these packages call
        r"|(comm|COMM_WORLD)\.(i?[bs]?send|i?recv|sendrecv|bcast|(all)?(gather|reduce)|scatter|alltoall)\("
    )
    package = Path(tokenmill.__file__).parent
    unpickling = set()
    for path in package.rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        if any(word in text for word in ("_object", "distributed.", "comm.", "COMM_WORLD")):
            assert not pickling.search(text), path
        if "pickle.load" in text or "pickle import" in text or "Unpickler" in text:
            unpickling.add(str(path.relative_to(package)))
    # These load a run's own pickles, under the rule on other people's runs.
    unpickling -= {"datatrove/ranks.py", "datatrove/script_run.py", "mapping/calls.py", "mapping/records.py"}
    unpickling.remove("api/objects/functions.py")  # so does the module that it writes for a reward
    unpickling.remove("api/submitit/starting.py")  # it reads the pipe from its parent
    # One reads a socket pair of its parent, and the other the user's own cache of kernels.
    assert unpickling == {"inference/ranks/rank_processes.py", "base/jit/cache.py"}
