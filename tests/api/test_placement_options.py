"""The options of sbatch on the command line, and the checks of what a job asks for."""

import json
import shlex
import shutil
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from sharing_jobs import make_job, make_recipe
from typer.testing import CliRunner

import tokenmill
from tokenmill import recipes
from tokenmill.api.placement import (
    PlacementOptions,
    load_placement,
    make_executor,
    save_placement,
    use_frozen_code,
)
from tokenmill.api.run_secrets import with_secrets
from tokenmill.api.saved_command import describe_command
from tokenmill.api.threads import choose_threads
from tokenmill.backends.slurm.scripts.request import part_flags
from tokenmill.cli import app
from tokenmill.cli.resources import ResourceOptions, with_resources
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.idle_gpus import check_gpus_per_task
from tokenmill.executors.sites.command_line import with_options
from tokenmill.executors.sites.conflicts import describe_conflicts, refuse_overruled_gpu_type
from tokenmill.executors.sites.section import SiteSection
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import GangPart, Job, Resources
from tokenmill.run_folder.jobs.kinds import JobKind

OPTIONS = {"account": "lab", "partition": "gpu", "qos": "high", "constraint": "ib", "reservation": "class"}
WORDS = "-A lab -p gpu -q high -C ib --reservation class"
RUN = "run words.yaml --run-dir run --set lines=lines.jsonl"
GANG = Job(
    name="train",
    entry="a.b",
    layout="gang",
    resources=Resources(tasks=8, gpus=1, cpus=4, memory_bytes=2**33, time_seconds=7200),
)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copy(Path(__file__).parents[1] / "support/words.yaml", ".")
    Path("lines.jsonl").write_text("a line\n")
    Path("lab.yaml").write_text("partition: main\nflags: {time: 04:00:00}\n")


def invoke(line, code=0):
    result = CliRunner().invoke(app, shlex.split(line))
    assert result.exit_code == code, result.output
    return result.output


def has_options(script, **changes):
    return all(
        f"#SBATCH --{name}={value}\n" in script for name, value in (OPTIONS | changes).items() if value
    )


@pytest.mark.not_quick
@pytest.mark.parametrize("options", [{"executor": "slurm"}, {"site": "lab.yaml"}, OPTIONS])
def test_slurm_plan_works_without_executor_option_site_or_installed_slurm(options, monkeypatch):
    monkeypatch.setenv("PATH", "")
    plan = tokenmill.plan("words.yaml", "run", overrides=["lines=lines.jsonl"], **options)
    script = plan.jobs["split"].scripts[0]
    assert "#SBATCH" in script
    assert ("#SBATCH --partition=main\n" in script) == ("site" in options)
    assert has_options(script) == (options == OPTIONS)


@pytest.mark.not_quick
@pytest.mark.parametrize("command", [RUN, "doctor --gpus-per-node 2", "serve ."])
def test_commands_pass_sbatch_options_into_the_batch_script(command, monkeypatch):
    monkeypatch.setenv("PATH", "")
    assert has_options(invoke(f"{command} {WORDS} --dry-run"))


def test_sbatch_option_without_a_value_does_not_swallow_the_next_option():
    assert "--quiet" in invoke(f"{RUN} -q --dry-run", 1)


def test_command_line_sbatch_options_override_all_site_sections_and_keep_other_settings():
    other = SiteSection(partition="x", account="x", flags=dict.fromkeys(OPTIONS, "x"), cores_per_node=2)
    written = Site(
        name="lab",
        partition="cpu",
        flags={"gres": "gpu:4", "qos": ""},
        gpu_jobs=SiteSection(partition="gpu", cores_per_node=64),
        controllers=other,
        sections={"other": other},
    )
    site = with_options(written, OPTIONS)
    for flat in (*site.job_sites(), site.for_controller().for_controller()):
        assert part_flags({}, GangPart(ranks=1), flat).items() >= OPTIONS.items()
        assert flat.cores_per_node == 64
    assert ["gres" in site.for_kind(has_gpus=kind).flags for kind in (False, True)] == [False, True]
    assert with_options(written, {"partition": "new"}).for_kind(has_gpus=True).cores_per_node == 0
    [warning] = describe_conflicts([GANG, Job(name="tokens", entry="a.b")], site)
    assert "also applies to the jobs without GPUs (tokens)" in warning


@pytest.mark.parametrize(
    ("saved", "given", "expected"),
    [
        ({"workers": 2}, {"site": "lab.yaml"}, ("slurm", "lab.yaml", {})),
        ({"executor": "allocation"}, {"site": "lab.yaml"}, ("allocation", "lab.yaml", {})),
        ({"executor": "allocation", "site": "lab.yaml"}, {"qos": "a"}, ("slurm", "lab.yaml", {"qos": "a"})),
        ({"site": "lab.yaml", **OPTIONS}, {"executor": "slurm"}, ("slurm", "lab.yaml", OPTIONS)),
        (OPTIONS, {"qos": ""}, ("slurm", "", OPTIONS | {"qos": ""})),
        (OPTIONS, {"executor": "local"}, ("local", "", {})),
    ],
)
def test_given_placement_options_are_merged_with_the_saved_ones(saved, given, expected):
    save_placement("run", PlacementOptions(**saved))
    # Older frozen code refuses any other key.
    assert json.loads(Path("run/placement.json").read_text()).keys() == {"executor", "site", "workers"}
    chosen = load_placement("run", PlacementOptions(**given))
    assert (chosen.executor, Path(chosen.site).name, chosen.sbatch_options) == expected
    assert chosen.workers == 0


