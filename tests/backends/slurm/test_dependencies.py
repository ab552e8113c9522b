"""``--dependency`` and ``--after``, on the fake SLURM.

A gate is a small SLURM job that submits a run's next jobs. Most tests run the gate's command themselves.
"""

import json
import re
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tokenmill.backends.slurm import controller
from tokenmill.backends.slurm.commands import forgotten_jobs
from tokenmill.backends.slurm.commands.awaited_runs import poll_run
from tokenmill.backends.slurm.commands.headers import parse_headers
from tokenmill.cli import app
from tokenmill.errors import ConfigError, SubmissionError
from tokenmill.executors.waiting.dependency import parse_dependency, quote_run, read_open_dependency
from tokenmill.executors.waiting.job_names import read_job
from tokenmill.run_folder.reading import folders_of

pytestmark = pytest.mark.not_quick

RUN = "run words.yaml --set lines=lines.jsonl --site lab.yaml"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copy(Path(__file__).parents[2] / "support/words.yaml", ".")
    Path("lines.jsonl").write_text("a line\n")
    Path("lab.yaml").write_text("poll_seconds: 0.1\nsettle_seconds: 0\nshare_allocations: never\n")


@pytest.fixture
def held(fake_slurm):
    """A SLURM on which only the dependency job, the outcome job and the test's own jobs start."""
    sbatch = Path(shutil.which("sbatch"))
    wrapper = Path("bin/sbatch")
    wrapper.parent.mkdir()
    wrapper.write_text(f"""#!/bin/sh
for last; do :; done
grep -s 'job-name=.*-c0' "$last" | grep -Eqv '(dependency|outcome)-.{{8}}-c0' && set -- --hold "$@"
exec {sbatch} "$@"
""")
    wrapper.chmod(0o755)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(wrapper.parent.absolute()), prepend=":")
        yield


def invoke(line, code=0):
    result = CliRunner().invoke(app, shlex.split(line))
    assert result.exit_code == code, result.output
    return " ".join(result.output.split())


def slurm(line):
    return subprocess.check_output(shlex.split(line), text=True).strip()


def list_queue():
    """Return the id and the dependency of our queued jobs, by their kind or their name in the recipe."""
    rows = [line.split("|") for line in slurm("squeue --noheader --format=%j|%F|%E").splitlines()]
    queue = {read_job(name): (job_id, after.replace("(unfulfilled)", "")) for name, job_id, after in rows}
    return {job: row for job, row in queue.items() if job not in ("", "outcome")}


def wait_for(condition):
    while not condition():
        time.sleep(0.05)


def release(job_id):
    slurm(f"scontrol release {job_id}")
    wait_for(lambda: "dependency" not in list_queue())


def play_gate(run, monkeypatch, code=0):
    slurm(f"scancel {list_queue()['gate'][0]}")
    with monkeypatch.context() as patch:
        patch.setenv("SLURM_JOB_NAME", "run.gate-00000000-c0")
        return invoke(f"drive {run} --controller gate", code)


@pytest.mark.parametrize(
    ("text", "jobs"),
    [
        ("afterok:1:2_3,afterany:4", "afterok:1,afterok:2_3,afterany:4"),
        ("afterok:1:2?after:3+10", "afterok:1:2?after:3+10"),
        ("7", "afterany:7"),
        ("", ""),
    ],
)
def test_dependency_option_parses_sbatch_syntax(text, jobs):
    assert parse_dependency(text).jobs == jobs


@pytest.mark.parametrize(
    ("text", "fix"),
    [
        ("afterok:", "shell variable may be empty"),
        ("afterok:1,afterok:2?afterok:3", "join all conditions"),
        ("afterOK:1", "begin each condition"),
        ("singleton", "remove it"),
        ("aftercorr:1", "write afterok"),
        ("afterok:runs/typo", "neither a job id nor"),
        ("afterok:1799076302953569897", "not a SLURM job id"),
        ("afterok:1\n#SBATCH --hold", "neither a job id nor"),
    ],
)
def test_invalid_dependency_is_rejected_with_a_fix(text, fix):
    with pytest.raises(ConfigError, match=fix):
        parse_dependency(text)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("run words.yaml --executor processes --dependency afterok:1", "has no option --dependency"),
        ("run words.yaml --site mute.yaml --dependency afterok:1 --detach", "omit --detach"),
        ("run words.yaml --after 1 --detach", "join the two commands with &&"),
        ("run words.yaml --site mute.yaml --after 1 --detach", "nodes_can_submit"),
        ("run words.yaml --site lab.yaml --after 1", "add --detach"),
        ("run words.yaml --site lab.yaml --after 1 --dependency afterok:2 --detach", "with --after"),
        ("run words.yaml --site lab.yaml --after runs/typo --detach", "no such run"),
        ("run words.yaml --site lab.yaml --after 1 --colour red --detach", "--colour"),
    ],
)
def test_dependency_options_are_rejected_when_the_command_cannot_wait_in_the_queue(fake_slurm, line, words):
    Path("mute.yaml").write_text("nodes_can_submit: false\n")
    result = CliRunner().invoke(app, [*shlex.split(line), "--set", "lines=lines.jsonl"])
    assert result.exit_code
    assert words in " ".join(result.output.split())
    assert not list_queue()


