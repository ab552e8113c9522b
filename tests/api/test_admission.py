"""The dry run names every refusal of every executor, and a refused run leaves no folder.

Every place at which an executor or the driver builds a refusal is either in a case here, or in
``NOT_IN_CASES`` with its reason. A new place fails ``test_every_refusal_...`` until it is in one of them.
"""

import ast
import os
import re
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from answering_cluster import NO_NODES, AnsweringCluster
from made_up_allocation import MadeUpAllocation
from sharing_jobs import make_job, make_recipe

import tokenmill
from tokenmill import recipes, storage
from tokenmill.api.admission import AdmissionOptions, check_run
from tokenmill.api.driving import RecipeRun, RunMode, start_run
from tokenmill.api.estimates import list_remaining_jobs
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import Output
from tokenmill.api.placement import (
    _EXECUTORS,
    PlacementOptions,
    executor_class,
    make_executor,
    save_placement,
)
from tokenmill.api.plan_view import show_plan
from tokenmill.backends.mpi.start import MpiLauncher
from tokenmill.backends.slurm.policy.checks import LimitProblem
from tokenmill.backends.slurm.policy.run_policy import RunPolicy
from tokenmill.errors import TokenmillError
from tokenmill.executors.capabilities import ChecksRuns
from tokenmill.executors.launch import BlockingExecutor
from tokenmill.executors.refusals import RunCheck, RunRequest
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import GangPart

SOURCE = Path(tokenmill.__file__).parent
SCANNED = ("backends/**/*.py", "executors/control/*.py", "executors/machine_gpus.py", "executors/refusals.py")
REFUSAL_CLASSES = {"ConfigError", "SubmissionError", "WorldError", "IdentityError", "MissingExtraError.of"}
ALL = tuple(_EXECUTORS)
WITHOUT_QUEUE = tuple(name for name in ALL if not executor_class(name).queues)
ON_THIS_MACHINE = ("local", "processes", "mpi")
ON_SLURM = ("slurm", "allocation")
GPU = {"gpus": 1}
CASES = {}

NOT_IN_CASES = {
    # Creating the executor raises these, in a dry run too.
    "backends/mpi/start.py:library_of": 1,
    "backends/mpi/start.py:pmi_of": 1,
    "backends/mpi/start.py:_output_of": 2,
    "backends/mpi/start.py:find_launcher": 2,
    # A dry run may be away from the cluster, and then names the checks that it has skipped.
    "backends/slurm/allocation/held.py:_no_allocation": 1,
    "backends/slurm/commands/client.py:check_programs": 1,
    "backends/slurm/commands/client.py:run_program": 3,
    # These repeat a check of the cases, for a caller that has skipped it.
    "backends/mpi/rank.py:__init__": 1,
    "backends/slurm/controller.py:_new_controller": 1,
    # A dry run only notes a live driver.
    "executors/control/driver_lock.py:_locked_error": 1,
    # These depend on what happens after the start.
    "backends/queues.py:cancel_waiting_launchers": 1,
    "backends/mpi/world.py:check_world": 1,
    "backends/slurm/cluster/limits.py:require_answers": 1,
    "backends/slurm/cluster/surplus.py:_release_dependents": 1,
    "backends/slurm/cluster/surplus.py:_check_safe_to_cancel": 1,
    "backends/slurm/commands/client.py:submit": 1,
    "backends/slurm/commands/client.py:_run_sbatch": 2,
    "backends/slurm/commands/client.py:_parse_job_id": 1,
    "backends/slurm/scripts/container_faults.py:check_last_start": 1,
    "executors/control/obstacles.py:_act": 1,
    # A dry run executes none of a run's code, so it asks for no trust.
    "executors/control/trust.py:_confirm_authors": 1,
    "executors/control/trust.py:confirm_remote_modules": 1,
}
"""The number of refusals in each function that no case reaches."""


