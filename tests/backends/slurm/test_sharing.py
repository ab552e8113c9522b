"""Jobs that share an allocation, and runs inside the user's own, on the fake and on a real SLURM."""

import json
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest
import yaml
from entries import SUPPORT, lab_site
from pool_jobs import wait_for
from sharing_jobs import make_job, make_recipe, read_marks

from tokenmill.api.placement import PlacementOptions, make_executor, make_idle_executor
from tokenmill.backends.slurm.allocation import __main__ as group_driver
from tokenmill.backends.slurm.allocation import held, steps
from tokenmill.backends.slurm.allocation.executor import AllocationExecutor
from tokenmill.backends.slurm.allocation.steps import build_prologue
from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.backends.slurm.policy.maintenance import Reservations
from tokenmill.backends.slurm.scripts.arithmetic import NodeSize
from tokenmill.backends.slurm.sharing.room import place_tasks
from tokenmill.backends.slurm.supervisor.allocation import NodeFault
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError, JobError, SubmissionError
from tokenmill.executors.control.driver import Driver, run_recipe
from tokenmill.executors.control.preparation import prepare_run
from tokenmill.executors.control.preview import preview_recipe
from tokenmill.executors.launch import Launch
from tokenmill.executors.planning.forecast import Forecast
from tokenmill.executors.planning.widths import LaunchSizer
from tokenmill.operations.cancel import cancel
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Resources

SITE = replace(
    lab_site(), whole_nodes=True, cores_per_node=2, memory_bytes_per_node=10**9, settle_seconds=0.2
)
NODES = dict.fromkeys(["n1", "n2"], NodeSize(8, 16 * 10**9, 4))


@pytest.fixture(params=["fake_slurm", pytest.param("real_slurm", marks=pytest.mark.slurm)])
def cluster(request):
    request.getfixturevalue(request.param)


def chain(folder, **second):
    return make_recipe(
        make_job(folder, "a"), make_job(folder, "b", "a", **second), make_job(folder, "c", "b")
    )


def run(folder, recipe, site=SITE, **options):
    return [each.state for each in run_recipe(recipe, str(folder / "run"), SlurmExecutor(site), **options)]


def hold_second_job(folder):
    """Submit a chain, and return it with its SLURM job once b runs, which waits for the file go."""
    recipe = chain(folder, awaits=["go"])
    run(folder, recipe, detach=True)
    wait_for((folder / "b-0").exists)
    return recipe, read_marks(folder, "b-0", "job")[0]


def wait_for_end(job_id):
    wait_for(lambda: job_id not in run_client(["squeue", "--noheader", "--format=%i"]).split())


def check_the_rest_shares_anew(folder, recipe, job_id):
    wait_for_end(job_id)
    (folder / "go").touch()
    assert run(folder, recipe) == ["complete"] * 3
    first, second, third = read_marks(folder, "?-0", "job")
    assert first == job_id != second == third


def test_concurrent_launches_in_an_allocation_get_separate_gpus():
    ranks = place_tasks(NODES, [], Resources(gpus=1, node_groups=(3,)), 6, is_gang=True)
    assert [share.gpus for share in ranks] == [(0, 1, 2)] * 2
    assert place_tasks(NODES, ranks, Resources(gpus=1), 3, is_gang=True) == []
    workers = place_tasks(NODES, ranks[:1], Resources(gpus=1), 3, is_gang=False)
    command = ["/bin/sh", "-c", build_prologue(workers), "sh", "printenv", "CUDA_VISIBLE_DEVICES"]
    for node, visible, own in [("n1", "4,5,6,7", "7"), ("n2", "4,5,6,7", "4,5"), ("n1", "", "3")]:
        environment = {"SLURMD_NODENAME": node, "CUDA_VISIBLE_DEVICES": visible}
        assert subprocess.check_output(command, env=environment, text=True).strip() == own


def test_memory_limits_the_tasks_on_a_node():
    first = place_tasks(NODES, [], Resources(memory_bytes=7 * 10**9), 1, is_gang=False)
    second = place_tasks(NODES, first, Resources(memory_bytes=5 * 10**9), 99, is_gang=False)
    assert [share.num_tasks for share in second] == [1, 3]


