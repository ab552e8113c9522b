"""Garbage collection removes unreferenced files, and nothing else."""

import errno
import os
import random
import socket
from pathlib import Path
from typing import Any

import pytest
from entries import make_recipe
from ledgers import attempt, commit, launch, make_run, write
from repair_jobs import make_chain
from run_folders import outputs

from tokenmill import storage
from tokenmill.backends.local import LocalExecutor
from tokenmill.backends.processes import ProcessesExecutor
from tokenmill.base.system import start_time
from tokenmill.errors import IdentityError, StorageError, SubmissionError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.operations.gc import gc, totals
from tokenmill.operations.verify import repair, verify
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of
from tokenmill.storage.ranges import input_errors


class Queue(ProcessesExecutor):
    """A scheduler that says which launches live."""

    queues = True

    def __init__(self, live: set[str] | None) -> None:
        super().__init__(1)
        self.known = live

    def live(self, launches: Any) -> set[str] | None:  # type: ignore[override]
        """The scripted answer."""
        return self.known


def files(run: Path) -> set[str]:
    return {str(path.relative_to(run)) for path in run.rglob("*") if path.is_file()}


def removed(run: Path, live: set[str] | None = None) -> set[str]:
    """Names of the files that gc removes; checks that it reports them."""
    before = files(run)
    dry = gc(str(run), Queue(live or set()), dry_run=True)
    assert files(run) == before
    orphans = gc(str(run), Queue(live or set()))
    assert orphans == dry
    gone = before - files(run)
    assert {str(Path(orphan.url).relative_to(run)) for orphan in orphans} == gone
    return {"/".join(name.split("/")[2:]) or name for name in gone}


def test_gc_removes_each_kind_of_leftover_only_once_it_is_safe(tmp_path: Path) -> None:
    # Leave data, exchange files, leases and partial files of a dead and of a live launch.
    folder = make_run(tmp_path / "run", {"upper": 4}, {})["upper"]
    folder.ensure_plan()
    launch(folder, "dead")
    launch(folder, "live")
    keep = write(folder, "data/port/00000.dead-1.jsonl")
    attempt(folder, 0, "dead-1", "done")
    commit(folder, 0, "dead-1", (keep,))
    attempt(folder, 0, "dead-2", "running")
    write(folder, "data/port/00000.dead-2.jsonl")
    attempt(folder, 0, "live-1", "running")
    write(folder, "data/port/00000.live-1.jsonl")
    attempt(folder, 1, "dead-3", "stopped")
    write(folder, "data/port/00001.dead-3.jsonl")
    attempt(folder, 2, "dead-4", "running")  # perhaps a process on a lost node, which may still commit
    write(folder, "data/port/00002.dead-4.jsonl")
    write(folder, "data/port/00003.unknown-1.jsonl")
    for token in ("dead", "live"):
        write(folder, f"exchange/{token}/pid-0.json")
        folder.lease(token, 1, {})
    write(folder, "progress/step-000001/index.json")
    write(folder, "done/.00001.json.abc.partial")
    (tmp_path / "run" / ".run.json.abc.partial").write_bytes(b"xy")

    # While one launch is live, only leftovers of the dead launch are removed.
    data = {"data/port/00000.dead-2.jsonl", "data/port/00001.dead-3.jsonl"}
    ended = {"exchange/dead/pid-0.json", "leases/dead/00001.json"}
    assert removed(tmp_path / "run", {"live"}) == data | ended

    # With no live launch, the other launch's leftovers and the partial files are removed too.
    assert removed(tmp_path / "run") == {
        "exchange/live/pid-0.json",
        "leases/live/00001.json",
        "data/port/00000.live-1.jsonl",
        "done/.00001.json.abc.partial",
        ".run.json.abc.partial",
    }

    # Once the job is complete, the remaining uncommitted data and the old checkpoint are removed.
    adopted = write(folder, "progress/step-000002/weights.bin")
    write(folder, "progress/metrics/000002.jsonl")
    for shard, paths in ((1, (adopted,)), (2, ()), (3, ())):
        commit(folder, shard, f"live-{shard}", paths)
    assert folder.publish_manifest()
    assert removed(tmp_path / "run") == {
        "data/port/00002.dead-4.jsonl",
        "data/port/00003.unknown-1.jsonl",
        "progress/step-000001/index.json",
    }
    assert removed(tmp_path / "run") == set()
    assert verify(str(tmp_path / "run")).damages == []