class Scene:
    """A command that works on every executor, until a case changes it."""

    def __init__(self, executor, monkeypatch):
        self.monkeypatch = monkeypatch
        self.cluster = AnsweringCluster(monkeypatch)
        self.folder = Path.cwd()
        self.jobs = [make_job(self.folder, "a")]
        self.run_dir = "run"
        self.mode = {}
        self.placement = {"executor": executor}
        self.use_mpi(pmi="")
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
        if executor == "allocation":
            MadeUpAllocation(monkeypatch)
        if executor == "torchrun":
            for name, value in {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "2"}.items():
                monkeypatch.setenv(name, value)

    def use_mpi(self, pmi):
        launcher = MpiLauncher(program="mpiexec", library="MPICH", pmi=pmi)
        self.monkeypatch.setattr("tokenmill.backends.mpi.executor.find_launcher", lambda **_: launcher)

    def use_site(self, **values):
        Path("site.yaml").write_text(yaml.safe_dump({"name": "lab", **values}))
        self.placement["site"] = "site.yaml"

    def use_gang(self, ranks, **resources):
        self.jobs = [make_job(self.folder, "gang", ranks=ranks, resources=resources)]

    def add_later_gang(self, ranks, **resources):
        self.jobs.append(make_job(self.folder, "gang", ranks=ranks, after="a", resources=resources))

    def check(self, **options):
        executor = make_executor(PlacementOptions(**self.placement), self.run_dir)
        recipe = make_recipe(*self.jobs)
        return check_run(recipe, self.run_dir, executor, AdmissionOptions(**options), is_dry_run=False)

    def record_start(self):
        recipe = make_recipe(*self.jobs)
        run_url = storage.absolute(self.run_dir)
        write_run(recipe, run_url, lay_out(recipe, run_url))
        save_placement(run_url, PlacementOptions(**self.placement))

    def use_pair(self, ranks):
        trainer = make_job(self.folder, "t", ranks=ranks, resources=GPU)
        self.jobs = [trainer, make_job(self.folder, "s", count=2, resources=GPU, trainer="t")]

    def start(self, *, dry_run):
        run = RecipeRun(recipe=make_recipe(*self.jobs), run_dir=self.run_dir)
        mode = RunMode(dry_run=dry_run, **self.mode)
        start_run(run, mode, PlacementOptions(**self.placement), NotifyOptions(), Output())


def case(executors, place):
    """Register a function that changes a scene so that ``place`` refuses it."""

    def register(arrange):
        CASES[arrange.__name__] = (executors, place, arrange)
        return arrange

    return register


@case(ALL, "run_folder/graph.py:refuse_unwritable_folder")
def folder_below_a_file(scene):
    Path("file").touch()
    scene.run_dir = "file/run"


@case(ALL, "run_folder/graph.py:refuse_foreign_folder")
def folder_with_other_files(scene):
    storage.write_atomic("run/thesis.tex", b"")


def another_driver(scene):
    other = {"machine": "m", "pid": -1, "host": "h"}
    scene.monkeypatch.setattr("tokenmill.executors.control.driver_lock.driver_of", lambda url: other)
    scene.monkeypatch.setattr("tokenmill.executors.control.driver_lock.machine_id", lambda: "m")


@case(WITHOUT_QUEUE, "executors/refusals.py:check_detach")
def detach(scene):
    scene.mode["detach"] = True


@case(WITHOUT_QUEUE, "backends/controllers.py:check_kind")
def controller(scene):
    scene.mode["controller"] = "job"


@case(["slurm"], "backends/controllers.py:check_kind")
def controller_that_cannot_submit(scene):
    scene.use_site(nodes_can_submit=False)
    scene.mode["controller"] = "job"


@case(["slurm"], "backends/slurm/policy/run_policy.py:check_controller")
def controller_in_the_only_slot(scene):
    scene.use_site(max_queued_jobs=1)
    scene.mode["controller"] = "job"


@case(ON_THIS_MACHINE, "executors/machine_gpus.py:_too_few")
def too_few_gpus(scene):
    scene.use_gang(4, gpus=1)