def test_allocation_tracks_lost_nodes_and_a_shortened_time_limit(monkeypatch, tmp_path):
    answers = iter(["8|RUNNING|9:00|n9|x\n7|RUNNING|1:00:00|n[1-4]|x", "7|RUNNING|1:00|n[1-2]|x"])
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(held, "run_client", lambda *_, **__: next(answers))
    faults = {"n2": NodeFault(reason="silent"), "n3": NodeFault(reason="full disk", has_answered=True)}
    monkeypatch.setattr(held, "find_node_faults", lambda *_: faults)
    allocation = held.HeldAllocation(replace(SITE, poll_seconds=1e-9), NodeSize(2))
    allocation.drop_dead_nodes(str(tmp_path))
    assert (list(allocation.nodes), allocation.is_ending) == (["n1", "n3", "n4"], False)
    allocation.refresh()
    assert (list(allocation.nodes), allocation.is_ending) == (["n1"], True)


@pytest.mark.parametrize(("left", "seconds"), [("59:00", 3540), ("0:00", 0)])
def test_remaining_allocation_time_is_read_again_after_a_suspension(monkeypatch, left, seconds):
    answers = iter(["7|RUNNING|1:00:00|n1|x", f"7|RUNNING|{left}|n1|x"])
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(held, "run_client", lambda *_, **__: next(answers))
    monkeypatch.setattr(held, "time", SimpleNamespace(monotonic=lambda: 0))
    allocation = held.HeldAllocation(SITE, NodeSize(2))
    held.time.monotonic = lambda: 7200
    assert (allocation.is_ending, allocation.seconds_left) == (not seconds, seconds)

    def stay_silent(*_, **__):
        raise held.SubmissionError("no answer")

    monkeypatch.setattr(held, "run_client", stay_silent)
    held.time.monotonic = lambda: 14_400
    assert allocation.seconds_left == seconds


