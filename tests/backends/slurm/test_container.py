"""Workers in containers: site options, batch scripts, and runs with fake container runtimes."""

import os
import re
import shlex
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from tokenmill.api.admission import AdmissionOptions, check_run
from tokenmill.backends.slurm.controller import Controller, controller_script
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.config.values import build
from tokenmill.errors import ConfigError, SubmissionError
from tokenmill.executors import worker
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.control.preview import preview_recipe
from tokenmill.executors.launch import Launch
from tokenmill.executors.sites.container import Container
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import GangPart, Job, Recipe, Resources
from tokenmill.run_folder.reading import folders_of

PYXIS_FLAGS = re.compile(
    r"--container-(image=.+|mounts=/[^:,\s]+:/[^:,\s]+(:[^:,]+)?(,/[^:,\s]+:/[^:,\s]+(:[^:,]+)?)*|workdir=/.*"
    r"|name=.+|save=.+|env=\w+(,\w+)*|writable|readonly|entrypoint-log)"
    r"|--(no-)?container-(mount-home|remap-root|entrypoint)"
)
"""The flags in the README of NVIDIA/pyxis, with the forms of their values."""
APPTAINER = """#!/bin/bash
printf '%s\\n' "$@" >"$0.args"
[[ $1 == exec ]] || exit 255; shift
while [[ $1 == -* ]]; do
  case $1 in --bind) [[ -e ${2%%:*} ]] || exit 255;; --pwd) cd "$2";; *) exit 255;; esac
  shift 2
done
. "$1"; shift  # the image sets variables
for name in ${!APPTAINERENV_*}; do export "${name#APPTAINERENV_}=${!name}"; done
exec "$@"
"""
SRUN = """#!/bin/bash
while [[ $1 == -* ]]; do shift; done
exec "$@"
"""
ENTRY = """
import dataclasses, os, pathlib, time
from tokenmill.run_folder.jobs.job import Task, TaskStopped

@dataclasses.dataclass(frozen=True)
class Config:
    waits: bool = False

def run(config: Config, task: Task) -> None:
    if config.waits:
        pathlib.Path("waits").touch()
        while not task.stop_requested():
            time.sleep(0.01)
        raise TaskStopped
    values = [os.environ.get(name, "") for name in ("NOTE", "IMAGE", "NUMBA_CACHE_DIR")]
    with task.output("seen/variables.txt") as file:
        file.write("|".join(values).encode())
"""
"""Found only by the driver, which freezes it."""
NOTE = "two words, $(and) 'more'"
ARRAY = Job(name="j", entry="own_entry.run")
GANG = replace(ARRAY, layout="gang", resources=Resources(tasks=1))
PARTS = Resources(tasks=3, parts=(GangPart(ranks=1), GangPart(ranks=2, gpus=1)))


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory, with an entry, an image, and a program ``apptainer`` on PATH."""
    folder = tmp_path.resolve() / "here"
    (folder / "bin").mkdir(parents=True)
    program(folder / "bin/apptainer", APPTAINER)
    (folder / "own_entry.py").write_text(ENTRY)
    (folder / "my image.sif").write_text("export IMAGE=yes NOTE=of-the-image\n")
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setenv("PATH", f"{folder}/bin:{os.environ['PATH']}")
    monkeypatch.setenv("HOME", str(folder))
    monkeypatch.setenv("PYTHONPATH", str(Path(worker.__file__).parents[2]))
    return folder


def program(path: Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o755)


def site_with(here: Path, runtime: Any, **values: Any) -> Site:
    container = Container(
        runtime=runtime, **{"image": f"{here}/my image.sif", "python": sys.executable} | values
    )
    return Site(
        name="s",
        container=container,
        environment=("PATH", "PYTHONPATH"),
        variables={"NOTE": NOTE},
        max_array_size=10,
        poll_seconds=0.02,
        settle_seconds=0.0,
    )


def recipe_of(job: Job, here: Path) -> Recipe:
    job = replace(job, inputs={"text": "text"})
    return Recipe(name="r", inputs={"text": (f"{here}/own_entry.py",)}, jobs=(job,))


def script_of(job: Job, site: Site, here: Path) -> str:
    [preview] = preview_recipe(recipe_of(job, here), f"{here}/../run", SlurmExecutor(site, only_look=True))
    return preview.scripts[0]


def commands_of(job: Job, site: Site, here: Path) -> list[list[str]]:
    """Words of the script's last line, by component."""
    return [shlex.split(part) for part in script_of(job, site, here).splitlines()[-1].split(" : ")]


