"""The training benchmarks: their measurements, their pass criteria, and their behaviour without a GPU."""

import importlib
import json
import subprocess
import sys
from types import ModuleType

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