@pytest.mark.slow
def test_run_jobs_are_submitted_once_the_dependency_is_met_and_do_not_inherit_it(held, monkeypatch):
    # While the parent is held, only the dependency job, the gate and the outcome job are queued, once each.
    parent = slurm("sbatch --parsable --hold --wrap true")
    command = f"{RUN} --run-dir run --dependency afterok:{parent} --detach"
    invoke(command)
    invoke(command)
    queue = list_queue()
    assert len(slurm("squeue --noheader").splitlines()) == 4
    assert queue["dependency"][1] == f"afterok:{parent}"
    assert queue["gate"][1] == f"afterany:{queue['dependency'][0]}"
    assert f"it will be submitted once the dependency afterok:{parent} is met" in invoke("status run")

    # Once the parent has ended, the gate submits the run's jobs, which depend only on each other.
    release(parent)
    play_gate("run", monkeypatch)
    first, second = json.loads(Path("run/run.json").read_text())["jobs"][:2]
    queue = list_queue()
    assert queue[first["name"]][1] == "(null)"
    assert queue[second["name"]][1] == f"afterok:{queue[first['name']][0]}"

    # Neither a resume nor the same command waits again, when SLURM may have forgotten the parent.
    monkeypatch.setattr(controller, "start_dependency_job", None)
    for line in ("resume run --detach", command):
        invoke("cancel run")
        invoke(line)
        assert first["name"] in list_queue()


def test_failed_dependency_stops_the_run_until_resume_clears_it(held, monkeypatch):
    parent = slurm("sbatch --parsable --hold --wrap false")
    invoke(f"{RUN} --run-dir run --dependency afterok:{parent} --detach")
    release(parent)
    assert "can never be fulfilled" in play_gate("run", monkeypatch, code=1)
    assert not list_queue()
    assert "stopped" in CliRunner().invoke(app, ["status", "run"]).output
    assert "--dependency ''" in invoke("resume run --detach", code=1)
    assert not list_queue()
    invoke("resume run --detach --dependency ''")
    assert len(list_queue()) > 1


@pytest.mark.slow
def test_resumed_run_waits_for_its_dependency_again_unless_a_new_one_replaces_it(held):
    first, second = (slurm("sbatch --parsable --hold --wrap true") for _ in range(2))

    # After a cancel, `resume` waits for the same job.
    invoke(f"{RUN} --run-dir run --dependency afterok:{first} --detach")
    invoke("cancel run")
    assert not list_queue()
    invoke("resume run --detach")
    assert list_queue()["dependency"][1] == f"afterok:{first}"

    # A new dependency replaces the old one, but cannot name the run itself.
    invoke(f"resume run --detach --dependency afterany:{second}")
    queue = list_queue()
    assert len(slurm("squeue --noheader").splitlines()) == 5
    assert queue["dependency"][1] == f"afterany:{second}"
    assert queue["gate"][1] == f"afterany:{queue['dependency'][0]}"
    assert "cannot wait for itself" in invoke("resume run --detach --dependency afterok:run", code=1)

    # A local resume cannot wait, so the user must drop the dependency.
    assert "only SLURM can wait for it" in invoke("resume run --executor local", code=1)
    invoke("resume run --executor local --dependency=")
    assert not str(read_open_dependency(str(Path("run").absolute())))


