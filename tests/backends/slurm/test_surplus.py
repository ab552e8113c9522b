"""A job is over when its last shard is done, although tasks of it are still pending.

The tests hold the pending tasks, as a busy cluster would, so a run ends only if it does not wait for them.
"""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from entries import lab_site
from pool_jobs import wait_for
from sharing_jobs import make_job, make_recipe

from tokenmill.backends.slurm.cluster import surplus
from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.errors import SubmissionError
from tokenmill.executors.attempt import TaskPosition
from tokenmill.executors.control.driver import Driver, run_recipe
from tokenmill.executors.control.preparation import prepare_run
from tokenmill.executors.launch import SURPLUS_MARK, launches_of
from tokenmill.executors.stop import Stop
from tokenmill.executors.worker import finish_if_complete, work
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.reading import folders_of

SITE = replace(lab_site(), share_allocations="never", packing="never", settle_seconds=0.2)
PACKED = replace(SITE, packing="always", cores_per_node=8, memory_bytes_per_node=10**10)
NUM_TASKS = 40
"""Ten times the slots of either cluster, for tasks that take a whole node."""


@pytest.fixture(params=["fake_slurm", pytest.param("real_slurm", marks=pytest.mark.slurm)])
def cluster(request):
    slurm = request.getfixturevalue(request.param)
    if request.param == "fake_slurm":
        slurm.configure(max_array_size=11)


def make_wide_job(folder, name, *, cpus=8, **config):
    job = make_job(folder, name, count=NUM_TASKS, awaits=["go"], **config)
    return replace(job, resources=replace(job.resources, tasks=NUM_TASKS, cpus=cpus))


def submit(folder, recipe, site=SITE):
    """Queue a recipe, and return its job folders. No driver or gate remains."""
    run_recipe(recipe, str(folder / "run"), SlurmExecutor(site), detach=True)
    return folders_of(str(folder / "run"))


def list_ids(job):
    return SlurmExecutor(SITE).job_ids(launches_of(job)[-1])


def list_queued(job, *options):
    [token] = job.launch_order()
    return [name for name in run_client(["squeue", "-h", "--format=%j", *options]).split() if token in name]


def hold_surplus_and_go(folder, job):
    """Keep the pending tasks of a job from ever starting, and let the running tasks do all its shards."""
    wait_for(lambda: list(folder.glob(f"{job.job.name}-*")))
    for job_id in list_ids(job):
        run_client(["scontrol", "hold", job_id])
    assert list_queued(job, "--states=PENDING")
    (folder / "go").touch()


def assert_run_has_ended(jobs):
    wait_for(lambda: all(job.manifest() for job in jobs.values()))
    assert [len(job.launch_order()) for job in jobs.values()] == [1] * len(jobs)
    wait_for(lambda: not any(list_queued(job) for job in jobs.values()))


@pytest.mark.not_quick
@pytest.mark.slow_except("real_slurm-packed", "fake_slurm-plain")
@pytest.mark.parametrize("is_packed", [False, True], ids=["plain", "packed"])
def test_last_task_releases_the_dependent_job_and_cancels_pending_tasks(
    cluster, tmp_path, request, is_packed
):
    # A packed launch has no more jobs than the cluster has nodes, so some other job must hold a node.
    other_id = run_client(
        ["sbatch", "--parsable", "--cpus-per-task=8", "-o", "/dev/null", "--wrap=sleep 300"]
    )
    request.addfinalizer(lambda: run_client(["scancel", other_id.strip()]))
    first = make_wide_job(tmp_path, "a", cpus=4 if is_packed else 8)
    jobs = submit(tmp_path, make_recipe(first, make_job(tmp_path, "b", "a")), PACKED if is_packed else SITE)
    assert ("packing" in jobs["a"].intent(jobs["a"].launch_order()[0])) == is_packed
    hold_surplus_and_go(tmp_path, jobs["a"])
    assert_run_has_ended(jobs)


@pytest.mark.not_quick
@pytest.mark.slow_except("real_slurm")
def test_driver_cancels_pending_tasks_of_a_finished_job_and_releases_a_users_dependent_job(cluster, tmp_path):
    recipe = make_recipe(make_wide_job(tmp_path, "a"), make_job(tmp_path, "b", "a"))
    jobs = submit(tmp_path, recipe)
    [mark] = tmp_path.glob(f"run/jobs/a-*/submissions/*/{SURPLUS_MARK}")
    mark.unlink()  # no task acts without it, as in a container that lacks SLURM's programs
    dependency = f"--dependency=afterok:{':'.join(list_ids(jobs['a']))}"
    run_client(["sbatch", dependency, "--output=/dev/null", f"--wrap=touch {tmp_path}/uploaded"])
    hold_surplus_and_go(tmp_path, jobs["a"])
    run_recipe(recipe, str(tmp_path / "run"), SlurmExecutor(SITE))
    assert not list_queued(jobs["a"], "--states=PENDING")
    assert_run_has_ended(jobs)
    wait_for((tmp_path / "uploaded").exists)


