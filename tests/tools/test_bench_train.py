"""tools/bench/train: a step learns, a machine without a GPU is reported, rows are judged."""

import importlib
import json
import os
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest
import torch

from tokenmill.models.presets import preset

BENCH = Path(__file__).resolve().parents[2] / "tools/bench"


@pytest.fixture
def model() -> ModuleType:
    """The module of the whole step."""
    return importlib.import_module("bench.train_model")


def test_a_step_learns(model: ModuleType) -> None:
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


def test_shares_of_the_peak(model: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "peak_flops", lambda _device, _dtype: 989.5e12)
    setting = model.Setting(
        model=preset("llama-1b", 128_256), seq_len=4096, microbatch_size=1, num_microbatches=1,
        device=torch.device("cpu"),
    )  # fmt: skip
    full, causal = model._shares("llama", setting, 50_000.0)
    assert full["value"] == pytest.approx(45.7, abs=0.15)
    assert causal["value"] == pytest.approx(41.6, abs=0.15)


def test_the_faster_way_is_held_to_the_wanted_rate(model: ModuleType) -> None:
    slow = {"work": "a", "value": 40_000.0, "unit": "tokens/s"}
    assert model.best([]) is None
    assert not model.best([slow])["ok"]
    row = model.best([slow, {**slow, "value": 52_000.0}, {"work": "b", "value": 1e9, "unit": "GB"}])
    assert (row["value"], row["ok"], row["aim_reached"]) == (52_000.0, True, False)


@pytest.mark.skipif(torch.cuda.is_available(), reason="a GPU")
@pytest.mark.slow
def test_without_a_gpu_it_says_so() -> None:
    command = [sys.executable, str(BENCH / "train"), "--gpu"]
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
for step in range(0, int(flags["max_iters"]) + 1, int(flags["log_interval"])):
    print(f"iter {step}: loss 4.1234, time 1.50ms, mfu 0.10%")
"""


@pytest.fixture
def nanogpt() -> ModuleType:
    """The module of the comparison with nanoGPT."""
    return importlib.import_module("bench.train_nanogpt")


@pytest.fixture
def text(tmp_path: Path) -> Path:
    """A text that lasts for some dozen steps."""
    path = tmp_path / "input.txt"
    path.write_text("To be, or not to be, that is the question.\n" * 1000)
    return path


def test_neither_warm_up_nor_the_last_evaluation_is_timed(nanogpt: ModuleType) -> None:
    times = {0: 0.0, 10: 50.0, 20: 60.0, 30: 61.0, 40: 64.0, 50: 99.0}
    assert nanogpt.tokens_per_second(times, 50) == pytest.approx(20 * 12 * 64 / 4)


def test_models_of_different_sizes_fail_the_comparison(nanogpt: ModuleType) -> None:
    theirs = [nanogpt.Run(tokens_per_second=100, command_seconds=9, num_parameters=828_672)]
    for num_parameters, is_equal in ((824_576, True), (468_224, False)):
        ours = [nanogpt.Run(tokens_per_second=90, command_seconds=12, num_parameters=num_parameters)]
        row = nanogpt.compare("eager", ours, theirs)
        assert (row["ratio"], row["ok"]) == (0.9, is_equal)


def test_a_failure_of_nanogpt_is_reported(nanogpt: ModuleType, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("raise SystemExit('no such flag')")
    with pytest.raises(SystemExit, match="no such flag"):
        nanogpt.run_peer(tmp_path, tmp_path, 40, is_compiled=False)


@pytest.mark.slow
def test_the_real_trainer_runs_at_the_size_of_nanogpt(
    nanogpt: ModuleType, text: Path, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    cores = os.sched_getaffinity(0)
    [row] = nanogpt.rows(tmp_path, text, work="eager", quick=True)
    assert row["parameters"] == [824_576, 828_672]
    assert row["ok"]
    assert row["value"] > 0
    assert os.sched_getaffinity(0) == cores