def test_gc_keeps_training_records_and_removes_dumps_and_requests_after_completion(tmp_path: Path) -> None:
    run = tmp_path / "run"
    folder = make_run(run, {"train": 1}, {})["train"]
    folder.ensure_plan()
    for path in (
        "events/stall-1.json",
        "events/.a.json.abc.partial",
        "alerts/1/stall-1",
        "nodes/n1.json",
        "code/a.py",
    ):
        storage.write_atomic(str(run / path), b"{}")
    late = {write(folder, path) for path in ("flight_recorder/a-s0r0/rank_0", "save-1.request")}
    for path in ("status/a-s0r0.json", "progress/skipped-000001-ab/index.json"):
        write(folder, path)
    assert removed(run) == {"events/.a.json.abc.partial"}
    commit(folder, 0, "a-s0r0")
    assert folder.publish_manifest()
    assert removed(run) == late
    assert verify(str(run)).damages == []


@pytest.mark.parametrize("number", [errno.EACCES, errno.EIO])
@pytest.mark.parametrize("step", [1, 2])
def test_unreadable_checkpoint_makes_gc_and_repair_leave_all_checkpoints_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, step: int
) -> None:
    run = tmp_path / "run"
    folder = make_run(run, {"train": 1}, {})["train"]
    folder.ensure_plan()
    old, final = (write(folder, f"progress/step-00000{each}/rank-0.bin") for each in (1, 2))
    commit(folder, 0, "a-s0r0", (final,))
    assert folder.publish_manifest()
    before = files(run)
    open_input = storage.open_input

    def refuse(url: str, **options: Any) -> Any:
        if f"step-00000{step}" not in url:
            return open_input(url, **options)
        with input_errors(url):
            raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(storage, "open_input", refuse)
        damages = verify(str(run)).damages
        assert [damage.is_unreadable for damage in damages] == ([True] if step == 2 else [])
        assert repair(str(run), damages, LocalExecutor()) == []
        assert removed(run) == set()
    assert files(run) == before
    assert removed(run) == {old}


def test_gc_totals_count_files_and_bytes_by_kind(tmp_path: Path) -> None:
    folder = make_run(tmp_path / "run", {"upper": 2}, {})["upper"]
    folder.ensure_plan()
    write(folder, "exchange/dead/a.json", b"12345")
    write(folder, "exchange/dead/b.json", b"12345")
    folder.lease("dead", 1, {})
    assert totals(gc(str(tmp_path / "run"), LocalExecutor())) == {"exchange": (2, 10), "leases": (1, 3)}


def test_gc_refuses_to_run_when_it_cannot_tell_what_is_still_in_use(tmp_path: Path) -> None:
    folder = make_run(tmp_path / "run", {"upper": 2}, {})["upper"]
    folder.ensure_plan()
    folder.lease("dead", 1, {})
    before = files(tmp_path / "run")

    # gc refuses while the scheduler does not respond.
    with pytest.raises(SubmissionError, match="the scheduler is not responding"):
        gc(str(tmp_path / "run"), Queue(None))

    # It refuses while a driver is running, unless a queue can say which launches are live.
    driver = {"host": socket.gethostname(), "pid": os.getpid(), "started": start_time(os.getpid())}
    (tmp_path / "run" / "driver.json").write_bytes(storage.dump_json(driver))
    for executor in (LocalExecutor(), ProcessesExecutor(1)):
        with pytest.raises(IdentityError, match="a driver is working on this run"):
            gc(str(tmp_path / "run"), executor)
    assert files(tmp_path / "run") - {"driver.json"} == before
    assert len(gc(str(tmp_path / "run"), Queue(set()))) == 1  # the queue knows what lives
    launch(folder, "aaaa", executor="processes")
    with pytest.raises(IdentityError, match="a driver is working on this run"):
        gc(str(tmp_path / "run"), Queue(set()))  # but the living driver has processes, which no queue knows

    # It refuses to judge a SLURM launch without asking the queue.
    (tmp_path / "run" / "driver.json").unlink()
    launch(folder, "bbbb", executor="slurm")
    with pytest.raises(IdentityError, match="may still be queued at its scheduler"):
        gc(str(tmp_path / "run"), LocalExecutor())
    assert gc(str(tmp_path / "run"), Queue({"aaaa"})) == []

    # It removes nothing if a commit record cannot be read.
    commit(folder, 0, "dead-1")
    Path(folder.done_url(0)).write_text("{")
    write(folder, "exchange/dead/a.json")
    with pytest.raises(StorageError, match="not valid JSON"):
        gc(str(tmp_path / "run"), Queue(set()))
    assert Path(folder.at("exchange/dead/a.json")).exists()