@pytest.mark.parametrize("job", [ARRAY, GANG, replace(GANG, resources=PARTS)], ids=["array", "gang", "parts"])
def test_pyxis_container_flags_are_passed_to_srun_and_not_to_sbatch(job: Job, here: Path) -> None:
    site = site_with(here, "pyxis", mounts=("/raid", "/a:/b:ro"), args=("--container-writable",))
    script, commands = script_of(job, site, here), commands_of(job, site, here)
    assert "#SBATCH --container" not in script
    assert "#SBATCH --signal=USR1@90\n" in script  # with B: it would not reach the step
    assert commands[0][:2] == ["exec", "srun"]
    mounts = [*sorted([str(here), str(here.parent / "run"), os.environ["PYTHONPATH"]]), "/raid"]
    for words in commands:
        flags = [word for word in words[: words.index(sys.executable)] if "container" in word.split("=")[0]]
        assert all(map(PYXIS_FLAGS.fullmatch, flags))
        assert flags == [
            f"--container-image={here}/my image.sif",
            f"--container-mounts={','.join(f'{path}:{path}' for path in mounts)},/a:/b:ro",
            f"--container-workdir={here}",
            "--container-env=PYTHONPATH,NOTE",
            "--container-mount-home",
            "--container-writable",
        ]


def test_site_container_args_override_the_default_pyxis_flags(here: Path) -> None:
    site = site_with(here, "pyxis", args=("--no-container-mount-home", "--container-workdir=/w"))
    [words] = commands_of(ARRAY, replace(site, srun_args=("--cpu-bind=cores",)), here)
    assert [word for word in words if re.match("--.*(home|workdir|cpu-bind)", word.split("=")[0])] == [
        "--no-container-mount-home",
        "--container-workdir=/w",
    ]


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("runtime", "values", "mark"),
    [
        ("apptainer", {}, "--nv"),
        ("singularity", {"gpu_args": ("--rocm",)}, "--rocm"),
        ("prefix", {"prefix": ("podman-hpc", "run"), "gpu_args": ("--gpu",)}, "--gpu"),
        ("pyxis", {}, "--export=ALL,NVIDIA_VISIBLE_DEVICES=all"),
    ],
)
def test_container_gpu_flag_is_passed_only_for_tasks_with_gpus(
    runtime: str, values: dict[str, Any], mark: str, here: Path
) -> None:
    site = site_with(here, runtime, **values)

    def marked(job: Job, site: Site) -> list[bool]:
        return [mark in words for words in commands_of(job, site, here)]

    assert marked(replace(GANG, resources=PARTS), site) == [False, True]
    assert marked(ARRAY, site) == [False]
    assert marked(replace(ARRAY, resources=Resources(gpus=1)), site) == [True]
    assert marked(ARRAY, replace(site, flags={"gres": "gpu:4"})) == [True]
    assert ("NVIDIA_VISIBLE_DEVICES=void" in script_of(ARRAY, site, here)) == (runtime == "pyxis")


def test_only_site_variables_can_set_nvidia_visible_devices_for_pyxis(here: Path) -> None:
    site = site_with(here, "pyxis")
    assert "\nunset NVIDIA_VISIBLE_DEVICES\n" in script_of(ARRAY, site, here)  # srun would prefer a module's
    script = script_of(ARRAY, replace(site, variables={"NVIDIA_VISIBLE_DEVICES": "0"}), here)
    assert re.findall(r"\w+ NVIDIA_VISIBLE_DEVICES\S*|--export=ALL\S*", script) == [
        "export NVIDIA_VISIBLE_DEVICES=0",
        "--export=ALL",
    ]