@case(ON_THIS_MACHINE, "executors/machine_gpus.py:_refuse_hip_variable")
def hip_variable(scene):
    scene.monkeypatch.setenv("HIP_VISIBLE_DEVICES", "0,1")
    scene.monkeypatch.setattr("tokenmill.executors.machine_gpus._find_hip", lambda: "6.4")
    scene.use_gang(1, gpus=1)


@case(["local", "torchrun"], "executors/control/partners.py:find_partner_refusal")
def partners_one_at_a_time(scene):
    scene.use_pair(1)


@case(["processes", "mpi"], "executors/control/partners.py:find_partner_refusal")
def partners_without_gpus(scene):
    scene.use_pair(2)


@case(["mpi"], "backends/mpi/executor.py:_refuse_gpu_sampler")
def sampler_under_srun(scene):
    scene.use_mpi(pmi="pmi2")
    scene.use_pair(1)


@case(["torchrun"], "backends/torchrun.py:_check_ranks")
def other_number_of_ranks(scene):
    scene.use_gang(4)


@case(ON_SLURM, "backends/slurm/admission.py:check_shared_folder")
def folder_in_an_object_store(scene):
    scene.run_dir = "memory://refused/run"


@case(ON_SLURM, "backends/slurm/scripts/container_faults.py:image_error")
def missing_image(scene):
    scene.use_site(container={"runtime": "apptainer", "image": str(scene.folder / "missing.sif")})


@case(ON_SLURM, "backends/slurm/scripts/mounts.py:_mountable")
def path_that_cannot_be_mounted(scene):
    Path("image.sif").touch()
    scene.use_site(container={"runtime": "apptainer", "image": str(scene.folder / "image.sif")})
    scene.monkeypatch.setattr(
        "tokenmill.executors.sites.container.Container.can_mount", lambda _, p: p == "/"
    )


@case(["allocation"], "backends/slurm/allocation/executor.py:_check_size")
def gang_larger_than_the_allocation(scene):
    scene.use_gang(16)


@case(["allocation"], "backends/slurm/allocation/executor.py:_check_size")
def gang_with_parts(scene):
    scene.use_gang(2, parts=(GangPart(ranks=1), GangPart(ranks=1, cpus=2)))


@case(["slurm"], "backends/slurm/admission.py:_build_refusal")
def unknown_partition(scene):
    scene.placement["partition"] = "nope"
    scene.cluster.refusal = "allocation failure: Invalid partition name specified"


@case(["slurm"], "backends/slurm/policy/run_policy.py:_refuse_final_problems")
def task_larger_than_a_node(scene):
    scene.placement["partition"] = "cpu"
    scene.use_gang(1, cpus=64)


@case(["slurm"], "backends/slurm/admission.py:_refuse_shortages")
def too_little_scratch_space(scene):
    scene.use_site(scratch_bytes_per_node=10**9)
    scene.use_gang(1, scratch_bytes=10**11)


@case(["slurm"], "backends/slurm/cluster/shape.py:_check_site_shape")
def shape_that_the_site_fixes(scene):
    scene.use_site(flags={"nodes": "1", "ntasks-per-node": "2"})
    scene.use_gang(2, spare_nodes=1)


@case(["slurm"], "backends/slurm/cluster/limits.py:query_array_size")
def unknown_array_size(scene):
    del scene.cluster.config["MaxArraySize"]


@case(["slurm"], "backends/slurm/dependency_watch.py:_unfulfillable_error")
def dependency_that_has_failed(scene):
    Scene("local", scene.monkeypatch).start(dry_run=False)
    scene.run_dir = "second"
    scene.placement["dependency"] = "afternotok:run"


@case(["slurm"], "backends/slurm/commands/forgotten_jobs.py:settle_forgotten_jobs")
def dependency_on_a_forgotten_job(scene):
    scene.monkeypatch.setattr("tokenmill.backends.slurm.commands.forgotten_jobs._is_forgotten", bool)
    scene.placement["dependency"] = "afterok:99999"