@pytest.mark.not_quick
def test_gc_of_a_real_run_keeps_its_outputs_and_the_run_can_still_be_repaired(
    text_folder: Path, tmp_path: Path
) -> None:
    chain = make_chain(text_folder, tmp_path / "secret")
    run_recipe(chain, str(tmp_path / "run"), LocalExecutor())
    wanted = outputs(tmp_path / "run")
    kinds = totals(gc(str(tmp_path / "run"), LocalExecutor()))
    found = {kind: count for kind, (count, _) in kinds.items()}
    assert found == {"heartbeats": 3, "leases": 14, "progress": 1}
    assert verify(str(tmp_path / "run")).damages == []
    mark = folders_of(str(tmp_path / "run"))["mark"]
    [first, *_] = mark.commits()
    os.truncate(mark.at(first["outputs"][0]["path"]), 3)
    repair(str(tmp_path / "run"), verify(str(tmp_path / "run")).damages, LocalExecutor())
    run_recipe(chain, str(tmp_path / "run"), LocalExecutor())
    assert outputs(tmp_path / "run") == wanted
    gang = make_recipe(text_folder, shards=3)
    run_recipe(gang, str(tmp_path / "gang"), ProcessesExecutor(2))
    wanted = outputs(tmp_path / "gang")
    kinds = totals(gc(str(tmp_path / "gang"), ProcessesExecutor(2)))
    assert kinds["exchange"][0] == 6  # the roll call of two ranks, what they say, and the output of one
    assert outputs(tmp_path / "gang") == wanted
    assert verify(str(tmp_path / "gang")).damages == []


TOKENS = ("aaaa", "bbbb", "cccc", "dddd")
OUTCOMES = ("running", "done", "late", "error", "stopped", "forgiven")
PLACES = ("data/port", "data", "data/a/b", "progress/step-000003", "progress/metrics", "exchange/aaaa-0")


def random_ledger(folder: JobFolder, random_: random.Random) -> None:
    """Any mixture of attempts, commits and files, adopted ones in odd places included."""
    shards = range(folder.num_shards() or 0)
    for token in TOKENS[: random_.randint(1, 4)]:
        launch(folder, token)
    complete = random_.random() < 0.4
    for shard in shards:
        names = [f"{random_.choice(TOKENS)}-{number}{shard}" for number in range(random_.randint(1, 3))]
        for name in dict.fromkeys(names):
            attempt(folder, shard, name, random_.choice(OUTCOMES))
            if random_.random() < 0.8:
                write(folder, f"{random_.choice(PLACES)}/{shard:05d}.{name}.x.jsonl")
            if random_.random() < 0.5:
                write(folder, f"exchange/{name}/{shard}.json")
            folder.lease(name[:4], shard, {})
        if complete or random_.random() < 0.5:
            number = random_.randint(0, 3)
            places = random_.sample([*PLACES, f"leases/{names[0][:4]}", "elsewhere"], number)
            paths = tuple(write(folder, f"{place}/{shard:05d}.{names[0]}.y") for place in places)
            # Only their record protects these, since gc removes other files of such names.
            own = [f"progress/step-000003/shard-{shard:05d}.safetensors", f"exchange/aaaa-0/{shard}.json"]
            paths += tuple(write(folder, path) for path in own if random_.random() < 0.5)
            commit(folder, shard, names[0], paths)
    write(folder, f"progress/step-{random_.randint(4, 9):06d}/index.json")
    write(folder, f"done/.00000.jsonl.{random_.randint(0, 9)}.partial")
    if random_.random() < 0.8:
        folder.publish_manifest()


@pytest.mark.not_quick
@pytest.mark.parametrize("seed", range(40))
def test_gc_never_removes_committed_or_live_files_in_random_runs(tmp_path: Path, seed: int) -> None:
    random_ = random.Random(seed)
    folder = make_run(tmp_path / "run", {"upper": 4}, {})["upper"]
    folder.ensure_plan()
    random_ledger(folder, random_)
    before = files(tmp_path / "run")
    live = set(random_.sample(TOKENS, random_.randint(0, 2)))
    gone = removed(tmp_path / "run", live)
    named = {output["path"] for record in folder.commits() for output in record["outputs"]}
    assert not named & gone
    undone = {f"{shard:05d}" for shard in range(4)} - {f"{shard:05d}" for shard in folder.done()}
    may_commit = {
        record["attempt"] for record in folder.attempts() if record["outcome"] in ("running", "done")
    }
    for name in gone:
        place, base = name.split("/")[0], name.rsplit("/", 1)[-1]
        assert place in ("data", "exchange", "leases", "progress") or base.endswith(".partial")
        if place == "data":
            assert base.split(".")[1][:4] not in live
            assert not (base[:5] in undone and base.split(".")[1] in may_commit)
        elif place in ("exchange", "leases"):
            assert name.split("/")[1][:4] not in live
        else:
            assert base.endswith(".partial") or name.startswith("progress/step-")
    if not live and folder.manifest():
        left = {name for name in files(tmp_path / "run") if name.startswith("jobs/") and "/data/" in name}
        assert {name.split("/", 2)[2] for name in left} <= named
    assert removed(tmp_path / "run", live) == set()
    assert files(tmp_path / "run") == {
        name for name in before if name.split("/", 2)[-1] not in gone and name not in gone
    }