@pytest.mark.not_quick
@pytest.mark.slow_except("fake_slurm")
def test_finished_gang_job_cancels_its_remaining_queued_segments(cluster, tmp_path):
    gang = make_job(tmp_path, "a", ranks=1, resources={"segments": 3}, awaits=["go"])
    jobs = submit(tmp_path, make_recipe(gang, make_job(tmp_path, "b", "a")))
    for job_id in list_ids(jobs["a"])[1:]:
        run_client(["scontrol", "hold", job_id])
    (tmp_path / "go").touch()
    assert_run_has_ended(jobs)


@pytest.mark.slow
def test_failed_job_cancels_its_pending_tasks_and_its_dependent_job_never_runs(fake_slurm, tmp_path):
    fake_slurm.configure(max_running=1)
    other_id = run_client(["sbatch", "--parsable", "--output=/dev/null", "--wrap=sleep 300"]).strip()
    failing = make_job(tmp_path, "a", count=2, fault="fails", resources={"max_attempts": 1})
    jobs = submit(tmp_path, make_recipe(failing, make_job(tmp_path, "b", "a")))
    run_client(["scontrol", "hold", f"{list_ids(jobs['a'])[0]}_1"])
    run_client(["scancel", other_id])
    wait_for(lambda: not any(list_queued(job) for job in jobs.values()))
    assert len(jobs["a"].quarantined()) == 2
    assert not (tmp_path / "b-0").exists()


class IdleRun:
    """A run on a fake cluster that starts nothing, so that a test decides when a job is complete."""

    def __init__(self, folder, *jobs):
        recipe = make_recipe(*jobs)
        url = str(folder / "run")
        self.nodes = lay_out(recipe, url)
        prepare_run(recipe, url, self.nodes, retry_failed=False, is_successor=False)
        self.now = 1.0
        self.executor = SlurmExecutor(replace(SITE, max_array_size=2))
        self.driver = Driver(self.nodes, self.executor, clock=lambda: self.now)

    def complete(self, name):
        """Do all shards of a job in this process."""
        place = TaskPosition(launch="here", in_driver=True)
        assert work(self.nodes[name].folder, place, Stop()) == 0

    def launch(self, name):
        return launches_of(self.nodes[name].folder)[-1]

    def list_dependencies(self, name):
        """Return the dependency of each pending array of a job."""
        rows = [row.split("|") for row in run_client(["squeue", "-h", "--format=%j|%E"]).split()]
        return [dependency for job_name, dependency in rows if f".{name}-" in job_name]


@pytest.fixture
def idle_run(fake_slurm, tmp_path):
    """Two parents and their child, each of which needs two arrays."""
    fake_slurm.configure(max_running=0)
    parents = [make_job(tmp_path, name, count=4) for name in "ab"]
    return IdleRun(tmp_path, *parents, replace(make_job(tmp_path, "c", count=4), after=("a", "b")))


@pytest.mark.not_quick
def test_two_parent_jobs_finishing_at_once_both_release_their_dependent_job(idle_run):
    idle_run.driver.tick()
    idle_run.complete("a")
    idle_run.complete("b")
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: surplus.end_launch(idle_run.launch(name), ()), "ab"))
    assert [idle_run.list_dependencies(name) for name in "abc"] == [[], [], ["(null)"] * 2]


@pytest.mark.not_quick
@pytest.mark.parametrize(("moment", "num_arrays"), [("a-c0", 1), ("c-c0", 2)])
def test_job_that_finishes_during_submission_leaves_no_pending_tasks_or_dependency(
    idle_run, monkeypatch, moment, num_arrays
):
    submit_chunk = idle_run.executor._submit

    def complete_after_a_chunk(launch, chunk, previous):
        job_id = submit_chunk(launch, chunk, previous)
        if f"{launch.folder.job.name}-c{chunk.number}" == moment:
            idle_run.complete("a")
            if moment == "c-c0":  # as the last task does; earlier, it could not have seen the array
                surplus.end_launch(idle_run.launch("a"), ())
        return job_id

    monkeypatch.setattr(idle_run.executor, "_submit", complete_after_a_chunk)
    idle_run.driver.tick()
    assert len(idle_run.executor.job_ids(idle_run.launch("a"))) == num_arrays
    assert not idle_run.list_dependencies("a")
    behind_b = ",".join(f"afterok:{id_}(unfulfilled)" for id_ in list_ids(idle_run.nodes["b"].folder))
    assert idle_run.list_dependencies("c") == [behind_b] * 2