@case(["slurm"], "executors/control/changed_requests.py:refuse_replaced_scripts")
def changed_script_that_is_still_queued(scene):
    def load_script(program):
        job = {"entry": "tokenmill.mapping.script.run", "layout": "gang", "config": {"command": [program]}}
        Path("script.yaml").write_text(yaml.safe_dump({"name": "shared", "jobs": {"a": job}}))
        return recipes.load_recipe("script.yaml")

    run_url = storage.absolute("run")
    first = load_script("true")
    write_run(first, run_url, lay_out(first, run_url))
    scene.jobs = load_script("false").jobs
    scene.monkeypatch.setattr(
        "tokenmill.executors.control.changed_requests._find_live", lambda *_: ["launch"]
    )


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def places(monkeypatch):
    """The file and function in which each error is built, by the error's id."""
    places = {}
    build = TokenmillError.__init__

    def note_place(error, *arguments, **keywords):
        code = sys._getframe(1).f_code
        places[id(error)] = f"{code.co_filename.removeprefix(f'{SOURCE}/')}:{code.co_name}"
        build(error, *arguments, **keywords)

    monkeypatch.setattr(TokenmillError, "__init__", note_place)
    return places


def list_files():
    return sorted(Path.cwd().rglob("*")), storage.list_names("memory://refused")


@pytest.mark.parametrize(
    ("name", "executor"), [(name, executor) for name, row in CASES.items() for executor in row[0]]
)
def test_dry_run_and_run_raise_the_same_refusal_and_write_nothing(name, executor, monkeypatch, places):
    _, place, arrange = CASES[name]
    scene = Scene(executor, monkeypatch)
    arrange(scene)
    files_before = list_files()
    messages = []
    for dry_run in (True, False):
        with pytest.raises(TokenmillError) as raised:
            scene.start(dry_run=dry_run)
        assert places[id(raised.value)] == place, raised.value
        messages.append(str(raised.value))
    assert messages[0] == messages[1]
    assert list_files() == files_before


def test_every_refusal_of_the_executors_is_in_a_case_or_has_a_reason_not_to_be():
    found = Counter()
    for path in (path for pattern in SCANNED for path in SOURCE.glob(pattern)):
        if path.parent.name == "header":  # only a dry run reads a header; see test_header.py
            continue
        for function in ast.walk(ast.parse(path.read_text())):
            if isinstance(function, ast.FunctionDef):
                calls = [ast.unparse(node.func) for node in ast.walk(function) if isinstance(node, ast.Call)]
                place = f"{path.relative_to(SOURCE)}:{function.name}"
                found.update(place for call in calls if call in REFUSAL_CLASSES)
    in_cases = Counter(place for _, place, _ in CASES.values() if not place.startswith("run_folder"))
    assert found == in_cases + Counter(NOT_IN_CASES), "return a new refusal from check_run, and add its case"


@pytest.mark.parametrize("executor", ALL)
def test_every_executor_checks_runs_and_accepts_a_correct_one(executor, monkeypatch, capsys):
    scene = Scene(executor, monkeypatch)
    assert isinstance(make_executor(PlacementOptions(executor=executor), only_look=True), ChecksRuns)
    scene.start(dry_run=True)
    output = capsys.readouterr().out
    assert "no check has found a reason" in output
    assert "skipped" not in output


