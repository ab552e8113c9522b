"""An unreadable checkpoint is not treated as damaged.

Starting a job does not delete a checkpoint, or restart training from scratch without the user's consent.
"""

import errno
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from recovery_programs import start_with_a_bad_reader
from tools.lib.ranks import pool, succeeded
from training_programs import changed
from training_runs import Inputs, files, metrics, one, steps, two

from tokenmill import recipes, storage
from tokenmill.backends.local import LocalExecutor
from tokenmill.errors import FormatError, StorageError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.models.checkpoint import tensor_files
from tokenmill.operations.verify import repair, verify
from tokenmill.run_folder.files.checkpoint_index import list_steps, read_metrics
from tokenmill.run_folder.files.checkpoint_requests import allow_skips, allowed_skips
from tokenmill.run_folder.files.events import read_events
from tokenmill.tokens.shards import ShardWriter
from tokenmill.training.checkpointing import recovery

SHARD = "shard-00000.safetensors"


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "RETRY_SECONDS", (0.0,))


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory, inputs: Inputs) -> Path:
    folder = tmp_path_factory.mktemp("made")
    one(folder / "straight", inputs)
    one(folder / "stopped", inputs, stop_after=5)
    return folder


@pytest.fixture
def job(tmp_path: Path, made: Path) -> Path:
    """A job in the run ``tmp_path``, with checkpoints of steps 4 and 5."""
    return Path(shutil.copytree(made / "stopped", tmp_path / "jobs/train-0"))


def contents(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)


def cut(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-100])


@pytest.mark.parametrize(("damage", "name"), [(flip, SHARD), (cut, SHARD), (cut, "index.json")])
def test_resume_skips_damaged_checkpoint_and_keeps_its_files(
    tmp_path: Path, made: Path, job: Path, inputs: Inputs, damage: Callable[[Path], None], name: str
) -> None:
    damage(job / "progress/step-000005" / name)
    damaged = contents(job / "progress/step-000005")
    outcome = one(job, inputs)
    [event] = read_events(str(tmp_path)).values()
    assert (event.kind, event.details["step"]) == ("checkpoint_skipped", 5)
    [kept] = job.glob("progress/skipped-000005-*")
    assert contents(kept) == damaged
    assert steps(job) == [4, 6], "the damaged one must not count among the newest"
    assert files(made / "straight", 6) == files(job, 6)
    assert [record["step"] for record in metrics(outcome, job)] == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("name", [f"step-000005/{SHARD}", "step-000005/index.json", "step-000005"])
def test_missing_checkpoint_file_fails_resume_without_modifying_checkpoints(
    tmp_path: Path, made: Path, job: Path, inputs: Inputs, name: str
) -> None:
    before = contents(job / "progress")
    (job / "progress" / name).rename(tmp_path / "away")
    with pytest.raises(StorageError, match=f"tokenmill checkpoint {tmp_path} train --skip-from 5") as caught:
        one(job, inputs)
    assert isinstance(caught.value.__cause__, FileNotFoundError)
    (tmp_path / "away").rename(job / "progress" / name)
    assert contents(job / "progress") == before
    one(job, inputs)
    assert files(made / "straight", 6) == files(job, 6)


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES])
@pytest.mark.parametrize("name", [SHARD, "index.json"])
def test_file_system_error_fails_resume_without_modifying_checkpoints(
    job: Path, inputs: Inputs, monkeypatch: pytest.MonkeyPatch, number: int, name: str
) -> None:
    def failing(read: Callable[..., Any]) -> Callable[..., Any]:
        def call(url: str, **options: Any) -> Any:
            with storage.input_errors(url):
                if url.endswith(name):
                    raise OSError(number, os.strerror(number))
            return read(url, **options)

        return call

    before = contents(job / "progress")
    for function in ("open_input", "read_bytes"):
        monkeypatch.setattr(storage, function, failing(getattr(storage, function)))
    with pytest.raises(StorageError, match="cannot be read") as caught:
        one(job, inputs)
    assert caught.value.__cause__.errno == number
    assert contents(job / "progress") == before


