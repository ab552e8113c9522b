"""tools/bench/train: a step learns, a machine without a GPU is reported, rows are judged."""

import importlib
import json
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
import sys
assert {"config/train_shakespeare_char.py", "--device=cpu", "--n_layer=4"} < set(sys.argv)
for step in range(13):
    print(f"iter {step}: loss 4.1234, time {900 if step < 10 else step}.50ms, mfu 0.10%")
"""


def test_the_script_of_nanogpt(model: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = importlib.import_module("bench.train_nanogpt")
    (tmp_path / "train.py").write_text(SCRIPT)
    assert script.run_script(tmp_path, 12) == pytest.approx([0.0105, 0.0115, 0.0125])
    tiny = model.Setting(
        model=preset("test", 65), seq_len=16, microbatch_size=2, num_microbatches=1,
        device=torch.device("cpu"), dtype=torch.float32,
    )  # fmt: skip
    monkeypatch.setattr(script, "VARIANTS", {"slow": (tiny, None), "fast": (tiny, 1.3)})
    monkeypatch.setattr(script, "own_seconds", lambda _, __: [0.01, 0.02, 0.03])
    slow, fast = script.rows(tmp_path, quick=True)
    assert slow["ratio"] == fast["ratio"] == pytest.approx(11.5 / 20, abs=1e-3)
    assert (slow["ok"], fast["ok"]) == (True, False)
    (tmp_path / "train.py").write_text("raise SystemExit(3)")
    with pytest.raises(SystemExit, match="prepare"):
        script.run_script(tmp_path, 12)


@pytest.mark.slow
def test_ours_and_the_baseline_by_turns(model: ModuleType) -> None:
    threads = torch.get_num_threads()
    row = model.against_gpt2("any way", model.CHARACTERS, 1e-6, num_rounds=2)
    assert row["ok"]
    assert row["ratio"] == pytest.approx(row["value"] / row["peer"], rel=1e-2)
    assert torch.get_num_threads() == threads
    assert not model.against_gpt2("any way", model.CHARACTERS, 1e6, num_rounds=2)["ok"]