@pytest.mark.slow
def test_dependency_on_a_run_follows_that_run_across_resubmissions(held, monkeypatch):
    # The gate of the waiting run depends on all SLURM jobs of the other run.
    invoke(f"{RUN} --run-dir data,1 --detach")
    data = str(Path("data,1").absolute())
    first_ids = poll_run(data).job_ids
    invoke(f"{RUN} --run-dir run --dependency afterok:{quote_run(data)} --detach")
    assert list_queue()["gate"][1] == ",".join(f"afterany:{job_id}" for job_id in first_ids)

    # The other run is submitted again, so the next gate depends on its new jobs.
    invoke("cancel data,1")
    invoke("resume data,1 --detach")
    with monkeypatch.context() as patch:
        slurm(f"scancel {int(first_ids[-1]) + 2}")  # the gate of the waiting run, after an outcome job
        later_ids = poll_run(data).job_ids
        patch.setenv("SLURM_JOB_NAME", "run.gate-00000000-c0")
        invoke("drive run --controller gate")
    assert not set(first_ids) & set(later_ids)
    assert list_queue()["gate"][1] == ",".join(f"afterany:{job_id}" for job_id in later_ids)

    # The gate fails if the other run has stopped. Once that run is complete, the jobs are submitted.
    invoke("cancel data,1")
    assert "has stopped before it was complete" in play_gate("run", monkeypatch, code=1)
    invoke("resume data,1 --executor local")
    invoke("resume run --detach")
    assert list(Path("run").glob("jobs/*/submissions/*"))


def test_after_option_queues_the_whole_command_behind_the_other_run(held):
    invoke(f"{RUN} --run-dir data --detach")
    job_ids = poll_run(str(Path("data").absolute())).job_ids
    command = f"{RUN} --run-dir run --after data --detach"

    # The command is only written into a batch script that waits. No run folder exists yet.
    invoke(f"{command} --after {job_ids[0]}")
    assert not Path("run").exists()
    conditions = [f"afterok:{job_ids[0]}", *(f"afterany:{job_id}" for job_id in job_ids)]
    assert list_queue()["after"][1] == ",".join(conditions)
    later = Path("run.after.sbatch").read_text().partition("tokenmill.cli ")[2].strip()
    assert later == f"{RUN} --run-dir run --detach --after={Path('data').absolute()}"

    # The queued command fails if the other run has stopped, and submits its jobs once that run is complete.
    invoke("cancel data")
    assert "has stopped before it was complete" in invoke(later, code=1)
    invoke("resume data --executor local")
    invoke(later)
    assert list(Path("run").glob("jobs/*/submissions/*"))


def play_follower(run, monkeypatch, code=0):
    """Run the command of the newest follower of a run, and then take that follower out of the queue."""
    script = Path(f"{run}.after.sbatch").read_text()
    name = parse_headers(script)[0]["job-name"]
    with monkeypatch.context() as patch:
        patch.setenv("SLURM_JOB_NAME", name)
        output = invoke(script.partition("tokenmill.cli ")[2], code)
    slurm(f"scancel --name={name}")
    return output


def queue_after(run, awaited):
    """Return the id of the follower that will start a run."""
    return json.loads(invoke(f"{RUN} --run-dir {run} --after {awaited} --detach --json"))["job_id"]


def read_conditions(run):
    return parse_headers(Path(f"{run}.after.sbatch").read_text())[0].get("dependency")


@pytest.mark.parametrize("option", ["--dependency afterok:99999", "--after 99999"])
def test_forgotten_job_without_accounting_is_refused_before_the_run_is_created(held, option):
    assert "SLURM does not list job 99999" in invoke(f"{RUN} --run-dir run {option} --detach", code=1)
    assert not Path("run").exists()
    assert not slurm("squeue --noheader")


def test_accounting_settles_the_conditions_on_forgotten_jobs(held, fake_slurm, monkeypatch):
    good, bad = (slurm(f"sbatch --parsable --wrap {command}") for command in ("true", "false"))
    wait_for(lambda: not slurm("squeue --noheader"))
    fake_slurm.configure(accounting=True)
    monkeypatch.setattr(forgotten_jobs, "_is_forgotten", lambda job_id: job_id in (good, bad))

    def settle(dependency):
        return forgotten_jobs.settle_forgotten_jobs(dependency, where="", fix="")

    assert settle(f"afterok:{good}:77,afternotok:{bad},afterany:{bad}") == "afterok:77"
    assert settle(f"afterok:{bad}?afterok:77") == "afterok:77"
    assert settle(f"afterok:77?afterok:{good}") == ""
    with pytest.raises(SubmissionError, match="has ended as FAILED"):
        settle(f"afterok:77,afterok:{bad}")
    invoke(f"{RUN} --run-dir run --dependency afterok:{good} --detach")
    assert list(Path("run").glob("jobs/*/submissions/*"))


