"""A pool of workers as a real process, without a scheduler."""

import json
import os
import signal
import subprocess
from collections import Counter

import pytest
from entries import SUPPORT
from pool_jobs import wait_for

from tokenmill import storage
from tokenmill.backends.pool import memory, workers
from tokenmill.backends.slurm.packing import pool
from tokenmill.base import system
from tokenmill.base.child_python import python_command
from tokenmill.executors.control.postmortem import classify_losses, next_resources
from tokenmill.executors.control.preparation import prepare_run
from tokenmill.executors.launch import Launch, record_intent
from tokenmill.executors.leasing import MANY_TASKS
from tokenmill.operations.cost import Prices, UsageTracker
from tokenmill.run_folder.evidence.failures import death_class
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding
from tokenmill.run_folder.ledger import JobFolder

pytestmark = pytest.mark.skipif(not system.CAN_FORK, reason="the nodes of SLURM run Linux")
TOKEN = "0123abcd"


def record_launch(tmp_path, num_shards, resources=None, num_jobs=1, entry="pool_jobs.run", **config):
    (tmp_path / "marks").mkdir()
    job = Job(
        name="work",
        entry=entry,
        config={"marks": str(tmp_path / "marks"), **config},
        sharding=Sharding(mode="count", count=num_shards),
        resources=resources or Resources(lease_seconds=3000),
    )
    recipe = Recipe(name="pool", inputs={}, jobs=(job,))
    nodes = lay_out(recipe, str(tmp_path / "run"))
    prepare_run(recipe, str(tmp_path / "run"), nodes, retry_failed=False, is_successor=False)
    folder = nodes["work"].folder
    record_intent(Launch(token=TOKEN, folder=folder, num_tasks=num_shards), "slurm")
    url = folder.at("submissions", TOKEN, "intent.json")
    packing = {"workers_per_node": 2, "nodes_per_job": 1, "num_jobs": num_jobs}
    storage.write_atomic(url, storage.dump_json(storage.read_json(url) | {"packing": packing}))
    return folder


@pytest.fixture
def start_pool():
    started = []

    def start(folder, options, **variables):
        words = ["-m", pool.__name__, "--job-folder", folder.url, "--launch", TOKEN, *options.split()]
        own = {"PYTHONPATH": str(SUPPORT), "OMP_NUM_THREADS": "", **variables}
        started.append(subprocess.Popen(python_command(*words), env=os.environ | own))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()


def count_outcomes(folder):
    return Counter(record.get("class") or record["outcome"] for record in folder.attempts())


def test_each_pool_worker_gets_its_own_task_number_gpus_and_thread_count(tmp_path, start_pool):
    folder = record_launch(tmp_path, 2, Resources(gpus=2, cpus=3), together=2)
    place = {"SLURM_PROCID": "1", "SLURM_ARRAY_TASK_ID": "1", "SLURM_ARRAY_JOB_ID": "7"}
    options = "--workers 3 --nodes-per-job 2 --array --first-task 12 --num-tasks 23"
    assert start_pool(folder, options, CUDA_VISIBLE_DEVICES="4,5,6,7", **place).wait(120) == 0
    assert {(each["task"], each["scheduler_id"]) for each in folder.attempts()} == {(21, "7_1"), (22, "7_1")}
    seen = sorted(json.loads(path.read_text()) for path in (tmp_path / "marks").iterdir())
    assert seen == [["4,5", "3"], ["6,7", "3"]]


def test_replacement_worker_retries_the_shard_of_the_dead_worker(tmp_path, start_pool):
    folder = record_launch(tmp_path, 3, fault="dies_once")
    assert start_pool(folder, "--workers 1 --num-tasks 1").wait(120) == 0
    assert count_outcomes(folder) == {"killed": 1, "done": 3}
    assert [record["task"] for record in folder.attempts("00000.")] == [0, 1]


def test_pool_replaces_dead_workers_only_a_limited_number_of_times(tmp_path, start_pool):
    folder = record_launch(tmp_path, 9, Resources(max_lost=3), fault="all_die")
    assert start_pool(folder, "--workers 1 --num-tasks 1").wait(120) == 1
    assert classify_losses(folder, TOKEN, {}) == {"killed": 1 + workers.MAX_REPLACEMENTS}
    assert list(folder.quarantined()) == [0]


def test_out_of_memory_worker_dies_alone_and_its_shard_is_retried_with_more_memory(tmp_path, start_pool):
    folder = record_launch(tmp_path, 3, Resources(memory_bytes=100_000_000), fault="grows", together=2)
    assert start_pool(folder, "--workers 2 --num-tasks 2", SLURM_MEM_PER_NODE="200").wait(120) == 1
    assert folder.done() == {1, 2}
    assert count_outcomes(folder).keys() == {"oom", "done"}
    assert next_resources(folder, [0]).memory_bytes == 150_000_000