def test_shared_allocation_sets_time_min_to_start_before_a_maintenance(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(ClusterFacts, "partitions", {"cpu": {"Default": "YES"}})
    monkeypatch.setattr(ClusterFacts, "config", {"MaxArraySize": "11"})
    monkeypatch.setattr(Reservations, "count_free_seconds", lambda *_: 7200)
    previews = preview_recipe(chain(tmp_path), str(tmp_path / "run"), SlurmExecutor(SITE, only_look=True))
    assert "--time=180\n#SBATCH --time-min=60\n" in previews[0].scripts[0]


def test_steps_do_not_inherit_the_gpus_per_task_of_the_job(monkeypatch):
    answers = iter(["7|RUNNING|9:00|n[1-2]|x", "  Nodes=n[1-2] CPU_IDs=0-3 Mem=9775 GRES=gpu:4(IDX:0-3)"])
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(held, "run_client", lambda *_, **__: next(answers))
    allocation = held.HeldAllocation(SITE)
    assert allocation.gres_flags(["n1", "n2"], has_gpus=True) == ["--gres=gpu:4"]
    assert allocation.gres_flags(["n1"], has_gpus=False) == ["--gres=none"]


def test_allocation_executor_outside_slurm_cannot_run_tasks_but_can_report_status(monkeypatch):
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    with pytest.raises(ConfigError, match=r"(?s)not in an allocation.*salloc --nodes"):
        make_executor(PlacementOptions(executor="allocation"))
    assert make_idle_executor(PlacementOptions(executor="allocation")).live([]) == set()


@pytest.fixture
def drive_idle_steps(tmp_path, monkeypatch):
    """Return a function that makes a driver in a made-up allocation, whose steps only sleep."""
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(held, "run_client", lambda *_, **__: "7|RUNNING|9:00:00|n1|x")
    monkeypatch.setattr(steps, "run_client", lambda *_: "")
    monkeypatch.setattr(steps.LaunchSteps, "_build_script", lambda *_: "exec sleep 600")
    drivers = []

    def make(*jobs):
        recipe = make_recipe(*jobs)
        nodes = lay_out(recipe, str(tmp_path / "run"))
        prepare_run(recipe, str(tmp_path / "run"), nodes, retry_failed=False, is_successor=False)
        executor = AllocationExecutor(SITE)
        executor.held = held.HeldAllocation(SITE, NodeSize(4, 10**9))
        drivers.append(Driver(nodes, executor))
        return drivers[0]

    yield make
    drivers[0].cancel()


@pytest.mark.not_quick
def test_steps_are_stopped_near_the_time_limit_without_waiting_for_the_driver(
    drive_idle_steps, tmp_path, monkeypatch
):
    driver = drive_idle_steps(make_job(tmp_path, "a"))
    driver.tick()
    (running,) = driver.executor._running.values()
    driver.executor.held.notice_seconds = 10**6
    wait_for(lambda: not running._is_running())
    monkeypatch.setattr(steps, "ran_out_of_memory", lambda path: True)  # of a worker that was replaced
    assert running.classify_end() == "timeout"


@pytest.mark.parametrize("has_heartbeat", [False, True])
def test_slurm_step_whose_tasks_never_start_is_terminated(
    drive_idle_steps, tmp_path, monkeypatch, has_heartbeat
):
    monkeypatch.setattr(steps, "_START_SECONDS", 0)
    driver = drive_idle_steps(make_job(tmp_path, "t", ranks=1))
    driver.tick()
    folder = driver.nodes["t"].folder
    ((token, running),) = driver.executor._running.items()
    if has_heartbeat:
        folder.write_heartbeat(token, {"task": 0})
    assert running.poll() == has_heartbeat
    assert ("no task began" in folder.output_tail(token)) != has_heartbeat


@pytest.mark.parametrize("failed", ["s", "t"])
def test_trainer_and_its_samplers_are_stopped_together_when_one_is_lost(drive_idle_steps, tmp_path, failed):
    jobs = make_job(tmp_path, "t", ranks=1), make_job(tmp_path, "s", trainer="t"), make_job(tmp_path, "a")
    driver = drive_idle_steps(*jobs)
    driver.tick()
    assert len(driver.executor._running) == 3
    driver._progress[failed].lost = True
    driver.tick()
    assert [each.job.name for each in driver.executor._running.values()] == ["a"]


def test_memory_after_oom_is_capped_at_node_size_and_a_further_oom_fails(
    drive_idle_steps, tmp_path, monkeypatch
):
    job = make_job(tmp_path, "a", resources={"memory_bytes": 8 * 10**8})
    driver = drive_idle_steps(job)
    folder = driver.nodes["a"].folder
    folder.ensure_plan()
    record = {"shard": 0, "outcome": "lost", "class": "oom", "memory_bytes": 8 * 10**8}
    monkeypatch.setattr(type(folder), "recent_attempts", lambda *_: [record])
    grown = replace(job.resources, memory_bytes=12 * 10**8)
    launch = Launch(token="0123abcd", folder=folder, num_tasks=1, resources=grown)
    assert driver.executor.fit(launch).asked.memory_bytes == 10**9
    record["memory_bytes"] = 10**9
    with pytest.raises(SubmissionError, match="too small"):
        driver.executor.fit(launch)


@pytest.mark.slow
def test_changed_resource_request_does_not_restart_a_running_shared_allocation(fake_slurm, tmp_path, caplog):
    recipe, job_id = hold_second_job(tmp_path)
    recipe = make_recipe(*recipe.jobs[:2], make_job(tmp_path, "c", "b", resources={"memory_bytes": 10**8}))
    run(tmp_path, recipe, retry_failed=True, on_change=lambda _: (tmp_path / "go").touch())
    assert "applies from its next submission" in caplog.text
    assert read_marks(tmp_path, "?-0", "job") == [job_id] * 3


@pytest.mark.slow
def test_job_chain_in_shared_allocation_runs_detached_and_survives_a_killed_worker(cluster, tmp_path):
    second = make_job(tmp_path, "b", "z", count=2, awaits=["b-0", "b-1"])  # it needs the whole node
    recipe = make_recipe(make_job(tmp_path, "z", fault="dies_once"), second)  # not in alphabetical order
    run(tmp_path, recipe, replace(SITE, nodes_can_submit=False), detach=True)
    wait_for((tmp_path / "run/latest/b").exists)
    receipts = {
        json.loads(path.read_text())["job_id"] for path in tmp_path.glob("run/jobs/*/*/*/receipt0.json")
    }
    assert len(receipts) == 1
    assert set(read_marks(tmp_path, "?-?", "job")) == receipts


@pytest.mark.slow
def test_new_driver_does_not_resubmit_a_running_shared_allocation(cluster, tmp_path):
    recipe, job_id = hold_second_job(tmp_path)
    assert run(tmp_path, recipe, detach=True) == ["complete", "running", "waiting"]
    run(tmp_path, recipe, on_change=lambda _: (tmp_path / "go").touch())
    assert read_marks(tmp_path, "?-0", "job") == [job_id] * 3


@pytest.mark.slow
def test_jobs_left_after_a_cancel_resume_in_a_new_shared_allocation(cluster, tmp_path):
    recipe, job_id = hold_second_job(tmp_path)
    assert cancel(str(tmp_path / "run")) == ["b", "c"]
    check_the_rest_shares_anew(tmp_path, recipe, job_id)


@pytest.mark.slow
@pytest.mark.slurm
def test_jobs_left_after_the_allocation_is_killed_resume_in_a_new_shared_allocation(real_slurm, tmp_path):
    recipe, job_id = hold_second_job(tmp_path)
    run_client(["scancel", "--full", "--signal=KILL", job_id])
    check_the_rest_shares_anew(tmp_path, recipe, job_id)


@pytest.mark.slow
@pytest.mark.slurm
def test_jobs_save_at_the_time_limit_and_resume_in_a_new_shared_allocation(real_slurm, tmp_path):
    recipe, job_id = hold_second_job(tmp_path)
    run_client(["scontrol", "update", f"JobId={job_id}", "TimeLimit=1"])
    check_the_rest_shares_anew(tmp_path, recipe, job_id)
    assert (tmp_path / "saved-b-0").exists()


@pytest.mark.slow
def test_a_failed_job_does_not_stop_its_siblings(fake_slurm, tmp_path):
    recipe = make_recipe(*chain(tmp_path, fault="fails").jobs, make_job(tmp_path, "d", "a"))
    with pytest.raises(JobError, match="this shard cannot be done"):
        run(tmp_path, recipe)
    assert (tmp_path / "run/latest/d").exists()
    assert len(list(tmp_path.glob("run/allocations/*"))) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("refusal", "num_jobs"),
    [
        ("QOSMaxSubmitJobPerUserLimit", 1),
        ("Required partition not available (inactive or drain)", 1),
        ("Invalid qos specification", 2),
    ],
)
def test_jobs_complete_after_sbatch_rejects_their_shared_allocation(fake_slurm, tmp_path, refusal, num_jobs):
    fake_slurm.fail("sbatch", f"sbatch: error: {refusal}")
    assert run(tmp_path, chain(tmp_path)) == ["complete"] * 3
    assert len(set(read_marks(tmp_path, "?-0", "job"))) == num_jobs


