import itertools
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from ledgers import launch, make_run

from tokenmill import storage
from tokenmill.backends.local import LocalExecutor
from tokenmill.backends.processes import ProcessesExecutor
from tokenmill.backends.queues import recipe_status
from tokenmill.errors import ConfigError, InputError, StorageError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Shard, Sharding
from tokenmill.run_folder.jobs.plan import cut, dump_plan, load_header, load_plan, make_plan
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing.input_files import InputFile

FILES = {
    "text": [InputFile(url=f"/x/{n}.jsonl", name=f"{n}.jsonl", num_bytes=100) for n in range(3)],
    "side": [InputFile(url="/y/a.json", name="a.json", num_bytes=5)],
}


def files(*sizes: int, suffix: str = ".jsonl") -> list[InputFile]:
    return [
        InputFile(url=f"/x/{n}{suffix}", name=f"{n}{suffix}", num_bytes=size) for n, size in enumerate(sizes)
    ]


@pytest.mark.not_quick
@given(st.lists(st.integers(0, 5000), min_size=1, max_size=20), st.integers(1, 3000), st.booleans())
def test_shard_pieces_cover_every_input_byte_once_and_in_order(
    sizes: list[int], target: int, split: bool
) -> None:
    found = files(*sizes)
    parts = cut(found, target, split_files=split)
    pieces = [piece for part in parts for piece in part]
    assert all(parts)
    for index, file in enumerate(found):
        mine = [piece for piece in pieces if piece.file_index == index]
        assert mine[0].start == 0
        assert mine[-1].end == file.num_bytes
        assert all(left.end == right.start for left, right in itertools.pairwise(mine))
        assert split or len(mine) == 1
    assert [piece.file_index for piece in pieces] == sorted(piece.file_index for piece in pieces)


def test_shards_of_one_big_file_are_balanced() -> None:
    parts = cut(files(100_000), 10_000, split_files=True)
    assert [part[0].end - part[0].start for part in parts] == [10_000] * 10


def test_shard_boundary_near_a_file_boundary_snaps_to_it() -> None:
    parts = cut(files(1000, 980, 1020), 1000, split_files=True)
    assert [[(piece.file_index, piece.start) for piece in part] for part in parts] == [
        [(0, 0)],
        [(1, 0)],
        [(2, 0)],
    ]


def test_gzipped_jsonl_is_not_split_into_shards_but_gzipped_warc_is() -> None:
    parts = cut(files(5000, suffix=".jsonl.gz"), 1000, split_files=True)
    assert [len(part) for part in parts] == [1]
    parts = cut(files(5000, suffix=".warc.gz"), 1000, split_files=True)
    assert len(parts) == 5


def test_sharding_modes_whole_count_and_pieces_assign_expected_files() -> None:
    inputs = {"a": files(10, 10), "b": files(5, suffix=".bin")}
    job = Job(name="j", entry="x.y", inputs={"a": "a", "b": "b"})

    def plan(**sharding: object) -> list[list[int]]:
        shards = make_plan(Job(**(vars(job) | {"sharding": Sharding(**sharding)})), inputs)  # type: ignore[arg-type]
        return [[len(shard.inputs["a"]), len(shard.inputs["b"])] for shard in shards]

    assert plan(mode="whole") == [[2, 1]]
    assert plan(mode="count", count=3) == [[2, 1]] * 3
    assert plan(mode="pieces", target_bytes=10) == [[1, 1], [1, 1]]
    assert plan(mode="pieces", over="b") == [[2, 1]]
    with pytest.raises(InputError, match="sharding names an input"):
        plan(mode="pieces", over="c")


def test_sharding_each_pairs_every_checkpoint_folder_with_every_input_part() -> None:
    names = ["step-1/index.json", "step-1/shard.bin", "step-2/index.json", "step-3/index.json"]
    inputs = {
        "checkpoints": [InputFile(url=f"/c/{name}", name=name, num_bytes=7) for name in names],
        "items": files(100, 100),
    }
    job = Job(name="j", entry="x.y", inputs={name: name for name in inputs})

    def plan(**sharding: object) -> list[tuple[list[str], list[str]]]:
        shards = make_plan(Job(**(vars(job) | {"sharding": Sharding(**sharding)})), inputs)  # type: ignore[arg-type]
        assert [shard.index for shard in shards] == list(range(len(shards)))
        found = [[[piece.name for piece in shard.inputs[name]] for name in inputs] for shard in shards]
        return [(checkpoint, items) for checkpoint, items in found]

    steps = [names[:2], names[2:3], names[3:]]
    parts = [["0.jsonl"], ["1.jsonl"]]
    assert plan(each="checkpoints", target_bytes=100) == list(itertools.product(steps, parts))
    assert plan(each="checkpoints", mode="whole") == [(step, ["0.jsonl", "1.jsonl"]) for step in steps]
    assert len(plan(each="checkpoints", mode="count", count=4)) == 12
    with pytest.raises(InputError, match=r"sharding\.each"):
        plan(each="model")
    with pytest.raises(ConfigError, match="folder by folder"):
        Sharding(over="a", each="a")