def test_resume_finds_checkpoint_file_hidden_by_nfs_cache_by_listing_its_folder(
    tmp_path: Path,
    job: Path,
    inputs: Inputs,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    shard = (job / "progress/step-000005" / SHARD).rename(tmp_path / "hidden")
    scandir = os.scandir
    missed: list[float] = []

    def listing(folder: Any) -> Any:
        if missed and str(folder).endswith("step-000005") and shard.exists():
            shard.rename(Path(folder, SHARD))
        return scandir(folder)

    monkeypatch.setattr(os, "scandir", listing)
    monkeypatch.setattr(recovery.time, "sleep", missed.append)  # the pause after the read that missed it
    with caplog.at_level("INFO"):
        one(job, inputs)
    assert "resuming after step 5" in caplog.text


def test_restart_from_scratch_after_all_checkpoints_are_damaged_needs_user_consent(
    made: Path, job: Path, inputs: Inputs
) -> None:
    for step in (4, 5):
        flip(job / f"progress/step-00000{step}" / SHARD)
    before = contents(job / "progress")
    with pytest.raises(FormatError, match="--skip-from 0"):
        one(job, inputs)
    assert contents(job / "progress") == before
    allow_skips(str(job), [4, 5])
    outcome = one(job, inputs)
    assert files(made / "straight", 6) == files(job, 6)
    assert [record["step"] for record in metrics(outcome, job)] == [1, 2, 3, 4, 5, 6]
    assert len(list(job.glob(f"progress/skipped-*/{SHARD}"))) == 2
    assert not allowed_skips(str(job)), "the consent holds for one start"


def test_checkpoint_that_user_allowed_to_skip_is_still_used_if_it_loads(
    job: Path, inputs: Inputs, caplog: pytest.LogCaptureFixture
) -> None:
    (job / "progress/step-000005" / SHARD).unlink()
    allow_skips(str(job), [4, 5])
    with caplog.at_level("INFO"):
        one(job, inputs)
    assert "resuming after step 4" in caplog.text


def test_failed_saves_keep_last_good_checkpoint_and_leave_only_one_partial_folder(
    tmp_path: Path, inputs: Inputs, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: Any, **__: Any) -> None:
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    config = changed(keep_checkpoints=1, checkpoint_every_steps=6)
    one(tmp_path, inputs, config, stop_after=1)
    before = files(tmp_path, 1)
    monkeypatch.setattr(tensor_files, "write_index", full)
    for stop_after in (3, 1, 2):
        with pytest.raises(StorageError) as caught:
            one(tmp_path, inputs, config, stop_after=stop_after)
        assert caught.value.__cause__.errno == errno.EDQUOT
        assert list_steps(str(tmp_path / "progress"), complete=False) == [1, 1 + stop_after]
    assert files(tmp_path, 1) == before


def test_setting_checkpoint_aside_on_object_store_keeps_its_files(tmp_path: Path) -> None:
    root = f"memory://{tmp_path.name}"
    for name in ("index.json", SHARD):
        storage.write_atomic(f"{root}/step-000003/{name}", name.encode())
    kept = recovery.set_aside(root, 3)
    assert list_steps(root) == []
    assert [storage.read_bytes(each.url) for each in storage.list_files(kept)] == [
        b"index.json",
        SHARD.encode(),
    ]
    tensor_files.remove(kept)


def test_checkpoint_read_failure_on_only_one_rank_is_blamed_on_its_node(
    tmp_path: Path, inputs: Inputs
) -> None:
    two(tmp_path, inputs, rank0=3)
    before = contents(tmp_path / "progress")
    for attempt, (fault, bad_ranks, expected) in enumerate(
        [
            ("missing", [1], ["GangError", "NodeError"]),
            ("checksum", [0], ["NodeError", "GangError"]),
            ("missing", [0, 1], ["StorageError", "StorageError"]),
        ]
    ):
        results = pool(2).each(
            start_with_a_bad_reader, str(tmp_path), inputs, f"b{attempt}", fault, bad_ranks
        )
        assert succeeded(results) == expected
    assert contents(tmp_path / "progress") == before


@pytest.mark.parametrize("damage", [flip, Path.unlink])
def test_a_training_continues_after_verify_has_repaired_its_checkpoint(tmp_path, damage):
    config = {"preset": "test", "seq_len": 16, "batch_size": 8, "num_steps": 4, "checkpoint_every_steps": 2}
    config["schedule"] = {"warmup_steps": 1}
    writer = ShardWriter(vocab_size=64, tokenizer_sha256="0" * 64, end_id=0)
    writer.add([1 + index % 60 for index in range(900)])
    with storage.create(str(tmp_path / "a.tokens")) as file:
        writer.write(file)
    train = {"entry": "tokenmill.training.trainer.run", "layout": "gang", "inputs": {"tokens": "tokens"}}
    values = {"name": "r", "inputs": {"tokens": str(tmp_path / "a.tokens")}}
    (tmp_path / "r.yaml").write_text(json.dumps(values | {"jobs": {"train": train | {"config": config}}}))
    recipe, run = recipes.load_recipe(str(tmp_path / "r.yaml")), str(tmp_path / "run")
    run_recipe(recipe, run, LocalExecutor())
    [shard] = tmp_path.glob(f"run/jobs/*/progress/step-000004/{SHARD}")
    weights = shard.read_bytes()
    damage(shard)
    repair(run, verify(run).damages, LocalExecutor())
    run_recipe(recipe, run, LocalExecutor())
    assert shard.read_bytes() == weights


def test_overlapping_metric_files_yield_each_step_once(tmp_path):
    (tmp_path / "metrics").mkdir()
    for first, last in ((1, 4), (1, 6), (5, 8)):  # the second is the late one
        lines = (json.dumps({"step": step}) + "\n" for step in range(first, last + 1))
        (tmp_path / f"metrics/{last:06d}.jsonl").write_text("".join(lines))
    assert [record["step"] for record in read_metrics(str(tmp_path))] == list(range(1, 9))