def test_printed_job_stays_behind_each_new_gate_and_succeeds_only_with_the_run(held, monkeypatch):
    def find_printed_id(line):
        [job_id] = re.findall(r"sbatch --dependency=afterok:(\d+)", invoke(line))
        return job_id

    def await_state(job_id):
        slurm(f"scancel {' '.join(queued_id for queued_id, _ in list_queue().values())}")
        wait_for(lambda: not slurm("squeue --noheader"))
        return slurm(f"squeue --noheader --states=all --jobs={job_id} --format=%T")

    job_id = find_printed_id(f"{RUN} --run-dir run --detach")
    play_gate("run", monkeypatch)
    assert f"afterany:{list_queue()['gate'][0]}(" in slurm(f"squeue --noheader --jobs={job_id} --format=%E")
    assert await_state(job_id) == "FAILED"

    # All other jobs of the run end as cancelled, as surplus tasks do.
    job_id = find_printed_id("resume run --detach")
    for job in folders_of("run").values():
        Path(job.at("manifest.json")).write_text("{}")
    assert await_state(job_id) == "COMPLETED"


@pytest.mark.parametrize("line", ["submit {} -- true", "map {} echo a"])
def test_detached_scripts_and_maps_print_a_job_that_stands_for_the_run(held, line):
    assert "--dependency=afterok:" in invoke(line.format("--site lab.yaml --run-dir run --detach"))


@pytest.mark.parametrize("is_of_earlier_release", [False, True])
def test_jobs_begin_with_the_run_name_and_are_found_after_a_renaming(
    held, monkeypatch, is_of_earlier_release
):
    with monkeypatch.context() as patch:
        if is_of_earlier_release:  # it recorded no prefix for its launches
            patch.setattr(controller, "build_prefix", lambda _: "tokenmill-")
            patch.setattr("tokenmill.backends.slurm.executor.PREFIX_KEY", "unused")
        invoke(f"{RUN} --run-dir 'my run,1' --detach")
    names = slurm("squeue --noheader --format=%j").splitlines()
    assert all(name.startswith("tokenmill-" if is_of_earlier_release else "my_run_1.") for name in names)
    Path("my run,1").rename("moved")
    assert "queued at SLURM" in invoke("status moved")
    invoke("cancel moved")
    assert not slurm("squeue --noheader")


def test_after_option_waits_for_a_run_that_is_itself_still_queued_with_after(held, monkeypatch):
    invoke(f"{RUN} --run-dir first --detach")
    follower = queue_after("second", "first")
    queue_after("third", "second")
    assert read_conditions("third") == f"afterany:{follower}"

    play_follower("second", monkeypatch)  # the first run continues, so the follower queues a successor
    [successor] = poll_run(str(Path("second").absolute())).job_ids
    play_follower("third", monkeypatch)
    assert read_conditions("third") == f"afterany:{successor}"
    invoke(f"{RUN} --run-dir fourth --dependency afterok:second --detach")
    assert list_queue()["gate"][1] == f"afterany:{successor}"

    slurm(f"scancel {successor}")
    assert "has failed or was cancelled" in play_follower("third", monkeypatch, code=1)


def test_after_option_waits_only_for_commands_that_were_queued_earlier(held, monkeypatch):
    parent = slurm("sbatch --parsable --hold --wrap true")
    invoke("run words.yaml --set lines=lines.jsonl --run-dir first --executor local")
    follower = queue_after("first", parent)
    queue_after("second", "first")
    assert read_conditions("second") == f"afterany:{follower}"

    slurm(f"scancel {follower}")
    queue_after("first", "second")
    play_follower("second", monkeypatch)
    assert Path("second/run.json").exists()


@pytest.mark.slow
def test_run_with_a_dependency_starts_even_if_the_submitting_command_is_killed(fake_slurm):
    parent = slurm("sbatch --parsable --hold --wrap 'touch parent'")
    words = f"submit --site lab.yaml --run-dir run --dependency afterok:{parent} -- cp parent child"
    with subprocess.Popen([sys.executable, "-m", "tokenmill.cli", *words.split()]) as process:
        wait_for(lambda: "gate" in list_queue() or process.poll() is not None)
        process.kill()
    slurm(f"scontrol release {parent}")
    wait_for(lambda: Path("child").exists() or not slurm("squeue --noheader"))
    assert Path("child").exists()