def test_prefix_container_runtime_uses_its_configured_mount_and_workdir_options(
    here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONPATH")
    options = {"mount_option": "--bind", "workdir_option": "--cd", "args": ("--write",), "image": "x:1"}
    [words] = commands_of(ARRAY, site_with(here, "prefix", prefix=("ch-run",), **options), here)
    run = here.parent / "run"
    mounts = ["--bind", f"{here}:{here}", "--bind", f"{run}:{run}"]
    assert words[: words.index("-P")] == [
        "exec",
        "ch-run",
        *mounts,
        "--cd",
        str(here),
        "--write",
        "x:1",
        sys.executable,
    ]


def test_controller_job_runs_on_the_host_outside_the_container(here: Path) -> None:
    executor = SlurmExecutor(replace(site_with(here, "pyxis"), python="/host/python"))
    script = controller_script(Controller(run_url="/run", kind="job", token="0" * 8), executor, [])
    assert "exec /host/python -P -u -m tokenmill.cli drive" in script
    assert "container" not in script


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        (
            {"python": "apptainer exec --nv '/my images/a.sif' python"},
            Container(runtime="apptainer", image="/my images/a.sif", python="python"),
        ),
        (
            {"python": "/bin/singularity exec -B /a docker://a python3"},
            Container(
                runtime="singularity", image="docker://a", prefix=("/bin/singularity", "exec", "-B", "/a")
            ),
        ),
        (
            {"python": "podman run --rm a:1 python3"},
            Container(runtime="prefix", image="a:1", prefix=("podman", "run", "--rm")),
        ),
        (
            {
                "flags": {
                    "container_image": "nvcr.io#nvidia/pytorch:25.04",
                    "container-writable": True,
                    "mem": "1G",
                }
            },
            Container(runtime="pyxis", image="nvcr.io#nvidia/pytorch:25.04", args=("--container-writable",)),
        ),
        (
            {"srun_args": ["--container-image", "/a.sqsh", "--container-mounts=/a:/b,/c"], "python": "/py"},
            Container(runtime="pyxis", image="/a.sqsh", mounts=("/a:/b", "/c"), python="/py"),
        ),
    ],
)
def test_other_ways_of_configuring_a_container_suggest_the_equivalent_container_key(
    values: dict[str, Any], expected: Container, monkeypatch
) -> None:
    said = []
    monkeypatch.setattr("tokenmill.backends.slurm.executor.warn_once", said.append)
    if values.keys() == {"python"}:
        with pytest.raises(ConfigError, match="container") as caught:
            build(Site, {"name": "s", **values}, "s.yaml")
        said.append(caught.value.fix)
    else:  # a site of an earlier release keeps working
        SlurmExecutor(build(Site, {"name": "s", **values}, "s.yaml"))
    typed = yaml.safe_load(said[0].splitlines()[-1])
    assert build(Site, {"name": "s", **typed}, "s.yaml").container == expected


def test_python_path_with_spaces_is_not_mistaken_for_a_container_command() -> None:
    assert Site(name="s", python="/my own tools/python").container is None


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"runtime": "pyxys"}, "did you mean 'pyxis'"),
        ({"image": "a.sqsh"}, "needs an absolute path"),
        ({"image": ""}, "needs an absolute path"),
        ({"runtime": "prefix"}, "the command that starts the container is missing"),
        ({"prefix": ["enroot"]}, "pyxis does not accept a prefix"),
        ({"args": ["--container-mounts=/a"]}, r"as container\.mounts"),
        ({"mounts": ["/a,/b"]}, "cannot mount"),
        ({"mounts": ["/a:/a,/b:/b"]}, "cannot mount"),
        ({"mounts": ["/a b"]}, "cannot mount"),
    ],
)
def test_invalid_container_options_are_rejected(values: dict[str, Any], message: str) -> None:
    container = {"runtime": "pyxis", "image": "/a.sqsh"} | values
    with pytest.raises(ConfigError, match=message):
        build(Site, {"name": "s", "container": container}, "s.yaml")


def start(job: Job, site: Site, here: Path) -> tuple[Launch, "subprocess.Popen[str]"]:
    """Run the batch script of a job's first task as SLURM would."""
    program(here / "bin/srun", SRUN)
    program(here / "bin/sbatch", "#!/bin/bash\necho Submitted batch job 7\n")
    recipe, run = recipe_of(job, here), f"{here}/run, 1"
    nodes = lay_out(recipe, run)
    write_run(recipe, run, nodes)
    launch = Launch(token="0" * 8, folder=nodes["j"].folder, num_tasks=1)
    SlurmExecutor(site).launch(launch)
    script = Path(launch.url, "chunk0.sbatch").read_text()
    task = {"SLURM_PROCID": "0", "SLURM_NTASKS": "1", "SLURM_LOCALID": "0"}
    task["PYTHONPATH"] = f"{os.environ['PYTHONPATH']}:{here}"  # no driver has frozen the entry
    with open(f"{launch.url}/chunk0.1.out", "w", encoding="utf-8") as log:
        return launch, subprocess.Popen(
            ["/bin/bash", "-c", script], env=os.environ | task, stdout=log, stderr=log, text=True
        )