def test_an_input_without_files_is_refused() -> None:
    with pytest.raises(InputError, match="job j, input a"):
        make_plan(Job(name="j", entry="x.y", inputs={"a": "a"}), {"a": []})


def planned() -> list[Shard]:
    job = Job(name="j", entry="x.y", inputs={"text": "t", "side": "s"}, sharding=Sharding(target_bytes=50))
    return make_plan(job, FILES)


def test_shard_plan_round_trips_through_its_file(tmp_path: Path) -> None:
    url, shards = str(tmp_path / "plan.jsonl"), planned()
    storage.write_atomic(url, dump_plan({"identity": "a"}, shards, FILES))
    header, plan = load_plan(url)
    assert (header["identity"], header["num_shards"]) == ("a", 6)
    assert load_header(url) == header
    assert (len(plan), list(plan), plan[1:3], plan[-1]) == (6, shards, shards[1:3], shards[-1])
    with pytest.raises(IndexError):
        plan[6]


def test_shard_plan_parses_only_the_requested_shard(tmp_path: Path) -> None:
    url = str(tmp_path / "plan.jsonl")
    first, *rows = dump_plan({"identity": "a"}, planned(), FILES).splitlines(keepends=True)
    rows[2] = b"{torn\n"
    storage.write_atomic(url, b"".join([first, *rows]))
    _, plan = load_plan(url)
    assert plan[3] == planned()[3]
    with pytest.raises(StorageError, match="shard plan is damaged"):
        plan[2]


def test_missing_or_damaged_shard_plan_raises_error(tmp_path: Path) -> None:
    url = str(tmp_path / "plan.jsonl")
    with pytest.raises(InputError):
        load_plan(url)
    storage.write_atomic(url, b"{torn\n")
    for load in (load_plan, load_header):
        with pytest.raises(StorageError, match="shard plan is damaged"):
            load(url)


def test_withdrawing_shard_plan_clears_cached_shard_count(tmp_path: Path) -> None:
    folder = make_run(tmp_path, {"a": 3}, {})["a"]
    folder.ensure_plan()
    assert folder.num_shards() == 3
    folder.withdraw("plan.jsonl")
    assert folder.num_shards() is None


def test_only_one_task_per_launch_publishes_the_job_manifest(tmp_path: Path) -> None:
    folder = make_run(tmp_path, {"a": 1}, {})["a"]
    token = launch(folder, "11111111").token
    assert not folder.finish(token)  # no plan
    folder.ensure_plan()
    assert not folder.finish(token)  # nothing done
    times = {"seconds": 1.0, "cpu_seconds": 1.0, "started": 0.0, "ended": 1.0}
    folder.commit({"shard": 0, "attempt": "a", "outputs": [], "counters": {}, "figures": [], **times})
    assert folder.finish(token)
    assert folder.manifest() is not None
    storage.remove(folder.at("manifest.json"))
    assert folder.finish(token)  # another task of the launch is about to
    assert folder.manifest() is None
    assert folder.finish(launch(folder, "22222222").token)
    assert folder.manifest() is not None


def tasks_of(folder: JobFolder) -> list[int]:
    """Number of shards done by each task of each launch."""
    done = [(record["launch"], record["task"]) for record in folder.attempts()]
    return sorted(done.count(task) for task in set(done))


@pytest.mark.not_quick
@pytest.mark.parametrize(("most", "workers", "shares"), [(1, 8, [1] * 5), (3, 2, [2, 3])])
def test_task_exits_after_max_shards(
    text_folder: Path, tmp_path: Path, most: int, workers: int, shares: list[int]
) -> None:
    job = Job(
        name="numbered",
        entry="entries.numbered",
        inputs={"lines": "text"},
        sharding=Sharding(mode="count", count=5),
        resources=Resources(max_shards=most),
    )
    recipe = Recipe(name="r", inputs={"text": (str(text_folder),)}, jobs=(job,))
    run_recipe(recipe, str(tmp_path / "run"), ProcessesExecutor(workers))
    folder = JobFolder(recipe_status(str(tmp_path / "run"))[0].folder)
    assert len(folder.launch_order()) == 1
    assert tasks_of(folder) == shares


def test_shards_left_after_max_shards_are_run_by_further_launches(text_folder: Path, tmp_path: Path) -> None:
    job = Job(
        name="numbered",
        entry="entries.numbered",
        inputs={"lines": "text"},
        sharding=Sharding(mode="count", count=5),
        resources=Resources(max_shards=2),
    )
    recipe = Recipe(name="r", inputs={"text": (str(text_folder),)}, jobs=(job,))
    run_recipe(recipe, str(tmp_path / "run"), LocalExecutor())
    folder = JobFolder(recipe_status(str(tmp_path / "run"))[0].folder)
    assert (len(folder.launch_order()), tasks_of(folder)) == (3, [1, 2, 2])
