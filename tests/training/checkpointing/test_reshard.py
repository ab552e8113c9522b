"""Training resumes in any other parallel layout, with every bit of its state."""

import itertools
from pathlib import Path

import pytest
import torch
from reshard_programs import take_over, take_over_alone
from tools.lib.parity_runs import FOUR_RANKS, MODELS, TWO_RANKS, Case
from tools.lib.ranks import pool, succeeded
from torch import Tensor

from tokenmill.models.checkpoint import tensor_files
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.files.checkpoint_index import list_steps, step_folder

ONE = Case(mesh=Mesh(), options={})
TWO = {
    name: TWO_RANKS[name]
    for name in ("dp+zero1", "fsdp", "zero2", "tp+sp", "pp-interleaved", "cp-zigzag", "ep")
}
RING = list(itertools.pairwise(["one", *TWO, "one"]))
ALL = {
    "one": ONE,
    **{name: TWO_RANKS[name] for name in ("dp", "dp+zero1", "tp", "pp-1f1b", "cp-zigzag", "ep")},
    **{name: FOUR_RANKS[name] for name in ("dp2 tp2 sp zero1", "tp2 pp2", "hsdp 2x2")},
}
STEPS = 2


def go(model: str, case: Case, source: Path | None, target: Path, num_steps: int) -> list[float]:
    """``take_over`` on as many ranks as the layout has; gives the losses."""
    arguments = (model, case, str(source) if source else None, str(target), num_steps)
    size = case.mesh.world_size
    if size == 1:
        return take_over_alone(*arguments)
    losses: list[list[float]] = succeeded(pool(size).run(take_over, *arguments, mesh=case.mesh))
    return losses[0]


def state(folder: Path) -> dict[str, Tensor]:
    step = list_steps(str(folder))[-1]
    return tensor_files.open_folder(step_folder(str(folder), step)).tensors("")


def check_there_and_back(folder: Path, model: str, here: Case, there: Case) -> None:
    """Steps here, over there, and back again: all tensors and files keep their bits."""
    go(model, here, None, folder / "a", STEPS)
    go(model, there, folder / "a", folder / "b", 0)
    go(model, here, folder / "b", folder / "c", 0)
    first, over, back = (state(folder / name) for name in "abc")
    assert list(first) == list(over) == list(back)
    assert any(name.startswith("optimizer.square.") and value.any() for name, value in first.items())
    assert any(name.endswith("router.bias") and value.any() for name, value in first.items())
    for name, value in first.items():
        assert torch.equal(over[name], value), name
    step = f"step-{STEPS:06d}"
    for path in (folder / "a" / step).iterdir():
        assert path.read_bytes() == (folder / "c" / step / path.name).read_bytes(), path.name


def check_goes_on(folder: Path, model: str, here: Case, there: Case) -> None:
    """From the checkpoint of ``check_there_and_back``, steps there are those that would have been here."""
    stayed = go(model, here, folder / "a", folder / "stayed", STEPS)
    moved = go(model, there, folder / "a", folder / "moved", STEPS)
    assert moved == pytest.approx(stayed, rel=1e-12)
    want, got = state(folder / "stayed"), state(folder / "moved")
    assert list(got) == list(want)
    assert any(not torch.equal(value, want[name]) for name, value in state(folder / "a").items())
    for name, value in want.items():
        assert (got[name] - value).abs().max() <= 1e-10 * value.abs().max(), name


@pytest.mark.slow_except("dp+zero1-fsdp")
@pytest.mark.parametrize(("here", "there"), RING)
def test_checkpoint_round_trips_and_resumes_between_two_parallel_layouts(
    tmp_path: Path, here: str, there: str
) -> None:
    cases = {"one": ONE, **TWO}
    check_there_and_back(tmp_path, "hybrid", cases[here], cases[there])
    check_goes_on(tmp_path, "hybrid", cases[here], cases[there])


@pytest.mark.slow
@pytest.mark.parametrize(("here", "there"), RING)
def test_checkpoint_with_mtp_round_trips_and_resumes_between_two_parallel_layouts(
    tmp_path: Path, here: str, there: str
) -> None:
    cases = {"one": ONE, **TWO}
    check_there_and_back(tmp_path, "mtp hybrid", cases[here], cases[there])
    check_goes_on(tmp_path, "mtp hybrid", cases[here], cases[there])


def check_stop_and_resume(folder: Path, model: str, case: Case, num_steps: int) -> None:
    """A stop in the middle changes no bit of losses, parameters and optimizer state."""
    straight = go(model, case, None, folder / "straight", 2 * num_steps)
    begun = go(model, case, None, folder / "begun", num_steps)
    resumed = go(model, case, folder / "begun", folder / "resumed", num_steps)
    assert begun + resumed == straight
    assert len(set(straight)) == 2 * num_steps
    want, got = state(folder / "straight"), state(folder / "resumed")
    assert list(got) == list(want)
    for name, value in want.items():
        assert torch.equal(got[name], value), name


@pytest.mark.slow_except("pp-interleaved")
@pytest.mark.parametrize("layout", TWO)
def test_training_stops_and_resumes_exactly_in_each_parallel_layout(tmp_path: Path, layout: str) -> None:
    check_stop_and_resume(tmp_path, "hybrid", TWO[layout], STEPS)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ALL)
@pytest.mark.parametrize("model", ["llama tied", "hybrid"])
def test_each_model_stopped_at_step_10_resumes_exactly_in_each_parallel_layout(
    tmp_path: Path, model: str, layout: str
) -> None:
    if ALL[layout].fits(MODELS[model]):
        check_stop_and_resume(tmp_path, model, ALL[layout], 10)


@pytest.mark.slow
@pytest.mark.parametrize("model", ["llama tied", pytest.param("hybrid", marks=pytest.mark.slow)])
def test_changing_parallel_layout_at_every_step_matches_single_rank_training(
    tmp_path: Path, model: str
) -> None:
    straight = go(model, ONE, None, tmp_path / "straight", 2 * STEPS)
    losses: list[float] = []
    source = None
    for name in ("tp+sp", "pp-interleaved", "dp+zero1", "cp-zigzag"):
        losses += go(model, TWO_RANKS[name], source, tmp_path / name, 1)
        source = tmp_path / name
    assert losses == pytest.approx(straight, rel=1e-12)
    assert source is not None
    for name, value in state(tmp_path / "straight").items():
        torch.testing.assert_close(state(source)[name], value, rtol=1e-9, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("here", ALL)
def test_checkpoint_round_trips_and_resumes_between_all_pairs_of_parallel_layouts(
    tmp_path: Path, here: str
) -> None:
    for there, case in ALL.items():
        if there != here:
            check_there_and_back(tmp_path / there, "hybrid", ALL[here], case)
            check_goes_on(tmp_path / there, "hybrid", ALL[here], case)