@pytest.mark.not_quick
def test_resume_reuses_saved_sbatch_options_and_the_frozen_code_of_the_run(fake_slurm, monkeypatch, caplog):
    fake_slurm.configure(max_running=0)
    invoke(f"{RUN} -A lab -p gpu -q high -C ib --controller gate")  # the fake SLURM has no reservations
    first = set(Path("run").rglob("*.sbatch"))
    assert {path.name for path in first} == {"chunk0.sbatch", "controller.sbatch"}
    assert all(has_options(path.read_text(), reservation="") for path in first)
    invoke("cancel run")
    restart = mock.Mock()
    monkeypatch.setattr("tokenmill.api.placement.restart_frozen", restart)
    assert "the change of --account" in invoke("resume run -A other --controller gate") + caplog.text
    restart.assert_called_once()
    later = set(Path("run").rglob("*.sbatch")) - first
    assert {has_options(path.read_text(), account="other", reservation="") for path in later} == {True}


@pytest.mark.parametrize(
    ("flag", "same", "other"),
    [
        ("time", "02:00:00", "UNLIMITED"),
        ("mem", "64G", "8G"),
        ("mem", "0", "100"),
        ("mem_per_cpu", "2G", "8G"),
        ("mem-per-gpu", "8192", "1G"),
        ("cpus-per-task", "4", "8"),
        ("cpus-per-gpu", "4", "1"),
        ("gres", "gpu:a100:4,tmp:3", "gpu:6"),
        ("gres", "gpumem:3", "gpu:16"),
        ("gpus-per-task", "1", "4"),
        ("gpus", "8", "4"),
        ("ntasks", "8", "4"),
    ],
)
def test_site_flag_that_overrides_a_job_resource_request_causes_a_warning(flag, same, other):
    assert describe_conflicts([GANG], Site(name="lab", flags={flag: same})) == []
    [warning] = describe_conflicts([GANG], Site(name="lab", gpu_jobs=SiteSection(flags={flag: other})))
    assert f'"{other}"` of site lab replaces the request of train' in warning


@pytest.mark.not_quick
@pytest.mark.parametrize("time", ["1h", "1-00:00:00"])
def test_planned_core_hours_use_the_time_limit_in_the_batch_script(time, monkeypatch):
    monkeypatch.setenv("PATH", "")
    overrides = ["lines=lines.jsonl", f"split.time_seconds={time}"]
    plan = tokenmill.plan("words.yaml", "run", overrides=overrides, site="lab.yaml")
    assert plan.jobs["split"].core_hours == 4 * plan.jobs["split"].tasks
    assert any("replaces the request of split" in line for line in plan.summary["warnings"])


def test_gpu_type_is_refused_unless_the_gpu_flag_of_the_site_has_that_type():
    site = Site(name="lab", flags={"gres": "gpu:a100:4"})
    refuse_overruled_gpu_type([GANG], with_options(site, {"gpu_type": "a100"}))
    with pytest.raises(ConfigError, match="would replace --gpu-type"):
        refuse_overruled_gpu_type([GANG], with_options(site, {"gpu_type": "h100"}))


def test_time_of_an_evaluation_or_server_is_refused_if_the_site_would_replace_it():
    placement = PlacementOptions(site="lab.yaml")
    ResourceOptions(time="240", mem="8G").check_site(placement, has_gpus=True)
    with pytest.raises(ConfigError, match="would replace --time"):
        ResourceOptions(time="12:00:00").check_site(placement, has_gpus=True)


def test_multi_rank_job_with_idle_gpus_gets_a_warning():
    kind = JobKind(role="sft", is_built_in=True)
    job = replace(GANG, resources=Resources(tasks=2, gpus=4), declared_kind=kind)
    [warning] = check_gpus_per_task(job)
    assert "3 would be idle: to use 8 GPUs, write --gpus 8" in warning
    assert check_gpus_per_task(replace(job, declared_kind=JobKind(role="sft"))) == []
    parts = Resources(tasks=2, parts=(GangPart(ranks=1), GangPart(ranks=1, gpus=2)))
    [warning] = check_gpus_per_task(replace(job, resources=parts))
    assert "parts" in warning


