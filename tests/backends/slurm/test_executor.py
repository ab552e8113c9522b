"""Batch scripts compared with golden files, and the handling of SLURM's responses."""

import dataclasses
import getpass
import json
import os
import sys
from pathlib import Path

import pytest

from tokenmill.backends.slurm import executor as slurm
from tokenmill.backends.slurm.commands import client as slurm_client
from tokenmill.backends.slurm.scripts.script import ALLOWED, batch_script, chunks_of
from tokenmill.base.system import start_time
from tokenmill.errors import ConfigError, SubmissionError
from tokenmill.executors.control.preview import PREVIEW_TOKEN
from tokenmill.executors.launch import Launch
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.graph import identity_of
from tokenmill.run_folder.jobs.job import GangPart, Job, Resources

GOLDEN = Path(__file__).parent / "golden"
SITE = Site(
    name="golden",
    partition="cpu",
    gpu_partition="gpu",
    account="lab",
    environment=("HF_HOME",),
    variables={"OMP_NUM_THREADS": "1", "NOTE": "two words"},
    setup=("module load python/3.11",),
    python="/opt/python/bin/python",
    srun_args=("--mpi=none",),
    flags={"exclude": "n7"},
    max_array_size=11,
)


class NoFolder:
    """A job's folder that holds a job and nothing else."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.run_url = "/scratch/run 1/100%"
        self.url = f"{self.run_url}/jobs/{job.name}-0123456789"

    def at(self, *parts: str) -> str:
        return "/".join([self.url, *parts])

    def intent(self, launch: str) -> dict[str, str]:
        return {"executor": "slurm", "owner": getpass.getuser(), "name_prefix": "web."}


def launch_of(job: Job, tasks: int) -> Launch:
    return Launch(token=PREVIEW_TOKEN, folder=NoFolder(job), num_tasks=tasks)  # type: ignore[arg-type]


ARRAY = Job(name="filter", entry="x.y", resources=Resources(tasks=16, cpus=2, memory_bytes=4_000_000_000))
GANG = Job(
    name="train",
    entry="x.y",
    layout="gang",
    resources=Resources(tasks=4, cpus=8, gpus=1, memory_bytes=64_000_000_000, time_seconds=86_400),
)
PARTS = (
    GangPart(ranks=1, cpus=4, memory_bytes=16_000_000_000, constraint="bigmem"),
    GangPart(ranks=3, cpus=8, gpus=1, memory_bytes=64_000_000_000),
)
UNEVEN = Job(
    name="train",
    entry="x.y",
    layout="gang",
    resources=Resources(tasks=4, time_seconds=86_400, segments=3, parts=PARTS),
)


@pytest.mark.parametrize(
    ("name", "job", "tasks", "chunk", "parents"),
    [
        ("array_first_chunk", ARRAY, 16, 0, ()),
        ("array_second_chunk", ARRAY, 16, 1, ("41", "42")),
        ("gang", GANG, 4, 0, ("43",)),
        ("gang_of_parts_second_segment", UNEVEN, 4, 1, ("43",)),
    ],
)
def test_batch_scripts_match_their_golden_files(
    name: str, job: Job, tasks: int, chunk: int, parents: tuple[str, ...], request: pytest.FixtureRequest
) -> None:
    launch = launch_of(job, tasks)
    chunks = chunks_of(launch, 11)
    previous = "44" if chunks[chunk].segment else ""
    script = batch_script(launch, chunks[chunk], SITE, parents, previous)
    path = GOLDEN / f"{name}.sbatch"
    if os.environ.get("TOKENMILL_ACCEPT"):
        path.write_text(script)
    assert script == path.read_text(), (
        f"the script changed; if that is meant: TOKENMILL_ACCEPT=1 pytest {__file__}, then read the diff"
    )


def test_large_job_array_is_split_into_chunks_of_max_array_size() -> None:
    chunks = chunks_of(launch_of(ARRAY, 25), 11)
    assert [(chunk.first_task, chunk.num_tasks) for chunk in chunks] == [(0, 11), (11, 11), (22, 3)]
    scripts = [batch_script(launch_of(ARRAY, 25), chunk, SITE, ()) for chunk in chunks]
    assert ["--array=0-10%11" in scripts[0], "--array=0-2%3" in scripts[2]] == [True, True]
    assert len(chunks_of(launch_of(GANG, 25), 11)) == 1


def test_each_segment_of_a_gang_job_depends_on_the_previous_segment() -> None:
    launch = launch_of(UNEVEN, 4)
    scripts = slurm.SlurmExecutor(SITE).preview(launch)
    waits = [[line for line in script.splitlines() if "--dependency" in line] for script in scripts]
    assert waits == [
        [],
        [f"#SBATCH --dependency=afterany:ID_OF_web.train-{PREVIEW_TOKEN}-c0"],
        [f"#SBATCH --dependency=afterany:ID_OF_web.train-{PREVIEW_TOKEN}-c1"],
    ]
    assert [f"--segment {number}" in script for number, script in enumerate(scripts)] == [True] * 3


def test_segments_and_parts_are_rejected_for_jobs_without_gang_layout() -> None:
    with pytest.raises(ConfigError, match="segments applies only to a job with layout=gang"):
        Job(name="a", entry="x.y", resources=Resources(segments=2))
    with pytest.raises(ConfigError, match="parts applies only to a job with layout=gang"):
        Job(name="a", entry="x.y", resources=Resources(tasks=4, parts=PARTS))


def test_ranks_of_resource_parts_must_sum_to_the_task_count() -> None:
    with pytest.raises(
        ConfigError, match=r"do not add up(.|\n)*got: 1 \+ 3\n  fix: --set jobs\.JOB\..*tasks=4"
    ):
        Resources(tasks=5, parts=PARTS)
    with pytest.raises(ConfigError, match=r"out of range\n  where: segments"):
        Resources(segments=0)
    plain = json.loads(json.dumps(dataclasses.asdict(UNEVEN.resources)))
    assert Resources(**plain) == UNEVEN.resources  # as records hold it


def test_job_identity_depends_on_task_count_but_not_on_its_split_into_parts() -> None:
    same = Job(name="train", entry="x.y", layout="gang", resources=Resources(tasks=4))
    other = Job(name="train", entry="x.y", layout="gang", resources=Resources(tasks=5))
    assert identity_of(UNEVEN, {}) == identity_of(same, {}) != identity_of(other, {})


def test_batch_script_depends_on_all_parent_job_ids() -> None:
    script = batch_script(launch_of(ARRAY, 1), chunks_of(launch_of(ARRAY, 1), 11)[0], SITE, ("1", "2"))
    assert "#SBATCH --dependency=afterok:1:2\n" in script
    assert "#SBATCH --kill-on-invalid-dep=yes\n" in script


def test_batch_script_exports_variable_names_without_their_values() -> None:
    launch = launch_of(ARRAY, 1)
    script = batch_script(launch, chunks_of(launch, 11)[0], SITE, ())
    exports = next(line for line in script.splitlines() if "--export" in line)
    assert exports == f"#SBATCH --export={','.join((*ALLOWED, 'MODULESHOME', 'MODULEPATH', 'HF_HOME'))}"


def fake(folder: Path, name: str, text: str) -> None:
    path = folder / name
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "bin"
    folder.mkdir()
    monkeypatch.setenv("PATH", str(folder))
    return folder


def test_missing_sbatch_is_reported_as_not_on_path(programs: Path) -> None:
    with pytest.raises(SubmissionError, match="sbatch is not on PATH"):
        slurm_client.check_programs()


@pytest.mark.not_quick
def test_rejected_submission_error_includes_the_sbatch_message(programs: Path) -> None:
    fake(programs, "sbatch", "echo 'sbatch: error: invalid partition specified: nope' >&2; exit 1")
    fake(programs, "squeue", "exit 0")
    with pytest.raises(SubmissionError, match="invalid partition specified: nope"):
        slurm_client.submit("tokenmill-x-1-c0", "/x/job.sbatch", "x")


@pytest.mark.parametrize(
    ("words", "record"),
    [("Batch job submission failed:", "77|FAILED|None"), ("a wrapper says:", "77|FAILED|BadConstraints")],
)
def test_squeue_record_of_a_rejected_job_is_not_taken_for_a_successful_submission(
    programs: Path, monkeypatch: pytest.MonkeyPatch, words: str, record: str
) -> None:
    monkeypatch.setattr(slurm_client, "_PAUSE_SECONDS", 0.0)
    reason = "Requested node configuration is not available"
    fake(programs, "sbatch", f"echo 'sbatch: error: {words} {reason}' >&2; exit 1")
    fake(programs, "squeue", f"echo '{record}'")
    with pytest.raises(SubmissionError, match=reason):
        slurm_client.submit("tokenmill-x-1-c0", "/x/job.sbatch", "x")


def test_sbatch_runs_with_export_all_in_an_environment_of_only_the_listed_variables(
    programs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANTED", "yes")
    monkeypatch.setenv("SLURM_CONF", "/c/slurm.conf")
    monkeypatch.setenv("A_KEY", "not for jobs")
    seen = tmp_path / "seen"
    fake(programs, "sbatch", f'echo "$*" >{seen}; export -p >>{seen}; echo Submitted batch job 79')
    script = tmp_path / "job.sbatch"
    script.write_text("#!/bin/bash\n#SBATCH --export=PATH,WANTED,ABSENT\n")
    assert slurm_client.submit("tokenmill-x-1-c0", str(script), "x") == "79"
    first, *lines = seen.read_text().splitlines()
    assert first == f"--export=ALL {script}"
    names = {line.split("=")[0].removeprefix("export ") for line in lines}
    assert {"WANTED", "SLURM_CONF", "PATH"} <= names
    assert not names & {"A_KEY", "ABSENT"}


@pytest.mark.parametrize("asked", ["NONE", "ALL", "NIL", "PATH,X=1"])
def test_custom_export_flag_of_a_site_is_not_overridden_on_the_sbatch_command_line(
    programs: Path, tmp_path: Path, asked: str
) -> None:
    seen = tmp_path / "seen"
    fake(programs, "sbatch", f'echo "$*" >{seen}; echo Submitted batch job 79')
    script = tmp_path / "job.sbatch"
    script.write_text(f"#!/bin/bash\n#SBATCH --export={asked}\n")
    slurm_client.submit("tokenmill-x-1-c0", str(script), "x")
    assert seen.read_text() == f"{script}\n"


def test_job_found_in_squeue_after_an_sbatch_timeout_is_treated_as_submitted(programs: Path) -> None:
    fake(programs, "sbatch", "echo 'sbatch: error: Socket timed out on send/recv operation' >&2; exit 1")
    fake(programs, "squeue", "echo 77; echo 77")
    assert slurm_client.submit("tokenmill-x-1-c0", "/x/job.sbatch", "x") == "77"


@pytest.mark.not_quick
def test_an_sbatch_that_hangs_is_killed_and_tried_again(
    programs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slurm_client, "_PAUSE_SECONDS", 0.0)
    monkeypatch.setattr(slurm_client, "COMMAND_SECONDS", 1.0)
    pid = tmp_path / "pid"
    second = f"[ -e {pid} ] && echo Submitted batch job 80 && exit 0"
    fake(programs, "sbatch", f"{second}; echo $$ > {pid}; /bin/sleep 30; :")
    fake(programs, "squeue", "exit 0")
    assert slurm_client.submit("tokenmill-x-1-c0", "/x/job.sbatch", "x") == "80"
    assert not start_time(int(pid.read_text()))


def test_unanswered_sbatch_is_retried_only_after_squeue_confirms_the_job_is_absent(
    programs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slurm_client, "_PAUSE_SECONDS", 0.05)
    calls, asked = tmp_path / "calls", tmp_path / "asked"
    first = (
        f"[ -e {calls}2 ] && exit 9; [ -e {calls} ] && : > {calls}2 && echo Submitted batch job 78 && exit 0"
    )
    fake(programs, "sbatch", f"{first}; : > {calls}; echo 'Unable to contact slurm controller' >&2; exit 1")
    # the controller is silent at first, and then knows nothing
    silence = (
        f"[ -e {asked}1 ] || {{ : > {asked}1; exit 1; }}; [ -e {asked}2 ] || {{ : > {asked}2; exit 1; }}"
    )
    fake(programs, "squeue", f"{silence}; echo x >> {asked}; exit 0")
    assert slurm_client.submit("tokenmill-x-1-c0", "/x/job.sbatch", "x") == "78"
    assert len(asked.read_text().split()) == 2  # it answered, and was asked once more


def test_live_launches_are_reported_as_unknown_while_squeue_fails(programs: Path) -> None:
    fake(programs, "squeue", "exit 1")
    executor = slurm.SlurmExecutor(SITE)
    assert executor.live([launch_of(ARRAY, 1)]) is None
    fake(
        programs,
        "squeue",
        f"echo 'tokenmill-filter-{PREVIEW_TOKEN}-c0|1|me|PENDING|cpu|None'; echo 'other|2|me|RUNNING||'",
    )
    assert executor.live([launch_of(ARRAY, 1)]) == {PREVIEW_TOKEN}
    fake(programs, "squeue", "echo 'tokenmill-filter-12345678-c0|3|me|RUNNING|cpu|None'")
    assert executor.live([launch_of(ARRAY, 1)]) == set()


def test_max_array_size_is_read_from_scontrol(programs: Path) -> None:
    fake(programs, "scontrol", "echo 'MaxArraySize            = 4001'")
    assert slurm.SlurmExecutor(Site(name="s")).max_array_size == 4001
    fake(programs, "scontrol", "echo nothing")
    with pytest.raises(SubmissionError, match="does not report its MaxArraySize"):
        _ = slurm.SlurmExecutor(Site(name="s")).max_array_size


def test_slurm_executor_rejects_a_run_folder_on_s3() -> None:
    folder = NoFolder(ARRAY)
    folder.url = "s3://bucket/run"
    with pytest.raises(ConfigError, match="shared file system"):
        slurm.check_folder(folder)  # type: ignore[arg-type]


def test_batch_script_runs_the_worker_with_the_current_python_by_default() -> None:
    launch = launch_of(ARRAY, 1)
    script = batch_script(launch, chunks_of(launch, 11)[0], Site(name="s"), ())
    assert f"exec {sys.executable} -P -u -m tokenmill.executors.worker" in script