@pytest.mark.slow_except("array", "pyxis")
@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("runtime", "job", "number"),
    [
        ("apptainer", ARRAY, signal.SIGUSR1),
        ("apptainer", GANG, signal.SIGTERM),
        ("apptainer", GANG, signal.SIGWINCH),
        ("pyxis", ARRAY, signal.SIGUSR1),
    ],
    ids=["array", "gang", "notice", "pyxis"],
)
def test_stop_signals_reach_the_worker_inside_a_container(
    runtime: str, job: Job, number: int, here: Path
) -> None:
    launch, process = start(replace(job, config={"waits": True}), site_with(here, runtime), here)
    while not (here / "waits").exists() and process.poll() is None:
        time.sleep(0.01)
    process.send_signal(number)
    assert process.wait() == worker.EXIT_STOPPED
    assert [record["outcome"] for record in launch.folder.attempts()] == ["stopped"]


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("python", "num_launches", "message"),
    [
        ('exec {python} -I -S "$@"', 1, "the image has no tokenmill"),
        ('exec {python} "$@" --code 0123456789ab', 1, "the image has another version of tokenmill"),
        ("echo 'worker: error: unrecognized arguments: --code 1'; exit 2", 1, "another version of tokenmill"),
        ("echo \"srun: unrecognized option '--container-image=a'\"; exit 255", 1, "does not know the flags"),
        ("echo 'slurmstepd: error: pyxis: failed to import docker image'; exit 1", 2, "was not found"),
        (
            "echo 'FATAL:   \"python3\": executable file not found in $PATH'; exit 255",
            2,
            "missing in the image",
        ),
        ("echo 'FATAL:   container creation failed: mount /a'; exit 255", 2, "does not start"),
    ],
    ids=["none", "other", "earlier", "no-pyxis", "pull", "no-python", "mount"],
)
def test_a_container_that_starts_no_worker_is_not_launched_again(
    python: str, num_launches: int, message: str, here: Path
) -> None:
    program(here / "python", f"#!/bin/bash\n{python.format(python=sys.executable)}\n")
    site = site_with(here, "apptainer", python=f"{here}/python")
    launch, process = start(ARRAY, site, here)
    assert process.wait() != 0
    if num_launches == 2:  # one node may be at fault
        second = replace(launch, token="1" * 8)
        SlurmExecutor(site).launch(second)
        Path(second.url, "chunk0.7.out").write_bytes(Path(launch.url, "chunk0.1.out").read_bytes())
    with pytest.raises(SubmissionError, match=message) as caught:
        SlurmExecutor(site).launch(replace(launch, token="2" * 8))
    assert caught.value.fix.endswith("tokenmill resume")
    assert len(launch.folder.launch_order()) == num_launches


@pytest.mark.not_quick
def test_apptainer_squashfuse_process_survives_usr1_and_term_signals(here: Path) -> None:
    site = site_with(here, "apptainer")
    assert f"#SBATCH --signal={signal.SIGWINCH.value}@90\n" in script_of(GANG, site, here)
    assert "#SBATCH --signal=B:USR1@90\n" in script_of(ARRAY, site, here)
    program(here / "bin/squashfuse_ll", '#!/bin/sh\nkill -USR1 $$; kill -TERM $$; echo "serves $1"\n')
    program(here / "bin/apptainer", "#!/bin/sh\nexec env -i \"$(command -v squashfuse_ll)\" 'my image'\n")
    launch, process = start(GANG, site, here)
    assert (process.wait(), launch.folder.output_tail(launch.token)) == (0, "serves my image")


def test_image_on_nodes_is_checked_by_the_batch_script_on_the_node(here: Path) -> None:
    site = site_with(here, "pyxis", image=f"{here}/gone $(x).sqsh", image_on_nodes=True)
    launch, process = start(ARRAY, site, here)
    assert process.wait() == 1
    assert launch.folder.output_tail(launch.token).endswith(
        f"no such image on this node: {here}/gone $(x).sqsh"
    )


@pytest.mark.not_quick
@pytest.mark.usefixtures("fake_slurm")
def test_missing_container_image_blocks_submission_until_it_exists(here: Path) -> None:
    recipe, run = recipe_of(ARRAY, here), f"{here}/../runs/a b"
    site = site_with(here, "apptainer", image=f"{here}/later.sif")
    check = check_run(recipe, run, SlurmExecutor(site, only_look=True), AdmissionOptions(), is_dry_run=True)
    assert [error.what for error in check.refusals] == ["the container image was not found"]
    with pytest.raises(SubmissionError, match="the container image was not found") as caught:
        run_recipe(recipe, run, SlurmExecutor(site))
    assert (caught.value.got, folders_of(run)["j"].launch_order()) == (f"{here}/later.sif", [])

    (here / "my image.sif").rename(here / "later.sif")
    [status] = run_recipe(recipe, run, SlurmExecutor(site))
    assert status.state == "complete"
    seen = Path(run, "latest/j/seen")
    kernels = f"{here}/.cache/tokenmill/kernels"
    assert [path.read_text() for path in seen.iterdir()] == [f"{NOTE}|yes|{kernels}"]
    assert (
        f"{here.parent}/runs/a b:{here.parent}/runs/a b"
        in (here / "bin/apptainer.args").read_text().splitlines()
    )
