"""The training benchmarks: their measurements, their pass criteria, and their behaviour without a GPU."""

import gzip
import importlib
import json
import os
import subprocess
import sys
from argparse import Namespace
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import torch

from tokenmill.models.presets import preset


@pytest.fixture
def model() -> ModuleType:
    """The module of the whole step."""
    return importlib.import_module("tools.bench.train.model")


def test_training_benchmark_measures_speed_and_memory_and_fails_if_loss_does_not_fall(
    model: ModuleType,
) -> None:
    setting = model.Setting(
        model=preset("test", 300), seq_len=16, microbatch_size=2, num_microbatches=2,
        device=torch.device("cpu"),
    )  # fmt: skip
    found = model.measure(setting, 3)
    speed, memory = model.rows_of("tiny", setting, found)
    assert len(found["seconds"]) == 3
    assert speed["ok"]
    assert speed["value"] > 0
    assert memory["value"] > 0
    unlearned = model.rows_of("tiny", setting, {**found, "losses": found["losses"][::-1]})
    assert not unlearned[0]["ok"]


def test_training_benchmark_computes_mfu_for_full_and_causal_attention(
    model: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model, "peak_flops", lambda _device, _dtype: 989.5e12)
    setting = model.Setting(
        model=preset("llama-1b", 128_256), seq_len=4096, microbatch_size=1, num_microbatches=1,
        device=torch.device("cpu"),
    )  # fmt: skip
    full, causal = model._shares("llama", setting, 50_000.0)
    assert full["value"] == pytest.approx(45.7, abs=0.15)
    assert causal["value"] == pytest.approx(41.6, abs=0.15)


def test_training_benchmark_checks_its_best_throughput_against_the_target(model: ModuleType) -> None:
    slow = {"work": "a", "value": 40_000.0, "unit": "tokens/s"}
    assert model.best([]) is None
    assert not model.best([slow])["ok"]
    row = model.best([slow, {**slow, "value": 52_000.0}, {"work": "b", "value": 1e9, "unit": "GB"}])
    assert (row["value"], row["ok"], row["aim_reached"]) == (52_000.0, True, False)


@pytest.mark.skipif(torch.cuda.is_available(), reason="a GPU")
@pytest.mark.slow
def test_gpu_training_benchmark_fails_with_message_when_there_is_no_gpu() -> None:
    command = [sys.executable, "-m", "tools.bench.train", "--gpu"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "no GPU" in done.stderr
    assert json.loads(done.stdout.splitlines()[-1])["rows"][0]["ok"] is False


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


def test_nanogpt_comparison_fails_when_parameter_counts_differ(nanogpt: ModuleType) -> None:
    output = "num decayed parameter tensors: 18, with 828,672 parameters"
    assert nanogpt.compare_sizes("eager", 824_576, output)["ok"]
    assert not nanogpt.compare_sizes("eager", 468_224, output)["ok"]
    assert not nanogpt.compare_sizes("eager", 824_576, "")["ok"]


@pytest.fixture
def commands() -> dict[str, Any]:
    """The names of tools.bench.commands."""
    return vars(importlib.import_module("tools.bench.commands.__main__"))


@pytest.mark.not_quick
def test_nanogpt_crash_is_reported_with_its_output(
    nanogpt: ModuleType, commands: dict[str, Any], tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text("raise SystemExit('no such flag')")
    bench = commands["Bench"](Namespace(only=["train"]), tmp_path)
    with pytest.raises(SystemExit, match="no such flag"):
        bench.measure(nanogpt.build_peer_command(tmp_path, tmp_path, 40, is_compiled=False))


@pytest.mark.slow
def test_nanogpt_comparison_runs_real_trainer_with_matching_parameter_count(
    commands: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(commands["nanogpt"], "NUM_STEPS", 3)
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "text").mkdir()
    line = json.dumps({"text": "To be, or not to be, that is the question.\n" * 1000})
    (tmp_path / "text/tinyshakespeare.jsonl.gz").write_bytes(gzip.compress(line.encode()))
    options = Namespace(
        only=["train"], modes=["eager"], model=["gpt2"], rounds=1, data=tmp_path, nanogpt=tmp_path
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