def test_sigusr1_to_the_pool_stops_its_workers(tmp_path, start_pool):
    folder = record_launch(tmp_path, 1, fault="waits")
    process = start_pool(folder, "--workers 2 --num-tasks 2")
    wait_for((tmp_path / "marks/0").exists)
    process.send_signal(signal.SIGUSR1)
    assert process.wait(120) == 85
    assert count_outcomes(folder).keys() == {"stopped"}


def test_pool_exits_without_waiting_for_a_shard_leased_by_another_slurm_job(tmp_path, start_pool):
    folder = record_launch(tmp_path, 3, num_jobs=2)
    folder.ensure_plan()
    folder.lease(TOKEN, 2, {"task": 2, "pid": 1})
    assert start_pool(folder, "--workers 2 --num-tasks 3").wait(120) == 0
    assert folder.done() == {0, 1}


@pytest.mark.parametrize(
    ("sizes", "proportional", "killed"),
    [
        ({10: 10, 20: 150, 21: 0}, {}, []),  # it borrows what the other leaves
        ({10: 95, 20: 95, 21: 0}, {}, []),
        ({10: 80, 20: 40, 21: 70}, {}, [21]),
        ({10: 80, 20: 70, 21: 70}, {20: 35, 21: 35}, []),
    ],
)
def test_memory_watch_kills_processes_only_in_workers_above_their_memory_share(
    monkeypatch, sizes, proportional, killed
):
    found = []
    monkeypatch.setattr(memory, "_kill", found.append)
    monkeypatch.setattr(system, "list_processes", lambda: [1, *sizes])
    monkeypatch.setattr(system, "read_parent", {1: 0, 21: 20}.get)
    monkeypatch.setattr(system, "read_process_bytes", sizes.get)
    monkeypatch.setattr(system, "read_shared_bytes", lambda pid: 0)
    monkeypatch.setattr(system, "find_memory_cgroup", lambda: None)
    monkeypatch.setattr(system, "read_proportional_bytes", (sizes | proportional).get)
    watch = memory.MemoryWatch(200, 100)
    watch.check([10, 20])
    assert found == killed
    watch.kill_orphans(20)
    assert found == [*killed, 21]


def test_pool_exits_when_the_job_is_complete_even_if_a_worker_hangs_at_exit(tmp_path, start_pool):
    folder = record_launch(tmp_path, 1, Resources(lease_seconds=0.3), fault="hangs_at_exit")
    assert start_pool(folder, "--workers 1 --num-tasks 1").wait(120) == 0


def test_idle_worker_frees_its_standby_slot_when_the_pool_exits(tmp_path, start_pool):
    folder = record_launch(tmp_path, 1, num_jobs=2)
    folder.ensure_plan()
    folder.lease(TOKEN, 0, {"task": 9, "pid": 1})
    for task in (0, 1):
        options = f"--workers 1 --first-task {task} --num-tasks {MANY_TASKS + 1}"
        assert start_pool(folder, options).wait(120) == 0
    assert folder.leased(f"{TOKEN}.hands") == {0: 3}  # taken and freed twice


@pytest.mark.parametrize("intent", [{"packing": {}}, {"allocation": TOKEN}, {"executor": "allocation"}])
def test_lost_worker_allowed_to_exceed_its_memory_request_is_not_classified_as_oom(intent):
    heartbeat = {"shard": 0, "rss_bytes": 3}
    assert death_class({"shard": 0}, heartbeat, "node", {"memory_bytes": 2, **intent}) == "node"


@pytest.mark.parametrize(
    ("controller", "limit", "stat"),
    [
        ("", "memory.max", "anon 500\nfile 490\nshmem 450\n"),
        ("memory", "memory.limit_in_bytes", "rss 0\nshmem 0\ntotal_rss 500\ntotal_shmem 450\n"),
    ],
)
def test_memory_watch_counts_cgroup_memory_used_by_other_processes(
    tmp_path, monkeypatch, controller, limit, stat
):
    job = f"sys/fs/cgroup/{controller}/job_7"
    files = {f"{job}/{limit}": "1000\n", f"{job}/step_0/{limit}": "1000\n", f"{job}/memory.stat": stat}
    files["proc/self/cgroup"] = f"3:cpuset:/other\n0:{controller}:/job_7/step_0/task_0\n"
    for name, text in files.items():
        storage.write_atomic(str(tmp_path / name), text.encode())
    cgroup = system.find_memory_cgroup(str(tmp_path))
    sizes = {10: 120, 20: 150}
    monkeypatch.setattr(memory, "_kill", lambda pid: None)
    monkeypatch.setattr(memory, "_RELEASE_SECONDS", 600)
    monkeypatch.setattr(memory, "_read_resident_bytes", sizes.get)
    monkeypatch.setattr(system, "read_proportional_bytes", sizes.get)
    monkeypatch.setattr(system, "list_processes", lambda: list(sizes))
    monkeypatch.setattr(system, "find_memory_cgroup", lambda: cgroup)
    watch = memory.MemoryWatch(1000, 100)
    assert [watch.check(sizes), watch.check(sizes)] == [[20], []]


