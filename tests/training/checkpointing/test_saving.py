"""Saving checkpoints in any parallel layout: work per rank, background writes, kills and full disks."""

import multiprocessing
import os
import random
import signal
import threading
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from saving_programs import IDENTITY, WHOLE, Part, Small, Way, alone, continue_run, dies_while_saving, limited
from tools.lib.ranks import pool, succeeded
from torch import Tensor

from tokenmill import storage
from tokenmill.errors import FormatError, IdentityError, StorageError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.files.checkpoint_index import State, list_steps, step_folder
from tokenmill.training.checkpointing.checkpointer import RunIdentity, load
from tokenmill.training.checkpointing.saving import (
    BackgroundWriter,
    ShardMarkers,
    boxes_of,
    prune,
    tensors_to_write,
)

STATE = State(step=1, consumed_tokens=1, model={}, extra={})


def random_mesh(draw: random.Random) -> tuple[Mesh, bool]:
    """Sizes of a grid of up to 36 ranks, and whether optimizer states are divided."""
    dp, cp, tp, pp = (draw.randint(1, most) for most in (3, 2, 3, 2))
    ep = draw.choice([size for size in (1, 2, 3) if dp * cp % size == 0])
    return Mesh(dp=dp, cp=cp, tp=tp, pp=pp, ep=ep), draw.random() < 0.5


def write(folder: Path, layout: tuple[Mesh, bool], parts: list[Part]) -> None:
    shards = [
        tensor_files.write_shard(str(folder), rank, boxes_of(tensors_to_write(part.held), copy=False))
        for rank, part in enumerate(parts)
    ]
    tensor_files.write_index(str(folder), STATE, shards)  # refuses holes and overlaps


def ranks_of(layout: tuple[Mesh, bool], *, fill: bool) -> list[Part]:
    mesh, shard = layout
    return [Part(rank, mesh, shard=shard, fill=fill) for rank in range(mesh.world_size)]