@pytest.mark.slow
def test_pending_tasks_are_kept_while_slurm_refuses_to_release_the_dependent_job(
    fake_slurm, idle_run, caplog
):
    idle_run.driver.tick()
    idle_run.complete("a")
    fake_slurm.fail("scontrol", "Access/permission denied", times=-1)
    for _ in range(2):  # for much longer than a lease
        idle_run.now += 3600
        idle_run.driver.tick()
    assert len(idle_run.list_dependencies("a")) == 2
    assert "job a is complete, but its pending tasks could not be cancelled" in caplog.text
    fake_slurm.mend("scontrol")
    idle_run.driver.tick()
    assert not idle_run.list_dependencies("a")
    assert len(idle_run.list_dependencies("c")) == 2


@pytest.mark.not_quick
def test_pending_tasks_are_not_cancelled_if_that_would_trigger_a_users_afternotok_job(idle_run):
    idle_run.driver.tick()
    job_id = list_ids(idle_run.nodes["a"].folder)[0]
    run_client(["sbatch", f"--dependency=afternotok:{job_id}", "--wrap=true"])
    idle_run.complete("a")
    with pytest.raises(SubmissionError, match="would treat a cancelled task as a failure"):
        surplus.end_launch(idle_run.launch("a"), ())
    assert len(idle_run.list_dependencies("a")) == 2


@pytest.mark.not_quick
def test_only_one_task_cancels_pending_tasks_unless_its_attempt_fails(idle_run, monkeypatch):
    idle_run.driver.tick()
    idle_run.complete("a")
    launch = idle_run.launch("a")
    monkeypatch.setenv("SLURM_JOB_NAME", f"tokenmill-a-{launch.token}-c0")
    exit_codes = [1, 0, 0]
    monkeypatch.setattr(
        subprocess, "run", lambda words, **_: subprocess.CompletedProcess(words, exit_codes.pop(0))
    )
    assert all(finish_if_complete(launch.folder, launch.token) for _ in range(3))
    assert exit_codes == [0]
    monkeypatch.undo()


def test_dependent_job_is_not_released_if_another_of_its_dependencies_has_failed(monkeypatch):
    commands = []
    monkeypatch.setattr(
        surplus,
        "run_client",
        lambda words: commands.append(words) or "8|afterok:5(failed),afterok:7_*(unfulfilled)|upload",
    )
    surplus._release_dependents(["squeue"], "token", {"7"})
    assert commands == [["squeue"]]


def test_dependency_update_is_repeated_if_another_run_overwrote_it(monkeypatch):
    answers = [
        "8|afterok:7,afterok:9|r.d-0123abcd-c0",
        "",
        "8|afterok:7|r.d-0123abcd-c0",
        "",
        "8|(null)|r.d-0123abcd-c0",
    ]
    commands = []
    monkeypatch.setattr(surplus, "run_client", lambda words: commands.append(words[-1]) or answers.pop(0))
    surplus._release_dependents(["squeue"], "token", {"7"})
    assert commands == ["squeue", "Dependency=afterok:9", "squeue", "Dependency=", "squeue"]


@pytest.mark.parametrize(
    ("name", "printed", "released"),
    [
        ("run.b-0123abcd-c0", "afterok:7_*(unfulfilled),afterok:70_*(unfulfilled)", "afterok:70"),
        ("run.b-0123abcd-c0", "afterany:5(unfulfilled),afterok:7_*(unfulfilled)", "afterany:5"),
        ("run.gate-0123abcd-c0", "afterany:7_*(unfulfilled)", "afterany:7"),
        ("run.b-0123abcd-c0", "afterok:7_*(unfulfilled)?afterok:9(unfulfilled)", "afterany:7?afterok:9"),
        ("mine", "afterok:7_3(unfulfilled),after:9+10(unfulfilled)", "afterany:7_3,after:9+10"),
        ("mine", "afterok:5(failed)?afterok:9(unfulfilled)?afterok:7(unfulfilled)", "afterok:9?afterany:7"),
        ("mine|too", "(null)", ""),
    ],
)
def test_releasing_a_dependency_removes_only_the_condition_on_the_finished_job(
    monkeypatch, name, printed, released
):
    monkeypatch.setattr(surplus, "run_client", lambda _: f"8|{printed}|{name}\n")
    [job] = surplus._list_pending([])
    assert surplus._release_dependency(job, {"7"}) == released