def test_process_memory_readings_include_shared_memory(monkeypatch):
    rollup = "00-ff ---p 0 [rollup]\nPss: 9 kB\nPss_Anon: 2 kB\nPss_Shmem: 3 kB\n"
    files = {"/proc/7/status": "RssShmem:\t 6 kB\n", "/proc/7/smaps_rollup": rollup}
    monkeypatch.setattr(system, "_read_text", files.get)
    monkeypatch.setattr(system, "read_process_bytes", lambda pid: 4096)
    assert (system.read_shared_bytes(7), system.read_proportional_bytes(7)) == (6 * 1024, 5 * 1024)


def test_one_kernel_oom_kill_is_attributed_to_only_one_dead_worker(monkeypatch):
    monkeypatch.setattr(system, "count_oom_kills", iter([3, 4, 4]).__next__)
    watch = memory.MemoryWatch(200, 100)
    assert [watch.ran_out_of_memory(pid) for pid in (10, 20)] == [True, False]


@pytest.mark.parametrize(("sizes", "killed"), [({10: 201, 20: 201}, []), ({10: 300, 20: 400}, [20])])
def test_memory_watch_kills_at_most_one_worker_when_other_processes_fill_the_cgroup(
    monkeypatch, sizes, killed
):
    monkeypatch.setattr(memory, "_kill", lambda pid: None)
    monkeypatch.setattr(memory, "_read_resident_bytes", sizes.get)
    monkeypatch.setattr(system, "read_proportional_bytes", sizes.get)
    monkeypatch.setattr(system, "list_processes", lambda: list(sizes))
    monkeypatch.setattr(system, "find_memory_cgroup", lambda: (24_000, "job_7"))
    monkeypatch.setattr(system, "read_cgroup_bytes", lambda folder: 22_800)
    assert memory.MemoryWatch(2000, 200).check(sizes) == killed


@pytest.mark.parametrize("job", ["job_7", "another_name"])
def test_memory_limit_of_a_cgroup_above_the_slurm_job_is_ignored(tmp_path, job):
    storage.write_atomic(f"{tmp_path}/proc/self/cgroup", f"0::/slurm/{job}/step_0\n".encode())
    storage.write_atomic(f"{tmp_path}/sys/fs/cgroup/slurm/memory.max", b"900")
    assert system.find_memory_cgroup(str(tmp_path)) is None
    folder = f"{tmp_path}/sys/fs/cgroup/slurm/{job}"
    storage.write_atomic(f"{folder}/memory.max", b"1000")
    assert system.find_memory_cgroup(str(tmp_path)) == (1000, folder)


def read_marks(tmp_path):
    return [json.loads(path.read_text()) for path in (tmp_path / "marks").iterdir()]


@pytest.mark.not_quick
@pytest.mark.parametrize("sets_variable", ["", "yes"])
def test_pool_preloads_libraries_but_each_worker_imports_user_modules_itself(
    tmp_path, start_pool, sets_variable
):
    folder = record_launch(tmp_path, 3, entry="forked_jobs.run", together=3)
    assert start_pool(folder, "--workers 3 --num-tasks 3", SETS_VARIABLE=sets_variable).wait(120) == 0
    seen = read_marks(tmp_path)
    assert {(each["had_numpy"], each["has_imported"]) for each in seen} == {(not sets_variable, True)}
    assert len({each["random"] for each in seen}) == 3


@pytest.mark.not_quick
def test_library_that_starts_a_thread_is_imported_by_each_worker_instead_of_the_pool(
    tmp_path, start_pool, capfd
):
    library = tmp_path / "site-packages/regex.py"
    library.parent.mkdir()
    library.write_text(
        "import threading, time\nthread = threading.Thread(target=time.sleep, args=[600], daemon=True)\n"
        "thread.start()"
    )
    (tmp_path / "mine.py").write_text(
        "import regex\nfrom pool_jobs import run\nassert regex.thread.is_alive()"
    )
    folder = record_launch(tmp_path, 2, entry="mine.run")
    path = f"{SUPPORT}:{tmp_path}:{library.parent}"
    assert start_pool(folder, "--workers 2 --num-tasks 2", PYTHONPATH=path).wait(120) == 0
    assert "each worker imports the entry itself" in capfd.readouterr().out