@pytest.mark.parametrize(
    ("role", "config", "is_idle"),
    [
        ("evaluation", {}, True),
        ("batch_generation", {"engine": {"tp": 2}}, True),
        ("batch_generation", {"engine": {"tp": 4}}, False),
        ("batch_generation", {"server": {"command": "vllm"}}, False),
        ("sampler", {"definition": {}}, True),
        ("sampler", {"definition": {"config": {"rollouts": {"sampler": "vllm"}}}}, False),
        ("server", {}, False),
    ],
)
def test_array_job_with_idle_gpus_gets_a_warning(role, config, is_idle):
    kind = JobKind(role=role, is_built_in=True)
    job = Job(name="a", entry="a.b", config=config, resources=Resources(gpus=4), declared_kind=kind)
    assert bool(check_gpus_per_task(job)) == is_idle


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("config", "overrides", "threads"),
    [
        ("{}  # num_threads: 1, threads: 1", ["inputs.model=num_threads"], {4}),
        ("{num_threads: 1}", [], {0}),
        ("{}", ["jobs.sft.config+={num_threads: 1}"], {0}),
        ("{num_threads: 1}", ["sweep.jobs.sft.config.seed=[1, 2]"], {0}),
        ("{}", ["jobs.sft.resources.threads=3", "sweep.jobs.sft.config.seed=[1, 2]"], {3}),
    ],
)
def test_threads_are_chosen_automatically_unless_the_job_itself_sets_them(config, overrides, threads):
    entry = recipes.load_recipe("sft", need_inputs=False).jobs[-1].entry
    Path("own.yaml").write_text(
        "name: own\ninputs: {model: null, rows: null}\njobs:\n  sft:\n    layout: gang\n"
        f"    entry: {entry}\n    inputs: {{checkpoint: model, tokenizer: model, examples: rows}}\n"
        f"    config: {config}\n"
    )
    recipe = recipes.load_recipe("own.yaml", overrides, need_inputs=False)
    chosen = choose_threads(recipe, "run", describe_command("own.yaml", overrides), 4)
    assert {job.resources.threads for job in chosen.jobs if job.entry == entry} == threads


def test_batch_script_exports_pythonpath_when_no_site_is_given(monkeypatch):
    monkeypatch.setenv("PATH", "")
    plan = tokenmill.plan("words.yaml", "run", overrides=["lines=lines.jsonl"], partition="cpu")
    [line] = [line for line in plan.jobs["split"].scripts[0].splitlines() if "#SBATCH --export" in line]
    assert "PYTHONPATH" in line.split(",")


def test_hf_token_path_containing_a_variable_passes_the_secrets_check(tmp_path, monkeypatch):
    monkeypatch.setenv("SCRATCH", str(tmp_path))
    Path("lab.yaml").write_text("variables: {HF_TOKEN_PATH: $SCRATCH/token}")
    Path("token").touch()
    executor = make_executor(PlacementOptions(site="lab.yaml"), only_look=True)
    assert with_secrets(recipes.load_recipe("words.yaml", need_inputs=False), executor)


@pytest.mark.parametrize("shape", [{"ntasks-per-node": "4"}, {"nodes": "2"}, {"ntasks": "4"}])
@pytest.mark.parametrize(("gpus", "num_warnings"), [(4, 1), (8, 0)])
def test_gres_conflict_check_uses_the_tasks_per_node_of_the_batch_script(shape, gpus, num_warnings):
    job = replace(GANG, resources=replace(GANG.resources, tasks_per_node=8))
    site = Site(name="lab", flags={**shape, "gres": f"gpu:{gpus}"})
    assert len(describe_conflicts([job], site)) == num_warnings


@pytest.mark.not_quick
def test_resume_refuses_overridden_time_and_passes_site_once_to_frozen_code(fake_slurm, monkeypatch):
    fake_slurm.configure(max_running=0)
    Path("lab.yaml").write_text("flags: {time: 00:30:00}\n")
    invoke(f"{RUN} --site lab.yaml --detach")
    invoke("cancel run")
    assert "would replace --time" in invoke("resume run --time 12:00:00 --detach --quiet", code=1)
    restart = mock.Mock()
    monkeypatch.setattr("os.execve", restart)
    for typed in (["--site", "lab.yaml"], ["--site=lab.yaml"]):
        monkeypatch.setattr("sys.argv", ["tokenmill", "resume", "run", *typed, "--detach"])
        use_frozen_code("run", PlacementOptions(site="lab.yaml"), "resume")
        assert restart.call_args.args[1][-4:] == ["run", "--detach", "--site", f"{Path.cwd()}/lab.yaml"]


def test_options_assume_the_hardware_of_their_gpu_type(tmp_path):
    recipe = make_recipe(make_job(tmp_path, "a", resources={"gpus": 1}))
    assert PlacementOptions(gpu_type="h100").assume_hardware(recipe).hardware
    assert PlacementOptions().assume_hardware(recipe) is recipe


def test_set_option_that_contradicts_a_resource_flag_is_refused():
    limits = {"time_seconds": 60}
    with_resources("benchmarks", limits, ["jobs.report.resources.time_seconds=90"])
    with pytest.raises(ConfigError, match="same resource"):
        with_resources("benchmarks", limits, ["benchmarks.resources.time_seconds=90"])