@pytest.mark.slow
def test_jobs_are_submitted_separately_when_srun_fails_in_the_shared_allocation(fake_slurm, tmp_path, caplog):
    fake_slurm.fail("srun", "srun: error: not here", times=-1)
    assert run(tmp_path, chain(tmp_path)) == ["complete"] * 3
    assert "jobs will not share an allocation: no task started" in caplog.text


@pytest.mark.slow
def test_a_trainer_and_its_samplers_start_together(cluster, tmp_path):
    sampler = make_job(tmp_path, "s", count=2, trainer="t", awaits=["t-0", "t-1", "s-0", "s-1"])
    trainer = make_job(tmp_path, "t", ranks=2, awaits=["s-0", "s-1"])
    assert run(tmp_path, make_recipe(sampler, trainer)) == ["complete"] * 2
    assert len(set(read_marks(tmp_path, "?-?", "job"))) == 1


@pytest.mark.slow
def test_samplers_do_not_hold_the_allocation_of_a_failed_trainer(fake_slurm, tmp_path):
    sampler = make_job(tmp_path, "s", trainer="t", awaits=["never"])
    run(tmp_path, make_recipe(sampler, make_job(tmp_path, "t", ranks=1, fault="fails")), detach=True)
    wait_for((tmp_path / "t-0").exists)
    wait_for_end(read_marks(tmp_path, "t-0", "job")[0])


@pytest.fixture
def allocate(real_slurm, tmp_path, monkeypatch):
    """Return a function that starts tokenmill with some jobs in an salloc of two nodes with two cores."""
    monkeypatch.setenv("PYTHONPATH", str(SUPPORT))
    (tmp_path / "site.yaml").write_text("{poll_seconds: 0.5, settle_seconds: 0.2}")

    def start(*jobs):
        keys = ("entry", "config", "inputs", "layout", "sharding", "resources")
        values = {job.name: {key: plain(getattr(job, key)) for key in keys} for job in jobs}
        (tmp_path / "own.yaml").write_text(yaml.safe_dump({"name": "own", "inputs": {}, "jobs": values}))
        words = ["salloc", "--nodes=2", "--ntasks-per-node=2", "--mem-per-cpu=500", "--time=10"]
        words += [sys.executable, "-m", "tokenmill.cli"]
        first = ["run", "own.yaml", "--run-dir=run", "--executor=allocation", "--site=site.yaml"]
        words += first if jobs else ["resume", "run"]
        return subprocess.Popen(
            words, cwd=tmp_path, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        )

    return start