@pytest.mark.parametrize("executor", [*ON_SLURM, "torchrun"])
def test_dry_run_on_a_laptop_names_the_checks_that_it_skips(executor, monkeypatch, capsys):
    scene = Scene(executor, monkeypatch)
    scene.cluster.is_here = False
    for name in ("SLURM_JOB_ID", "WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    scene.start(dry_run=True)
    assert "\nskipped  " in capsys.readouterr().out


def test_dry_run_on_a_laptop_only_warns_of_a_cluster_folder_that_it_cannot_create(monkeypatch, capsys):
    scene = Scene("slurm", monkeypatch)
    scene.cluster.is_here = False
    scene.run_dir = "/dev/null/run"
    scene.start(dry_run=True)
    assert "warning  on this machine, the run folder cannot be written" in capsys.readouterr().out


@pytest.mark.parametrize(
    "refusal",
    [
        NO_NODES,
        "Required partition not available (inactive or drain)",
        "Licenses currently unavailable",
        "Reservation is not usable now",
        "Unspecified error",
        "Job violates accounting/QOS policy (job submit limit, user's size and/or time limits)",
        "Invalid credential",
        "QOSMaxSubmitJobPerUserLimit",
    ],
)
def test_trial_that_fails_for_a_reason_that_may_pass_only_warns(refusal, monkeypatch):
    scene = Scene("slurm", monkeypatch)
    scene.cluster.refusal = refusal
    check = scene.check()
    assert not check.refusals
    assert refusal in check.risks[0]
    assert not check.exceeds_limits


@pytest.mark.parametrize(
    "refusal",
    [
        "Invalid account or account/partition combination specified",
        "Invalid qos specification",
        "Invalid feature specification",
        "Invalid generic resource (gres) specification",
        "Requested time limit is invalid (missing or exceeds some limit)",
    ],
)
def test_trial_that_fails_for_a_known_final_reason_refuses_the_run(refusal, monkeypatch):
    scene = Scene("slurm", monkeypatch)
    scene.cluster.refusal = refusal
    assert refusal in str(scene.check().refusals[0])


def test_started_run_is_refused_on_a_trial_only_if_its_request_has_changed(monkeypatch):
    scene = Scene("slurm", monkeypatch)
    scene.placement["qos"] = "old"
    scene.record_start()
    scene.cluster.refusal = "Invalid qos specification"
    assert not scene.check().refusals
    scene.placement["qos"] = "new"
    assert scene.check().refusals
    scene.placement["qos"] = "old"
    scene.jobs = [make_job(scene.folder, "a", resources={"cpus": 2})]
    assert scene.check().refusals


def test_plan_has_one_stop_for_each_exceeded_limit_that_begins_with_the_job(monkeypatch):
    scene = Scene("slurm", monkeypatch)
    problems = [
        LimitProblem(text="a: it asks for 256 nodes", fix="use fewer", is_final=True),
        LimitProblem(text="b: it asks for 9 days", fix="use less", is_final=True),
        LimitProblem(text="c: its partition is down", fix="wait", is_final=False),
    ]
    monkeypatch.setattr(RunPolicy, "_find_problems", lambda *_: problems)
    executor = make_executor(PlacementOptions(**scene.placement), only_look=True)
    plan = show_plan(Output(json=True), make_recipe(*scene.jobs), scene.run_dir, executor)
    assert list(plan.summary["stops"]) == [
        "a: it asks for 256 nodes: use fewer",
        "b: it asks for 9 days: use less",
        "c: its partition is down: wait",
    ]
    assert [error.what for error in scene.check().refusals] == ["the job can never start"]


def test_time_above_the_limit_of_the_site_counts_as_an_exceeded_limit(monkeypatch):
    scene = Scene("slurm", monkeypatch)
    monkeypatch.setattr("tokenmill.backends.slurm.executor.check_time_limits", lambda *_: ["too long"])
    assert scene.check().exceeds_limits


@pytest.mark.parametrize("executor", [*ON_THIS_MACHINE, "allocation", "torchrun"])
def test_later_job_that_is_too_large_fails_the_dry_run_but_only_warns_the_run(executor, monkeypatch):
    scene = Scene(executor, monkeypatch)
    scene.add_later_gang(16, gpus=1)
    with pytest.raises(TokenmillError, match="job gang"):
        scene.start(dry_run=True)
    check = scene.check()
    assert not check.refusals
    assert "will stop when it reaches job gang" in check.warnings[0]


def test_run_does_the_jobs_before_one_that_is_too_large_and_is_then_refused_at_once(monkeypatch):
    scene = Scene("local", monkeypatch)
    scene.add_later_gang(4, gpus=1)
    with pytest.raises(TokenmillError, match="too few GPUs"):
        scene.start(dry_run=False)
    assert [job.name for job in list_remaining_jobs(make_recipe(*scene.jobs), "run")] == ["gang"]
    assert scene.check().refusals


def test_diverged_job_of_a_sweep_is_checked_only_if_it_is_retried(monkeypatch):
    scene = Scene("local", monkeypatch)
    scene.use_gang(4, gpus=1)
    scene.record_start()
    monkeypatch.setattr("tokenmill.api.admission.excused_jobs", lambda _: {"gang"})
    assert not scene.check().refusals
    assert scene.check(retry_failed=True).refusals


def test_live_driver_is_a_note_in_a_dry_run_and_hides_no_other_refusal_of_a_run(monkeypatch, capsys):
    scene = Scene("slurm", monkeypatch)
    another_driver(scene)
    scene.start(dry_run=True)
    assert "note: another driver is working on this run" in capsys.readouterr().err
    changed_script_that_is_still_queued(scene)
    driver_refusal, script_refusal = scene.check().refusals
    assert "another driver" in driver_refusal.what
    assert "still queued" in script_refusal.what


@pytest.mark.parametrize("executor", ON_SLURM)
def test_dry_run_stores_no_token_of_the_shell(executor, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path.cwd() / "cache"))
    monkeypatch.setenv("HF_TOKEN", "hf_0123456789")
    Scene(executor, monkeypatch).start(dry_run=True)
    assert not list(Path.cwd().rglob("HF_TOKEN*"))