def files(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.not_quick
@pytest.mark.slow_except("0", "5")
@pytest.mark.parametrize("seed", range(12))
def test_checkpoint_written_on_random_mesh_loads_on_any_other_mesh(tmp_path: Path, seed: int) -> None:
    draw = random.Random(seed)
    first, second = random_mesh(draw), random_mesh(draw)
    write(tmp_path / "a", first, ranks_of(first, fill=True))
    opened = tensor_files.open_folder(str(tmp_path / "a"))
    assert len(opened.names) == 3 * (len(WHOLE) - 1), "the tied head is stored with the embedding"
    others = ranks_of(second, fill=False)
    assert all(part.wrong() for part in others), "zeros must not pass for the values"
    for part in others:
        load(opened, part.held)
        assert part.wrong() == []
    write(tmp_path / "b", second, others)
    back = ranks_of(first, fill=False)
    for part in back:
        load(tensor_files.open_folder(str(tmp_path / "b")), part.held)
        assert part.wrong() == []
    write(tmp_path / "c", first, back)
    assert files(tmp_path / "a") == files(tmp_path / "c")


def test_data_parallel_ranks_write_nearly_equal_shares_of_checkpoint() -> None:
    for shard, share in ((False, 1.05), (True, 1.25)):  # rows of small tensors do not divide
        parts = ranks_of((Mesh(dp=4), shard), fill=True)
        loads = [sum(item.values.nbytes for item in tensors_to_write(part.held)) for part in parts]
        assert max(loads) - min(loads) <= max(item.values.nbytes for item in parts[0].held)
        assert max(loads) <= share * min(loads)


def test_loading_checkpoint_with_mismatched_tensor_names_the_tensor(tmp_path: Path) -> None:
    parts = ranks_of((Mesh(), False), fill=True)
    write(tmp_path, (Mesh(), False), parts)
    opened = tensor_files.open_folder(str(tmp_path))
    other = Small(Layout.alone(), shard=False, dtype=torch.float64, url=str(tmp_path))
    held = [item for item in parts[0].held if item.name == "model.norm"]
    wider = [type(item)(**{**vars(item), "placement": other.buckets.placements["bias"]}) for item in held]
    with pytest.raises(
        FormatError, match=r"different shape(.|\n)*model\.norm\n  expected: \(5,\)\n  got: \(6,\)"
    ):
        load(opened, wider)
    with pytest.raises(FormatError, match=r"no such tensor(.|\n)*model\.first"):
        load(opened, [type(item)(**{**vars(item), "name": "model.first"}) for item in held])


WAYS = {"one": (1, False), "dp2": (2, False), "dp2 zero1": (2, True)}


def run(size: int, folder: Path, way: Way) -> list[Any]:
    """``continue_run`` on one or two ranks."""
    if size == 1:
        return [alone(str(folder), way)]
    return succeeded(pool(2).run(continue_run, str(folder), way))


def newest(folder: Path) -> dict[str, Tensor]:
    step = list_steps(str(folder))[-1]
    return tensor_files.open_folder(step_folder(str(folder), step)).tensors("")


def same(first: dict[str, Tensor], second: dict[str, Tensor]) -> bool:
    assert list(first) == list(second)
    return all(torch.equal(value, second[name]) for name, value in first.items())


@pytest.mark.slow_except("float64")
@pytest.mark.not_quick
@pytest.mark.parametrize("dtype", ["float64", "float32", "bfloat16"])
def test_sharded_optimizer_state_gives_bitwise_same_result_as_replicated(tmp_path: Path, dtype: str) -> None:
    results = {
        shard: run(2, tmp_path / str(shard), Way(shard=shard, dtype=dtype, num_steps=20))
        for shard in (False, True)
    }
    (values, norms), *_ = results[False]
    assert min(norms) > 0.5, "every step must be clipped for the norm to matter"
    for rank_values, rank_norms in (*results[False], *results[True]):
        assert rank_norms == norms
        assert all(torch.equal(value, values[name]) for name, value in rank_values.items())
    assert same(newest(tmp_path / "False"), newest(tmp_path / "True"))
    has_masters = any(".master." in name for name in newest(tmp_path / "True"))
    assert has_masters == (dtype == "bfloat16")


@pytest.mark.not_quick
@pytest.mark.slow_except("one-dp2 zero1", "dp2 zero1-one", "dp2-dp2 zero1")
@pytest.mark.parametrize("first", WAYS)
@pytest.mark.parametrize("second", WAYS)
def test_training_resumed_in_another_parallel_layout_matches_uninterrupted_run(
    tmp_path: Path, first: str, second: str
) -> None:
    for name, num_steps in ((first, 4), (second, 0), (first, 0)):
        size, shard = WAYS[name]
        before = newest(tmp_path) if num_steps == 0 else None
        run(size, tmp_path, Way(shard=shard, num_steps=num_steps))
        if before is not None:
            assert same(before, newest(tmp_path)), "A -> B -> A must leave every bit"
    size, shard = WAYS[second]
    resumed = run(size, tmp_path, Way(shard=shard, num_steps=4))
    straight, _ = alone(str(tmp_path / "straight"), Way(num_steps=8))
    for values, _ in resumed:
        for name, value in straight.items():
            torch.testing.assert_close(values[name], value, rtol=1e-10, atol=1e-12)


def test_branch_continues_state_of_another_run_but_refuses_mismatch_or_damage(tmp_path: Path) -> None:
    trunk, straight = (
        Small(Layout.alone(), shard=False, dtype=torch.float64, url=str(tmp_path / name))
        for name in ("trunk", "straight")
    )

    # Save a checkpoint after three steps.
    trunk.learn(3)
    trunk.save()
    trunk.progress.finish()

    # A branch with another config continues from it, and matches five uninterrupted steps.
    other = replace(IDENTITY, config={"seed": 1, "cool_down": True})
    branch = small(tmp_path / "branch", other)
    assert not branch.restore()
    branch.branch(str(tmp_path / "trunk"))
    branch.learn(2)
    straight.learn(5)
    assert all(torch.equal(value, branch.parameters()[name]) for name, value in straight.parameters().items())
    branch.save()
    branch.progress.finish()
    assert small(tmp_path / "branch", other).restore(), "later attempts go on with the branch itself"

    # A branch with another model or tokenizer is refused.
    for what in ("model", "tokenizer"):
        changes: Any = {"model": {"model": {"width": 8}}, "tokenizer": {"tokenizer_sha256": "cd"}}[what]
        with pytest.raises(IdentityError, match=f"another {what}"):
            small(tmp_path / "x", replace(IDENTITY, **changes)).branch(str(tmp_path / "trunk"))

    # A branch from a checkpoint with one flipped bit is refused too.
    file = tmp_path / "trunk" / "step-000003" / "shard-00000.safetensors"
    data = bytearray(file.read_bytes())
    data[-1] ^= 1
    file.write_bytes(data)
    with pytest.raises(FormatError, match=r"start from a damaged(.|\n)*shard-00000\.safetensors"):
        small(tmp_path / "x", other).branch(str(tmp_path / "trunk"))


def small(folder: Path, identity: RunIdentity) -> Small:
    return Small(Layout.alone(), shard=False, dtype=torch.float64, url=str(folder), identity=identity)


@pytest.mark.not_quick
def test_background_checkpoint_save_gives_same_bytes_as_blocking_save(tmp_path: Path) -> None:
    for in_background in (False, True):
        folder = tmp_path / str(in_background)
        run(2, folder, Way(shard=True, num_steps=3, in_background=in_background))
    assert files(tmp_path / "False" / "step-000003") == files(tmp_path / "True" / "step-000003")
    assert sorted(files(tmp_path / "True" / "step-000003")) == [
        "index.json",
        "shard-00000.safetensors",
        "shard-00001.safetensors",
    ]


@pytest.mark.not_quick
@pytest.mark.slow_except("write_index")
@pytest.mark.parametrize("where", ["write_shard", "write_index"])
def test_process_killed_while_saving_resumes_from_previous_checkpoint(tmp_path: Path, where: str) -> None:
    reached = tmp_path / "reached"
    folder = tmp_path / "progress"

    # Kill a child process in the middle of saving step 3.
    child = multiprocessing.get_context("spawn").Process(
        target=dies_while_saving, args=(str(folder), where, str(reached))
    )
    child.start()
    deadline = time.monotonic() + 60
    while not reached.exists():
        assert time.monotonic() < deadline
        assert child.is_alive()
        time.sleep(0.02)
    assert child.pid is not None
    os.kill(child.pid, signal.SIGKILL)
    child.join()

    # The partial folder does not count as a checkpoint.
    assert (folder / "step-000003" / "shard-00000.safetensors").exists(), "it must have begun"
    assert list_steps(str(folder)) == [2]

    # Training resumes from step 2, matches an uninterrupted run, and can save step 3.
    straight = Small(Layout.alone(), shard=False, dtype=torch.float32, url=str(tmp_path / "straight"))
    straight.learn(3)
    subject = Small(Layout.alone(), shard=False, dtype=torch.float32, url=str(folder))
    assert subject.restore()
    assert subject.done == 2
    subject.learn(1)
    assert all(
        torch.equal(value, subject.parameters()[name]) for name, value in straight.parameters().items()
    )
    subject.save()
    subject.progress.finish()
    assert list_steps(str(folder)) == [2, 3]


@pytest.mark.slow
def test_full_disk_during_save_reports_the_file_and_keeps_previous_checkpoint(tmp_path: Path) -> None:
    reported = tmp_path / "told"
    folder = tmp_path / "progress"
    child = multiprocessing.get_context("spawn").Process(target=limited, args=(str(folder), str(reported)))
    child.start()
    child.join(60)
    assert (
        "could not write a file" in reported.read_text() or "could not close a file" in reported.read_text()
    )
    assert "shard-00000.safetensors" in reported.read_text()
    assert list_steps(str(folder)) == [2]
    subject = Small(Layout.alone(), shard=False, dtype=torch.float32, url=str(folder))
    assert subject.restore()
    assert subject.done == 2


def test_background_save_error_is_raised_by_next_save_or_finish(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    subject = Small(Layout.alone(), shard=False, dtype=torch.float32, url=str(tmp_path))

    def full(*_: Any, **__: Any) -> Any:
        raise StorageError("could not write a file", fix="free space, then run again")

    for occasion in ("save", "finish"):
        subject.learn(1)
        with monkeypatch.context() as patch:
            patch.setattr(storage, "create", full)
            subject.save()
            with pytest.raises(StorageError, match="free space"):
                getattr(subject if occasion == "save" else subject.progress, occasion)()
    subject.learn(1)
    subject.save()
    subject.progress.finish()
    assert list_steps(str(tmp_path)) == [3]


def test_background_writer_refuses_second_task_while_one_is_pending() -> None:
    subject = BackgroundWriter()
    subject.check()
    done: list[int] = []
    subject.start(lambda: done.append(1))
    with pytest.raises(AssertionError):
        subject.start(lambda: done.append(2))
    subject.wait()
    subject.start(lambda: done.append(3))
    subject.wait()
    assert done == [1, 3]


def test_closing_checkpointer_waits_for_pending_save_up_to_its_timeout(tmp_path: Path) -> None:
    subject = small(tmp_path, IDENTITY)
    original, go = storage.create, threading.Event()

    def slow(url: str) -> Any:
        go.wait(30)
        return original(url)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(storage, "create", slow)
        subject.learn(1)
        subject.save()
        subject.progress.close(timeout_seconds=0.01)
        assert list_steps(str(tmp_path)) == []
        go.set()
        subject.progress.close()
    assert list_steps(str(tmp_path)) == [1]
    subject.progress.close()


def test_shard_markers_of_a_different_save_are_ignored(tmp_path: Path) -> None:
    folder = str(tmp_path)
    ShardMarkers(folder, 1, 2).put(0, {"file": "old", "tensors": {}})
    marks = ShardMarkers(folder, 2, 2)
    marks.put(1, {"file": "b", "tensors": {}})
    with pytest.raises(StorageError, match=r"not all ranks(.|\n)*within 0\.05 s\n  got: missing: rank 0\n"):
        marks.collect(timeout_seconds=0.05)
    marks.put(0, {"file": "a", "tensors": {}})
    assert marks.collect(timeout_seconds=5) == [{"file": "a", "tensors": {}}, {"file": "b", "tensors": {}}]
    assert list(tmp_path.iterdir()) == []


def test_shard_marker_stores_identical_tensor_entries_once(tmp_path: Path) -> None:
    box = tensor_files.Box(values=torch.ones(2), offset=(0,), global_shape=(4,))
    boxes = {
        "a": box,
        "other offset": replace(box, offset=(2,)),
        "other dtype": replace(box, values=box.values.double()),
        "other shape": replace(box, global_shape=(6,)),
        "b": box,
    }
    entry = tensor_files.write_shard(str(tmp_path), 0, boxes)
    markers = ShardMarkers(str(tmp_path), 1, 1)
    markers.put(0, entry)
    assert next(tmp_path.glob("written-*")).read_text().count('"box"') == 4
    assert markers.collect(timeout_seconds=5) == [entry]


def test_prune_keeps_newest_periodic_and_in_progress_checkpoints(tmp_path: Path) -> None:
    for step in range(1, 11):
        folder = tmp_path / f"step-{step:06d}"
        folder.mkdir()
        (folder / "shard-00000.safetensors").touch()
        if step not in (6, 10):  # a save that never ended, and one under way
            (folder / "index.json").touch()
    prune(str(tmp_path), keep=2, keep_every_steps=4)
    assert list_steps(str(tmp_path)) == [4, 8, 9]
    assert list_steps(str(tmp_path), complete=False) == [4, 8, 9, 10]
    (tmp_path / "step-000004/index.json").unlink()
    prune(str(tmp_path), keep=1, keep_every_steps=4)
    assert (tmp_path / "step-000004/shard-00000.safetensors").exists(), "its index may come back"
    prune(str(tmp_path), keep=1, keep_every_steps=0)
    assert list_steps(str(tmp_path), complete=False) == [9, 10]


def test_model_option_missing_from_old_checkpoint_differs_only_if_not_default() -> None:
    extra = {"config": {}, "tokenizer_sha256": ""}
    state = State(step=1, consumed_tokens=1, model={"num_heads": 4}, extra=extra)
    for rope_dim, found in ((0, {}), (2, {"model.rope_dim": (2, 0)})):
        model = {"num_heads": 4, "rope_dim": rope_dim, "full_layers": ()}
        assert RunIdentity(model=model, config={}, tokenizer_sha256="").differences(state) == found
