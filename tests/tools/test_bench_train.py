"""The training of tools.bench.commands: both sides have the same size, and a failure is reported."""

import gzip
import importlib
import json
import os
import runpy
from argparse import Namespace
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

SCRIPT = """
import pickle, sys
flags = dict(argument[2:].split("=") for argument in sys.argv[2:])
assert (flags["device"], flags["compile"], flags["n_layer"]) == ("cpu", "False", "4")
assert pickle.load(open(flags["dataset"] + "/meta.pkl", "rb")) == {"vocab_size": 257}
print("num decayed parameter tensors: 18, with 827,520 parameters")
print("num non-decayed parameter tensors: 9, with 1,152 parameters")
"""


@pytest.fixture
def nanogpt() -> ModuleType:
    """The module of the comparison with nanoGPT."""
    return importlib.import_module("tools.bench.commands.nanogpt")


def test_models_of_different_sizes_fail_the_comparison(nanogpt: ModuleType) -> None:
    output = "num decayed parameter tensors: 18, with 828,672 parameters"
    assert nanogpt.compare_sizes("eager", 824_576, output)["ok"]
    assert not nanogpt.compare_sizes("eager", 468_224, output)["ok"]
    assert not nanogpt.compare_sizes("eager", 824_576, "")["ok"]


@pytest.fixture
def commands() -> dict[str, Any]:
    """The names of tools.bench.commands."""
    return runpy.run_module("tools.bench.commands")


@pytest.mark.not_quick
def test_a_failure_of_nanogpt_is_reported(
    nanogpt: ModuleType, commands: dict[str, Any], tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text("raise SystemExit('no such flag')")
    bench = commands["Bench"](Namespace(only=["train"]), tmp_path)
    with pytest.raises(SystemExit, match="no such flag"):
        bench.measure(nanogpt.build_peer_command(tmp_path, tmp_path, 40, is_compiled=False))


@pytest.mark.slow
def test_the_real_trainer_runs_at_the_size_of_nanogpt(
    nanogpt: ModuleType, commands: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nanogpt, "NUM_STEPS", 3)
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "text").mkdir()
    line = json.dumps({"text": "To be, or not to be, that is the question.\n" * 1000})
    (tmp_path / "text/tinyshakespeare.jsonl.gz").write_bytes(gzip.compress(line.encode()))
    options = Namespace(
        only=["train"], modes=["eager"], model="gpt2", rounds=1, data=tmp_path, nanogpt=tmp_path
    )
    cores = os.sched_getaffinity(0)
    size, seconds = commands["compare_training"](commands["Bench"](options, tmp_path))
    assert (size["value"], size["peer"], size["ok"]) == (
        828_672 + 9 * 128,
        828_672,
        True,
    )  # the norms' biases
    assert seconds["value"] > 0
    assert os.sched_getaffinity(0) == cores