@pytest.mark.not_quick
def test_pool_writes_one_heartbeat_file_on_behalf_of_its_busy_workers(tmp_path, start_pool):
    resources = Resources(lease_seconds=3)
    folder = record_launch(tmp_path, 2, resources, entry="forked_jobs.run", together=2, heartbeats=2)
    assert start_pool(folder, "--workers 2 --num-tasks 2").wait(120) == 0
    assert [each["in_run"] for each in read_marks(tmp_path)] == [[], []]
    assert storage.list_names(folder.at("heartbeats", TOKEN)) == ["0.pool.json"]
    assert folder.started_tasks(TOKEN) == [0, 1]
    assert JobFolder(folder.url).heartbeat(TOKEN, 1)["state"] == "ended"


@pytest.mark.not_quick
def test_pool_finishes_all_shards_after_its_agent_process_is_killed(tmp_path, start_pool):
    folder = record_launch(tmp_path, 4, together=2)
    process = start_pool(folder, "--workers 1 --num-tasks 1")
    wait_for((tmp_path / "marks/0").exists)
    children = {pid for pid in system.list_processes() if system.read_parent(pid) == process.pid}
    [agent] = children - {folder.heartbeat(TOKEN, 0)["pid"]}
    os.kill(agent, signal.SIGKILL)
    (tmp_path / "marks/go").touch()
    assert process.wait(120) == 0
    assert count_outcomes(folder) == {"done": 4}


@pytest.mark.not_quick
def test_cancelling_a_job_interrupts_its_pool_workers(tmp_path, start_pool):
    folder = record_launch(tmp_path, 2, Resources(lease_seconds=1), fault="waits")
    process = start_pool(folder, "--workers 1 --num-tasks 1")
    wait_for((tmp_path / "marks/0").exists)
    storage.write_atomic(folder.at("cancelled.json"), b"{}")
    process.wait(120)
    assert count_outcomes(folder) == {"late": 1}


@pytest.mark.not_quick
@pytest.mark.parametrize("change", ["none", "folded", "removed", "zeros"])
def test_usage_from_the_pool_journal_equals_usage_from_attempt_records(
    tmp_path, start_pool, monkeypatch, change
):
    folder = record_launch(tmp_path, 130, fault="dies_once")
    assert start_pool(folder, "--workers 2 --num-tasks 2").wait(120) == 0
    expected = UsageTracker(folder, Prices()).update(folder.attempts(), alive=False)
    journal = storage.local_path(folder.at("heartbeats", TOKEN, "0.journal.jsonl"))
    if change == "folded":
        folder.tidy()
        assert not journal.exists()
    if change == "removed":
        journal.unlink()
    elif change == "zeros":
        journal.write_bytes(journal.read_bytes()[:5000] + bytes(5000) + journal.read_bytes()[10_000:])
    else:
        monkeypatch.setattr(folder.attempt_files, "read_new", None)
    tracker = UsageTracker(folder)
    for usage in (tracker.poll(alive=False), tracker.poll(alive=False)):
        assert (usage.attempts, usage.failures, usage.tasks) == (expected.attempts, {"killed": 1}, 3)
        assert usage.used_core_hours == pytest.approx(expected.used_core_hours)
        assert usage.core_hours == pytest.approx(expected.core_hours)


@pytest.mark.parametrize("holder", [0, 5])
def test_requeued_pool_completes_the_shard_it_had_leased_before_the_requeue(tmp_path, start_pool, holder):
    folder = record_launch(tmp_path, 4)
    folder.ensure_plan()
    folder.lease(TOKEN, 0, {"task": 0})
    for slot in (0, 1):
        folder.lease(f"{TOKEN}.hands", slot, {"task": holder})
    assert start_pool(folder, "--workers 2 --num-tasks 6").wait(120) == 0
    assert folder.done() == {0, 1, 2, 3}


def test_pool_starts_no_new_shard_after_the_job_is_cancelled(tmp_path, start_pool):
    folder = record_launch(tmp_path, 9, together=2)
    process = start_pool(folder, "--workers 1 --num-tasks 1")
    wait_for((tmp_path / "marks/0").exists)
    storage.write_atomic(folder.at("cancelled.json"), b"{}")
    (tmp_path / "marks/go").touch()
    process.wait(120)
    assert folder.done() == {0}