@pytest.mark.slow
@pytest.mark.slurm
def test_a_recipe_saves_in_one_allocation_and_resumes_in_the_next(allocate, tmp_path):
    array = make_job(tmp_path, "a", count=4, awaits=[f"a-{number}" for number in range(4)])
    first = allocate(array, make_job(tmp_path, "t", "a", ranks=4, awaits=["go"]))
    wait_for(lambda: len(list(tmp_path.glob("t-?"))) == 4 or first.poll() is not None)
    run_client(["scontrol", "update", f"JobId={read_marks(tmp_path, 't-0', 'job')[0]}", "TimeLimit=1"])
    assert "in the next allocation: tokenmill resume" in first.communicate()[1]
    assert (tmp_path / "saved-t-0").exists()
    (tmp_path / "go").touch()
    second = allocate()
    errors = second.communicate()[1]
    assert second.returncode == 0, errors
    assert [len(set(read_marks(tmp_path, f"{name}-?", "node"))) for name in "at"] == [2, 2]
    assert len(set(read_marks(tmp_path, "?-?", "job"))) == 2


@pytest.mark.slow
@pytest.mark.slurm
def test_allocation_too_small_for_trainer_and_sampler_together_is_rejected(allocate, tmp_path):
    errors = allocate(make_job(tmp_path, "t", ranks=4), make_job(tmp_path, "s", trainer="t")).communicate()[1]
    assert "the allocation is too small" in errors
    assert not list(tmp_path.glob("?-?"))


@pytest.mark.parametrize(
    ("cores", "sampler", "expected"),
    [
        (64, {"gpus": 1}, (4, 4)),
        (12, {"gpus": 1}, (3, 3)),
        (16, {"gpus": 1, "cpus": 4}, (4, 4)),
        (16, {"cpus": 4}, (2, 4)),
    ],
)
def test_gpu_jobs_in_an_allocation_get_their_share_of_the_cores(cores, sampler, expected, tmp_path):
    trainer = replace(make_job(tmp_path, "t", ranks=2, resources={"gpus": 1}), sized=("cpus",))
    partner = make_job(tmp_path, "s", count=2, resources=sampler, trainer="t")
    partner = replace(partner, sized=() if "cpus" in sampler else ("cpus",))
    executor = AllocationExecutor()
    executor.held = SimpleNamespace(nodes={"n1": NodeSize(cores, 10**10, 4)})
    nodes = lay_out(make_recipe(trainer, partner), str(tmp_path / "run"))
    for node in nodes.values():
        node.folder.write_job(node.job, node.identity, node.sources)
    sizer = LaunchSizer(nodes, executor, Forecast(nodes).size)
    placed = [sizer.place(name) for name in "ts"]
    assert tuple(job.resources.cpus for job in placed) == expected
    executor._check_size(placed)


def test_trainer_cores_leave_room_only_for_the_sampler_tasks_on_the_same_node(tmp_path):
    trainer = make_job(tmp_path, "t", ranks=16, resources={"gpus": 1})
    sampler = make_job(tmp_path, "s", count=4, resources={"gpus": 1, "cpus": 20}, trainer="t")
    executor = AllocationExecutor()
    executor.held = SimpleNamespace(nodes={f"n{index}": NodeSize(64, 10**10, 4) for index in range(8)})
    assert executor.choose_cores(trainer, [sampler]) == 4
    executor.held.nodes = {"gpu": NodeSize(88, 10**10, 8), "cpu": NodeSize(64, 10**10, 0)}
    assert executor.choose_cores(trainer, [sampler]) == 1, "samplers with GPUs cannot use the other node"


@pytest.mark.parametrize("cpus", [3, 4])
def test_a_shared_allocation_keeps_the_cores_that_it_was_sized_for(cpus, tmp_path, monkeypatch):
    sizes = dict.fromkeys(("n1", "n2"), NodeSize(24, 10**10, 4))
    monkeypatch.setattr(group_driver, "HeldAllocation", lambda *_: SimpleNamespace(nodes=sizes))
    record = {"site": {"name": "s"}, "node": plain(sizes["n1"]), "token": "aa", "cpus": {"t": cpus}}
    executor = group_driver._GroupExecutor(record)
    trainer = replace(make_job(tmp_path, "t", ranks=8, resources={"gpus": 1}), sized=("cpus",))
    sampler = make_job(tmp_path, "s", count=4, resources={"cpus": 4}, trainer="t")
    nodes = lay_out(make_recipe(trainer, sampler), str(tmp_path / "run"))
    for node in nodes.values():
        node.folder.write_job(node.job, node.identity, node.sources)
    assert LaunchSizer(nodes, executor, Forecast(nodes).size).place("t").resources.cpus == cpus
