"""tools.faults.data injects faults into every job and block, and its input pages are deterministic."""

from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import yaml

from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.gopher_quality import GopherQuality, GopherQualityConfig


@pytest.fixture(scope="module")
def program(load_program) -> ModuleType:
    return load_program("faults/data")


@pytest.fixture(scope="module")
def hook(load_program) -> ModuleType:
    return load_program("faults/data/hook/sitecustomize.py")


def test_data_fault_list_covers_every_job_and_block(program: ModuleType, tmp_path: Path) -> None:
    (tmp_path / "pages.warc.gz").write_bytes(b"x" * 400)
    program.recipe_of(tmp_path / "pages.warc.gz", tmp_path / "recipe.yaml")
    jobs = yaml.safe_load((tmp_path / "recipe.yaml").read_text())["jobs"]
    assert {*jobs, "dedup_ngrams", "dedup_matches"} == set(program.JOBS)  # loading adds the check
    found = program.faults(True)
    assert len(set(map(str, found))) == len(found)
    for kind in ("kill", "kill_all", "full", "disk"):
        assert {one.job for one in found if one.fault == kind} == set(program.JOBS)
    blocks = {one.name for one in found if one.point == "block"}
    assert {
        block["kind"] for job in jobs.values() for block in job.get("config", {}).get("blocks", ())
    } <= blocks
    assert {one.fault for one in program.faults(False)} == {"kill", "kill_all", "full", "disk"}


def test_input_pages_for_data_fault_tests_are_deterministic(
    program: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TOKENMILL_SHARED", str(tmp_path / "nowhere"))
    paths = [tmp_path / name for name in ("a.warc.gz", "b.warc.gz")]
    summaries = [program.pages(path) for path in paths]
    assert summaries == ["80 pages made of the texts of the checkout"] * 2
    assert paths[0].read_bytes() == paths[1].read_bytes()


@pytest.fixture
def no_kill(hook: ModuleType, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[tuple[int, int]]]:
    killed: list[tuple[int, int]] = []
    monkeypatch.setattr(hook.os, "kill", lambda pid, number: killed.append((pid, number)))
    return killed  # type: ignore[return-value]


def test_fault_hook_fires_once_and_only_at_its_configured_point(
    hook: ModuleType, tmp_path: Path, no_kill: list[Any]
) -> None:
    flag = tmp_path / "flag"
    flag.touch()
    order = {"point": "block", "job": "x", "name": "b", "count": 2, "fault": "kill_all", "flag": str(flag)}
    one = hook.Hook(order)
    assert [one.is_due("block", name=name) for name in ("a", "b", "a", "b")] == [False, False, False, True]
    assert not one.is_due("write", "/run/jobs/x-1/data/a")
    one.kill_once()
    one.kill_once()
    assert len(no_kill) == 2
    assert not flag.exists()
    other = hook.Hook({**order, "point": "write", "name": "", "count": 1, "fault": "full"})
    assert other.is_due("write", "/run/jobs/x-1/data/a")
    assert not other.is_due("write", "/run/jobs/y-1/data/a")


def test_simulated_full_disk_writes_half_the_data_then_raises(hook: ModuleType, tmp_path: Path) -> None:
    path = tmp_path / "file"
    with path.open("wb") as file, pytest.raises(OSError, match="No space left"):
        hook.FullFile(file).write(b"12345678")
    assert path.read_bytes() == b"1234"


def test_filter_batches_go_through_the_process_method_that_fault_hook_patches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    batch = [Document("a", "This is too short to be kept.")]
    monkeypatch.setattr(Filter, "process", lambda block, documents: documents)
    assert list(GopherQuality(GopherQualityConfig()).run_batches(iter([batch]))) == [batch]
