"""Sharded clustering gives the same clusters as one task, even if shards stop or are lost."""

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from tokenmill import recipes, storage
from tokenmill.backends.local import LocalExecutor
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.clusters import ClustersConfig, divided, run_clusters
from tokenmill.data.dedup.components import Pairs, forest
from tokenmill.data.dedup.signatures import Band, Numbering, Signatures, write_signatures
from tokenmill.data.dedup.tables import read_table, write_blocks
from tokenmill.errors import FormatError, StorageError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.control.preview import preview_recipe
from tokenmill.executors.planning.forecast import Forecast, granted_resources
from tokenmill.operations.planning.needs import estimate_needs
from tokenmill.operations.repeating import begin_repetition, compare_results
from tokenmill.operations.verify import repair, verify
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding, Task, TaskStopped
from tokenmill.run_folder.reporting.telemetry import Counters, Report

SIZE = 120
HALVES = replace(workloads.CLUSTERS_DIVISION, min_bytes=1, shard_bytes=1, max_shards=2)
CHANCE = np.random.default_rng(0)
CHAIN = np.stack([np.arange(SIZE - 1), np.arange(1, SIZE)], axis=1)
SHAPES = {
    "none": CHAIN[:0],
    "few, and an index": np.concatenate([CHANCE.integers(0, SIZE, (SIZE // 2, 2)), CHAIN[::13, [0, 0]]]),
    "many": CHANCE.integers(0, SIZE, (2 * SIZE, 2)),
    "chain": CHAIN,
    "mixed chain": CHANCE.permutation(SIZE)[CHAIN],
    "star around the last": np.maximum(CHAIN, [0, SIZE - 1]),
}


def write_inputs(folder: Path, pairs: Pairs, size: int = SIZE, num_bands: int = 14) -> None:
    facts = np.random.default_rng(1).integers(0, 2, (size, 4), np.uint64)  # many ties
    keys = facts[:, 0] = np.arange(size, dtype=np.uint64)
    bands = num_bands * [Band(hashes=keys, checks=keys, numbers=keys)]
    runs = np.array([[0, size - 1, size]], np.uint64)
    with (folder / "signed.table").open("wb") as file:
        write_signatures(file, Signatures(settings=1, bands=bands, documents=facts, runs=runs))
    for index, part in enumerate(np.array_split(pairs, 3)):
        with (folder / f"pairs{index}.table").open("wb") as file:
            write_blocks(file, "pairs", [part], size=(len(part), 2), bits=32)


@pytest.fixture
def shards(tmp_path: Path, make_task: Any, whole: Any) -> Any:
    def make(count: int, lease_seconds: float = 3600) -> list[Task]:
        resources = Resources(lease_seconds=lease_seconds)
        job = Job(name="clusters", entry="x.y", sharding=Sharding(mode="whole"), resources=resources)
        inputs = {"signatures": whole(tmp_path / "signed.table"), "pairs": whole(*tmp_path.glob("pairs*"))}
        tasks = (make_task(f"of-{count}", shard=index, num_shards=count, **inputs) for index in range(count))
        return [replace(task, job=job, attempt=f"a-{task.shard.index}") for task in tasks]

    return make


def cluster(tasks: list[Task], num_threads: int = 1) -> tuple[Any, ...]:
    with ThreadPoolExecutor(num_threads) as pool:
        list(pool.map(lambda task: run_clusters(ClustersConfig(), task), tasks))
    rows: dict[str, list[Any]] = {"clusters": [], "leaving": []}
    counters, report = Counters(), Report()
    for task in tasks:
        counters.merge(task.counters)
        report.merge(task.report.figures)
        for output in task.outputs:
            port = output["name"].partition("/")[0]
            rows[port] += read_table(f"{task.job_url}/{output['path']}", port).tolist()
    return rows, counters.values, [sorted(figure["rows"]) for figure in report.figures]


@pytest.mark.not_quick
@pytest.mark.parametrize("name", SHAPES)
def test_sharded_clustering_gives_the_same_clusters_for_any_shard_count(
    tmp_path: Path, shards: Any, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(divided, "_BLOCK_ROWS", 5)
    write_inputs(tmp_path, SHAPES[name])
    assert cluster(shards(2)) == cluster(shards(7)) == cluster(shards(1))


@pytest.mark.not_quick
@pytest.mark.parametrize("size", [3, SIZE])
def test_sharded_clustering_handles_single_band_signatures_and_empty_parts(
    tmp_path: Path, shards: Any, size: int
) -> None:
    write_inputs(tmp_path, SHAPES["few, and an index"] % size, size, num_bands=1)
    tasks = shards(2)
    assert cluster(tasks) == cluster(shards(1))
    assert len(tasks[0].outputs) > 2


@pytest.mark.not_quick
@pytest.mark.parametrize("lease_seconds", [1e-6, 3600])
def test_sharded_clustering_is_correct_when_shards_run_concurrently(
    tmp_path: Path, shards: Any, lease_seconds: float
) -> None:
    write_inputs(tmp_path, SHAPES["mixed chain"])
    assert cluster(shards(4, lease_seconds), num_threads=3) == cluster(shards(1))


@pytest.mark.not_quick
def test_sharded_clustering_works_with_64_bit_document_numbers(
    tmp_path: Path, shards: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    far = 28 * 10**9
    assert forest(np.array([[far, 5], [7, far]], np.uint64), far + 1).tolist() == [[5, 7], [5, far]]
    write_inputs(tmp_path, SHAPES["few, and an index"])
    wanted = cluster(shards(1))
    monkeypatch.setattr(Numbering, "dtype", np.dtype(np.uint64))
    assert cluster(shards(5)) == wanted


def stop_after(task: Task, num_steps: int) -> Path:
    answers = iter(num_steps * [False])
    with pytest.raises(TaskStopped):
        run_clusters(
            ClustersConfig(), replace(task, attempt="b-0", stop_requested=lambda: next(answers, True))
        )
    return Path(task.progress_url) / "stages"


def test_sharded_clustering_repeats_only_the_step_of_a_lost_task(tmp_path: Path, shards: Any) -> None:
    write_inputs(tmp_path, SHAPES["many"])
    tasks = shards(3, lease_seconds=0.01)
    folder = stop_after(tasks[0], 5)
    next(folder.glob("done/*-2/1")).unlink()  # its claim stays, as after a kill
    assert cluster(tasks) == cluster(shards(1))
    assert sorted(path.name for path in folder.glob("rows/*-[12]/*.a-*")) == ["1.a-0", "2.a-0"]


@pytest.mark.parametrize("is_missing", [False, True])
def test_sharded_clustering_reports_a_missing_or_damaged_scratch_file(
    tmp_path: Path, shards: Any, is_missing: bool
) -> None:
    write_inputs(tmp_path, SHAPES["many"])
    path = next(stop_after(shards(3)[0], 6).glob("rows/*-2/2.*"))
    path.write_bytes(path.read_bytes()[::-1])
    if is_missing:
        path.unlink()
    with pytest.raises(StorageError, match=r"missing or damaged[\s\S]*remove the folder"):
        cluster(shards(3))


def test_every_clustering_shard_fails_instead_of_waiting_for_a_failed_step(
    tmp_path: Path, shards: Any
) -> None:
    write_inputs(tmp_path, np.array([[3, SIZE]]))
    for task in shards(2):
        with pytest.raises(FormatError, match="pairs were computed from different signatures"):
            run_clusters(ClustersConfig(), task)


def load(folder: Path) -> Recipe:
    inputs = {"pairs": f"{folder}/pairs*", "signatures": f"{folder}/signed.table"}
    job = {
        "entry": "tokenmill.data.dedup.minhash.run_clusters",
        "inputs": {name: name for name in inputs},
        "sharding": {"mode": "whole"},
    }
    (folder / "recipe.yaml").write_text(json.dumps({"name": "one", "inputs": inputs, "jobs": {"join": job}}))
    return recipes.load_recipe(str(folder / "recipe.yaml"))


@pytest.mark.not_quick
def test_clustering_job_is_sharded_automatically_unless_its_run_started_unsharded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_inputs(tmp_path, SHAPES["few, and an index"])
    old, new = str(tmp_path / "old"), str(tmp_path / "new")
    monkeypatch.setattr(run_clusters, "division", None)
    write_run(load(tmp_path), old, lay_out(load(tmp_path), old))
    monkeypatch.setattr(
        run_clusters, "division", replace(workloads.CLUSTERS_DIVISION, min_bytes=1, shard_bytes=9000)
    )
    found = []
    for run, num_shards in ((old, 1), (new, 3)):
        run_recipe(load(tmp_path), run, LocalExecutor())
        node = lay_out(load(tmp_path), run)["join"]
        assert node.folder.num_shards() == num_shards
        assert not Path(node.folder.at("progress", "stages")).exists()
        tables = sorted(Path(node.folder.url).glob("data/clusters/*"))
        found.append(
            (node.identity, [row for path in tables for row in read_table(str(path), "clusters").tolist()])
        )
    assert found[0] == found[1]


@pytest.mark.not_quick
def test_repeat_of_an_unsharded_clustering_job_writes_the_same_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_inputs(tmp_path, SHAPES["few, and an index"])
    old, new = str(tmp_path / "old"), str(tmp_path / "new")
    monkeypatch.setattr(run_clusters, "division", None)
    run_recipe(load(tmp_path), old, LocalExecutor())
    monkeypatch.setattr(run_clusters, "division", HALVES)
    begin_repetition(old, new)
    run_recipe(load(tmp_path), new, LocalExecutor())
    assert [port.different for port in compare_results(old, new)] == [(), ()]


@pytest.mark.not_quick
def test_repaired_clustering_job_ignores_a_step_record_published_by_a_late_attempt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_inputs(tmp_path, SHAPES["few, and an index"])
    run = tmp_path / "run"
    monkeypatch.setattr(run_clusters, "division", HALVES)
    with mock.patch.object(storage, "publish_once", wraps=storage.publish_once) as publish:
        run_recipe(load(tmp_path), str(run), LocalExecutor())
    # A frozen worker wakes and publishes its step, whose rows were removed with all others.
    storage.publish_once(*next(call.args for call in publish.mock_calls if "stages/done" in call.args[0]))
    [table] = run.glob("jobs/join-*/data/clusters/00001*")
    before = table.read_bytes()
    table.unlink()
    repair(str(run), verify(str(run)).damages, LocalExecutor())
    run_recipe(load(tmp_path), str(run), LocalExecutor())
    assert [path.read_bytes() for path in table.parent.glob("00001*")] == [before]


@pytest.mark.slow
def test_sharded_clustering_works_on_s3_and_removes_its_scratch_files(
    tmp_path: Path, s3_base: str, shards: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_inputs(tmp_path, SHAPES["few, and an index"])
    monkeypatch.setattr(run_clusters, "division", HALVES)
    run_recipe(load(tmp_path), s3_base, LocalExecutor())
    folder = lay_out(load(tmp_path), s3_base)["join"].folder
    first, second = (
        read_table(each.url, "clusters") for each in storage.list_files(folder.at("data/clusters"))
    )
    assert first.tolist() + second.tolist() == cluster(shards(1))[0]["clusters"]
    assert not storage.list_files(folder.at("progress"))


@pytest.mark.parametrize(("gigabytes", "num_shards", "memory_gb"), [(99, 1, 2), (100, 20, 3), (5600, 64, 36)])
def test_clustering_plan_derives_shards_memory_and_disk_space_from_the_input_size(
    request: pytest.FixtureRequest, tmp_path: Path, gigabytes: int, num_shards: int, memory_gb: int
) -> None:
    write_inputs(tmp_path, CHAIN)
    request.addfinalizer((tmp_path / "signed.table").unlink)  # a backup would copy the sparse file in full
    with (tmp_path / "signed.table").open("ab") as file:
        file.truncate(gigabytes * 10**9)
    recipe, run = load(tmp_path), str(tmp_path / "run")
    size = Forecast(lay_out(recipe, run)).size("join")
    assert size.num_shards == num_shards
    assert granted_resources(recipe.jobs[0], size, LocalExecutor()).memory_bytes == memory_gb * 10**9
    needs = estimate_needs(recipe, preview_recipe(recipe, run, LocalExecutor()), {}, None)
    assert needs["join"].disk_bytes == pytest.approx(0.705e9 * gigabytes, rel=0.01)