@pytest.mark.parametrize(
    ("url", "site", "named"),
    [
        ("s3://bucket/texts", {}, ["AWS_SECRET_ACCESS_KEY"]),
        ("s3://bucket/texts", {"environment": ["PATH"]}, ["AWS_SECRET_ACCESS_KEY"]),
        ("s3://bucket/texts", {"secrets": {"AWS_SECRET_ACCESS_KEY": "/key"}}, []),
        ("s3://bucket/texts", {"setup": ["export AWS_SECRET_ACCESS_KEY=$(cat key)"]}, []),
        ("s3://bucket/texts", {"flags": {"export": "ALL"}}, []),
        ("/data/texts", {}, []),
    ],
)
def test_run_on_slurm_passes_the_s3_endpoint_and_warns_of_missing_keys(url, site, named, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_S3"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "key-of-this-test")
    scene = Scene("slurm", monkeypatch)
    scene.use_site(**site)
    recipe = replace(make_recipe(*scene.jobs), inputs={"texts": (url,)})
    executor = make_executor(PlacementOptions(**scene.placement), only_look=True)
    check = executor.check_run(RunRequest(recipe=recipe, run_url=storage.absolute("run"), jobs=recipe.jobs))
    assert re.findall(r"AWS_\w+", " ".join(check.warnings)) == named
    assert "key-of-this-test" not in " ".join(check.warnings)
    assert "AWS_ENDPOINT_URL" in executor.site.environment


def test_new_map_is_checked_by_its_executor_once(monkeypatch):
    requests = []

    def note_request(_, request):
        requests.append(request)
        return RunCheck()

    monkeypatch.setattr(executor_class("local"), "check_run", note_request)
    assert list(tokenmill.map(abs, [-1], run_dir="run", executor="local", quiet=True)) == [1]
    assert len(requests) == 1


def test_smoke_test_is_not_refused_for_the_gpus_of_this_machine(monkeypatch):
    scene = Scene("processes", monkeypatch)
    scene.use_gang(4, gpus=1)
    executor = make_executor(PlacementOptions())
    options = AdmissionOptions(is_smoke_test=True)
    assert not check_run(make_recipe(*scene.jobs), "run", executor, options, is_dry_run=True).refusals


def test_executor_without_check_run_gets_the_checks_that_hold_for_all():
    executor = BlockingExecutor()
    executor.name = "mine"
    recipe = make_recipe(make_job(Path.cwd(), "a"))
    assert not check_run(recipe, "run", executor, AdmissionOptions(), is_dry_run=False).refusals
    assert check_run(recipe, "run", executor, AdmissionOptions(detach=True), is_dry_run=False).refusals


def test_refused_map_leaves_no_folder():
    with pytest.raises(TokenmillError, match="--detach needs"):
        tokenmill.map(abs, [1], run_dir="run", detach=True, quiet=True)
    assert not Path("run").exists()
