"""Scripts under ``tokenmill datatrove`` and with its classes, against datatrove's own executors."""

import gzip
import importlib.metadata
import inspect
import json
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest
from packaging.requirements import Requirement
from typer.testing import CliRunner

import tokenmill
from tokenmill.backends.controllers import hand_over
from tokenmill.backends.pool.preload import preload_inputs
from tokenmill.cli import app
from tokenmill.data.datatrove_blocks import COMPARED
from tokenmill.datatrove import arguments
from tokenmill.errors import ConfigError
from tokenmill.executors.frozen.snapshot import read_frozen
from tokenmill.run_folder.reading import folders_of

HEAD = """
import os, sys
from datatrove.executor import LocalPipelineExecutor as Local, SlurmPipelineExecutor
from datatrove.pipeline.base import PipelineStep
from datatrove.pipeline.filters import LambdaFilter
from datatrove.pipeline.readers import JsonlReader
from datatrove.pipeline.writers import JsonlWriter
from datatrove.utils.logging import logger

class Number(PipelineStep):
    name = "number"
    count = 0

    def run(self, data, rank=0, world_size=1):
        logger.info("from the block")
        if os.path.exists(f"fail{rank}"):
            raise ValueError("a bad rank")
        with open("calls", "a") as file:
            file.write(str(rank))
        for document in data:
            self.count += 1
            self.stat_update("seen")
            document.metadata = {"number": self.count, "of": world_size, "mark": os.environ.get("MARK")}
            yield document

def steps(source="in", target="out", least=2):
    keep = LambdaFilter(lambda document: len(document.text) >= least)
    return [JsonlReader(source), keep, Number(), JsonlWriter(target, compression=None)]

def Slurm(pipeline, **values):
    return SlurmPipelineExecutor(pipeline, **{"tasks": 3, "time": "10:00", "partition": "cpu", **values})

"""
PLAIN = "print('value', Local(steps(), tasks=3, workers=1, logging_dir='logs').run() is not None)"
HERE = ("--executor", "local")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    pytest.importorskip("datatrove.io").DataFolder.clear_instance_cache()  # it is keyed by relative paths
    monkeypatch.chdir(tmp_path)
    Path("in").mkdir()
    for index in range(3):
        rows = [json.dumps({"text": "x" * length}) for length in range(1, 5 + index)]
        Path(f"in/{index}.jsonl").write_text("\n".join(rows))


def require_compared_release():
    if importlib.metadata.version("datatrove") != COMPARED["datatrove"][-1]:
        pytest.skip("another release of datatrove may have other arguments and bounds")


def start(body, *words, code=0):
    Path("script.py").write_text(HEAD + body)
    result = CliRunner().invoke(app, ["datatrove", "script.py", *words])
    assert result.exit_code == code, result.output
    return result.output


def start_stock(body):
    Path("script.py").write_text(HEAD + body)
    python("script.py")


def python(*words, code=0, cwd=None):
    done = subprocess.run([sys.executable, *words], capture_output=True, text=True, check=False, cwd=cwd)
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def take_calls():
    path = Path("calls")
    calls = path.read_text() if path.exists() else ""
    path.unlink(missing_ok=True)
    return "".join(sorted(calls))


def read_counts(path):
    return [(each["name"], each["stats"]) for each in json.loads(Path(path).read_text())]


def take_results():
    results = {
        "outputs": {each.name: each.read_bytes() for each in Path("out").iterdir()},
        "files": {str(each) for each in Path("logs").rglob("*")} - {"logs/tokenmill.json"},
        "stats": [read_counts(each) for each in ("value.json", "logs/stats.json", "logs/stats/00001.json")],
        "executor": re.sub("0x[0-9a-f]+", "", Path("logs/executor.json").read_text()),
    }
    assert "from the block" in Path("logs/logs/task_00002.log").read_text()
    shutil.rmtree("out")
    shutil.rmtree("logs")
    return results


def test_datatrove_command_and_executor_class_produce_the_same_results_as_datatrove():
    body = "stats = Local(steps(), tasks=3, workers=1, logging_dir='logs').run()\n"
    body += "with open('value.json', 'w') as file: stats.save_to_disk(file)"
    start_stock(body)
    expected = take_results()
    python("-m", "tokenmill.cli", "datatrove", "script.py")
    for name in ("executor.json", "logs/task_00002.log"):
        assert not Path("logs", name).stat().st_mode & 0o077
    assert take_results() == expected
    start_stock(f"from tokenmill.datatrove import LocalPipelineExecutor as Local\n{body}")
    assert take_results() == expected


def test_only_ranks_without_a_datatrove_completion_marker_are_rerun():
    # Complete all ranks with datatrove itself. tokenmill then finds nothing to run.
    start_stock(PLAIN)
    take_calls()
    edited = PLAIN.replace("steps()", "[JsonlReader('in', limit=1), *steps()[1:]]")
    assert "JsonlReader had another value of limit" in start(edited, *HERE, code=1)
    assert "value False" in start(PLAIN, *HERE)

    # Deleting a completion marker makes that rank run again, each time.
    for _ in range(2):
        Path("logs/completions/00001").unlink()
        assert "value True" in start(PLAIN, *HERE)
        assert take_calls() == "1"

    # A new comment in the script does not make the outputs outdated.
    start("# a comment\n" + PLAIN, *HERE)
    assert take_calls() == ""


@pytest.mark.parametrize("values", ["logging_dir='logs', skip_completed=False", "logging_dir=None"])
def test_datatrove_script_without_reusable_completion_markers_reruns_all_ranks(values):
    for _ in range(2):
        start(f"Local(steps(), tasks=3, {values}).run()", *HERE)
        assert take_calls() == "012"


def test_changed_datatrove_pipeline_is_refused_until_its_ranks_rerun():
    body = "first = Local(steps(least=int(sys.argv[2])), logging_dir='a')\n"
    body += "Local(steps('out', 'end'), logging_dir='b', depends=first).run()"

    # Run both executors, then change a parameter of the first. Keeping the results does not hide the change.
    start(body, *HERE, "--", "--least", "2")
    assert start(body, *HERE, "--keep-old-inputs", "--", "--least", "3").count("keeps their results") == 2
    assert "a/completions" in start(body, *HERE, "--", "--least", "3", code=1)

    # Rerun the first executor with the new parameter. The second is still outdated.
    shutil.rmtree("a/completions")
    assert start(body, *HERE, "--keep-old-inputs", "--", "--least", "3").count("keeps their results") == 1
    assert '"xx"' not in Path("out/00000.jsonl").read_text()

    # A different number of tasks for the same logging folder is rejected.
    assert "go back to tasks=1" in start("Local(steps(), 2, logging_dir='a').run()", *HERE, code=1)


def test_datatrove_completions_are_refused_after_an_input_file_was_added_but_not_touched():
    body = "Local(steps(), 3, logging_dir='logs').run()"
    start(body, *HERE)
    first = min(Path("in").iterdir())
    first.touch()
    start(body, *HERE)
    shutil.copy(first, "in/added.jsonl")
    assert "have changed since ranks" in start(body, *HERE, code=1)
    assert take_calls() == "012"


def test_datatrove_completions_are_refused_after_a_paths_file_or_one_of_its_files_has_changed():
    body = "Local([JsonlReader('in', paths_file='chosen')], logging_dir='logs').run()"
    Path("chosen").write_text("0.jsonl\n")
    start(body, *HERE)
    Path("in/1.jsonl").unlink()
    start(body, "--dry-run")
    Path("chosen").write_text("2.jsonl\n")
    assert "have changed since ranks" in start(body, "--dry-run", code=1)
    Path("chosen").write_text("0.jsonl\n")
    Path("in/0.jsonl").write_text("{}")
    assert "have changed since ranks" in start(body, "--dry-run", code=1)


def test_datatrove_completions_are_refused_after_the_input_of_a_later_executor_has_changed():
    body = "first = Local(steps(), logging_dir='a')\n"
    body += "Local([JsonlReader('out'), JsonlReader('more')], logging_dir='b', depends=first).run()"
    shutil.copytree("in", "more")
    start(body, *HERE)
    start(body, "--dry-run")
    Path("more/1.jsonl").unlink()
    assert "have changed since ranks" in start(body, "--dry-run", code=1)


def test_remote_files_of_a_datatrove_reader_are_compared(tmp_path):
    from datatrove.pipeline.readers import JsonlReader

    from tokenmill.datatrove.read_files import list_read_files

    reader = JsonlReader(f"memory://{tmp_path}", glob_pattern=".jsonl")
    executor = SimpleNamespace(pipeline=[reader], logging_dir=None)  # a real one would set variables

    def list_files_after_adding(name):
        reader.data_folder.pipe_file(name, b"{}")
        [files] = list_read_files(executor).values()
        return files

    recorded = list_files_after_adding("a.jsonl").take_fingerprint()
    assert list_files_after_adding("notes.txt").compare(recorded) == "same"
    assert list_files_after_adding("b.jsonl").compare(recorded) == "changed"

    reader.paths_file = f"memory://{tmp_path}/notes.txt"
    reader.data_folder.pipe_file("notes.txt", b"a.jsonl\n")
    recorded = list_files_after_adding("b.jsonl").take_fingerprint()
    assert list_files_after_adding("c.jsonl").compare(recorded) == "same"
    assert list_files_after_adding("a.jsonl").compare(recorded) == "unknown"


def test_resume_from_another_folder_finds_the_datatrove_scripts_modules_and_files():
    Path("beside_script.py").write_text("def step(data, rank, world_size):\n    yield from data\n")
    Path("fail1").touch()
    body = "import beside_script\nLocal([*steps(), beside_script.step], 3, logging_dir='logs').run()"
    assert "a bad rank" in start(body, *HERE, code=1)
    assert take_calls() == "02"
    Path("fail1").unlink()
    python("-m", "tokenmill.cli", "resume", "../runs/script", cwd="in")
    assert take_calls() == "1"
    assert read_counts("logs/stats.json")[2][1]["seen"]["total"] == 12


def test_script_bug_suggests_rerunning_the_script_and_completed_ranks_are_kept():
    body = "Local([*steps(), LambdaFilter(lambda each: {})], 2, logging_dir='logs').run()"
    first = start(body.format("each.id[0] != '1' or {}['key']"), *HERE, code=1)
    for text in (first, CliRunner().invoke(app, ["resume", "runs/script"]).output):
        assert re.search("fix: .*start the script", text)
        assert "tokenmill resume" not in text
    text = start(body.format("True"), *HERE, "--keep-old-inputs")
    assert "keeps their results" in text
    assert "anew" not in text
    assert "starts over" not in text


def test_resume_from_s3_requires_trust_run_flag_before_loading_pickles(s3_base, monkeypatch):
    url = f"{s3_base}/run"
    Path("fail0").touch()
    assert "a bad rank" in start("Local(steps()).run()", *HERE, "--run-dir", url, code=1)
    Path("fail0").unlink()
    assert "not confirmed that you trust" in CliRunner().invoke(app, ["resume", url]).output
    assert take_calls() == ""
    monkeypatch.setattr("tokenmill.cli.resume.start_run", lambda *_: print("it starts"))
    assert "it starts" in CliRunner().invoke(app, ["resume", url, "--trust-run"]).output


def test_a_failed_attempt_does_not_write_into_the_files_of_its_retry():
    body = """
import gc
def fail_once(data, rank, world_size):
    if not os.path.exists("failed"):
        open("failed", "w").close()
        cycle = [data, next(data)]
        cycle.append(cycle)
        gc.collect()  # which makes it old, and so it stays for long
        raise OSError("once")
    yield from data
    gc.collect()
Local([JsonlReader("in"), JsonlWriter("out"), fail_once]).run()
"""
    start(body, *HERE)
    assert len(gzip.decompress(Path("out/00000.jsonl.gz").read_bytes()).splitlines()) == 15


def test_datatrove_script_can_catch_an_executor_failure_and_run_another_executor():
    Path("fail1").touch()
    text = start("try: Local(steps(), 2).run()\nexcept Exception: Local(steps(), 1).run()", *HERE)
    assert "outputs are in the script's own folders" in text
    assert "results: " not in text


def test_local_tasks_and_local_rank_offset_select_which_ranks_run():
    start("Local(steps(), 3, logging_dir='logs', local_tasks=2, local_rank_offset=1).run()", *HERE)
    assert take_calls() == "12"
    body = "first = Local(steps(), 3, logging_dir='logs', local_tasks=1)\n"
    start(body + "Local(steps('out', 'end'), depends=first).run()", *HERE)
    assert take_calls() == "00"
    assert len(Path("end/00000.jsonl").read_text().splitlines()) == 12


def test_datatrove_dry_run_prints_sbatch_flags_and_writes_nothing():
    body = """
first = Slurm(steps(), cpus_per_task=2, mem_per_cpu_gb=3, qos="high", condaenv="mine", depends_job_id="77",
    sbatch_args={"account": "lab", "hint": "nomultithread", "output": "x"}, mail_user="me", tasks_per_job=2)
Slurm(steps(), partition="big", time="1-00:00:00", venv_path="/v/bin/activate", depends=first).run()
"""
    text = start(body, "--dry-run")
    flags = "partition=cpu partition=big qos=high qos=normal account=lab hint=nomultithread mail-user=me "
    flags += "cpus-per-task=2 mem-per-cpu=3072 time=10 time=1440 dependency=afterok:77 export=ALL"
    for part in (*(f"--{flag}" for flag in flags.split()), "activate mine", "source /v/bin/activate"):
        assert part in text
    assert re.findall("no effect.*: (.*)", text) == ["tasks_per_job", "sbatch_args['output']"]
    assert "--partition=cpu" not in start(body, "--dry-run", "--partition", "other")
    assert sorted(each.name for each in Path().iterdir()) == ["in", "script.py"]


def test_every_datatrove_executor_argument_is_classified_and_documented():
    from datatrove.executor import LocalPipelineExecutor, SlurmPipelineExecutor

    require_compared_release()
    classes = (LocalPipelineExecutor, SlurmPipelineExecutor)
    names = {name for each in classes for name in inspect.signature(each).parameters}
    groups = (arguments.CARRIED, arguments.ONLY_ON_SLURM, arguments.REFUSED, *arguments.NO_EFFECT.values())
    assert sorted(name for group in groups for name in group) == sorted(names)
    page = (Path(__file__).parents[2] / "docs/reference/datatrove.md").read_text()
    assert [name for name in names if f"`{name}`" not in page] == []


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("Slurm(steps(), nodes_per_task=2).run()", "nodes_per_task=2"),
        ("Slurm(steps(), sbatch_args={'ntasks': 4}).run()", "one process"),
        ("Slurm(steps(), depends=Slurm(steps()), run_on_dependency_fail=True).run()", "is complete"),
        ("Slurm(steps(), depends_job_id='5').run()", "depends_job_id=5"),
        ("Slurm(steps(), depends=Local(steps())).run()", "`depends` has the wrong type"),
        ("Slurm(steps(), time='soon').run()", "not a duration"),
        ("Local(steps(), workers=0).run()", "no workers"),
        ("ids = []\nLocal([lambda *_: ids.append(1)], workers=1).run()\nprint(ids)", "reads ids after"),
        ("n = {}\ndef step(*_): n[1] = 2\nLocal([step], workers=1).run()\nprint(n)", "reads n after"),
        ("Local(steps())", "anything to run"),
        ("1 / 0", 'script.py", line'),
        ("def", "SyntaxError"),
    ],
)
def test_unsupported_datatrove_scripts_fail_before_a_run_folder_is_created(body, message):
    assert message in start(body, *HERE, code=1)
    assert not Path("runs").exists()


def test_datatrove_command_forwards_script_arguments_and_exit_code():
    start("sys.exit(3)", code=3)
    assert "SCRIPT -- OPTIONS" in start("", "--dump", "x", code=2)
    assert "['--help', '--json', '~']" in start(
        "print(sys.argv[1:]); sys.exit()", "--", "--help", "--json", "~"
    )
    with pytest.raises(ConfigError, match="site"):
        tokenmill.datatrove.LocalPipelineExecutor([], tokenmill={"sight": "mine"})


def test_monkeypatch_of_a_datatrove_class_that_workers_cannot_see_is_refused():
    body = "JsonlReader.mine = lambda self: 1\ntry: Local(steps()).run()\nfinally: del JsonlReader.mine"
    assert "patch of JsonlReader.mine" in start(body, "--dry-run", code=1)


def test_assignment_to_a_constant_that_datatrove_reads_in_ranks_is_refused():
    body = "from datatrove.pipeline.filters import c4_filters as c4\n"
    body += "c4.END_PUNCTUATION = c4.END_PUNCTUATION\nLocal(steps()).run()"
    assert "c4_filters.END_PUNCTUATION" in start(body, "--dry-run", code=1)


def test_monkeypatch_of_a_datatrove_class_from_a_user_module_is_refused():
    Path("team_patches.py").write_text("def read(): pass")
    body = "import team_patches\nJsonlReader.ours = staticmethod(team_patches.read)\n"
    text = start(body + "try: Local(steps()).run()\nfinally: del JsonlReader.ours", "--dry-run", code=1)
    assert re.findall(r"patch of (.+)", text) == ["JsonlReader.ours"]


def test_script_that_puts_a_datatrove_fork_on_sys_path_fails_with_pythonpath_hint():
    Path("fork/datatrove").mkdir(parents=True)
    Path("fork/datatrove/__init__.py").touch()
    assert "PYTHONPATH=" in start("sys.path.insert(0, os.path.abspath('fork'))\n" + PLAIN, *HERE, code=1)


def test_datatrove_executors_started_from_two_threads_both_run():
    body = "from concurrent.futures import ThreadPoolExecutor\n"
    body += "with ThreadPoolExecutor(2) as pool:\n"
    start(body + "    list(pool.map(lambda name: Local(steps(target=name)).run(), 'ab'))", *HERE)
    assert take_calls() == "00"


def test_executor_thread_waiting_for_other_machines_does_not_block_other_threads(monkeypatch):
    monkeypatch.setattr("tokenmill.datatrove.executors._POLL_SECONDS", 0.05)
    body = """
import threading
first, second = (Local(steps(), 2, logging_dir="logs", local_tasks=1, local_rank_offset=n) for n in (0, 1))
last = Local(steps("middle", "end"), depends=Local(steps("out", "middle"), depends=first))
thread = threading.Thread(target=last.run, daemon=True)
thread.start()
while thread.is_alive() and not os.path.exists("calls"):
    thread.join(0.01)
second.run()
thread.join()
"""
    start(body, *HERE)
    assert take_calls() == "0001"
    assert len(Path("end/00000.jsonl").read_text().splitlines()) == 12


def test_datatrove_slurm_jobs_respect_dependencies_and_get_their_environment(fake_slurm):
    Path("site.yaml").write_text("poll_seconds: 0.2\nsettle_seconds: 0.2\n")
    body = """
os.environ["PART"] = "script"
first = Slurm(steps(), workers=1, logging_dir="a", job_name="first")
first.run()
Slurm(steps("out", "end"), tasks=1, logging_dir="b", depends_job_id=first.job_id,
    env_command="export MARK=$PART-node").run()
"""
    Path("script.py").write_text(HEAD + body)
    python("-m", "tokenmill.cli", "datatrove", "script.py", "--site", "site.yaml")
    assert Path("end/00000.jsonl").read_text().count("script-node") == 12
    assert read_counts("a/stats.json")[2][1]["seen"]["total"] == 12
    assert tokenmill.open_run("runs/script").state == "complete"


@pytest.mark.parametrize("kind", ["gate", "job"])
def test_controller_keeps_jobs_that_were_added_after_it_loaded_the_run(fake_slurm, monkeypatch, kind):
    # Submit a script with one executor. Its job stays in the queue.
    fake_slurm.configure(max_running=0)
    first = "Slurm(steps(), logging_dir='a', job_name='first').run()\n"
    second = "Slurm(steps(), logging_dir='b', job_name='second', env_command='true').run()"
    start(first, "--detach")

    def add_executor(recipe, executor):
        start(first + second, "--detach")
        return recipe

    successors = []

    def record_hand_over(run, kind, executor):
        successors.append(kind)
        return hand_over(run, kind, executor)

    # Add a second executor after the controller has loaded the run, and record each hand-over.
    monkeypatch.setattr("tokenmill.cli.drive.with_secrets", add_executor)
    monkeypatch.setattr("tokenmill.cli.drive.hand_over", record_hand_over)
    result = CliRunner().invoke(app, ["drive", "runs/script", "--controller", kind])
    assert result.exit_code == 0, result.output

    # The run has the jobs of both executors, and the controller handed over to one successor.
    assert set(folders_of("runs/script")) == {"first", "first-stats", "second", "second-stats"}
    assert successors == [kind]


def test_job_downstream_of_a_failed_job_is_reported_as_having_left_the_queue(fake_slurm):
    Path("site.yaml").write_text("poll_seconds: 0.2\nsettle_seconds: 0.2\n")
    Path("fail0").touch()
    text = start("Slurm(steps(), tasks=1, job_name='first').run()", "--site", "site.yaml", code=1)
    assert re.search(r"^first-stats: SLURM job \d+ has left the queue", text, re.MULTILINE), text
    assert re.search("fix: .*start the script", text)


def test_a_changed_executor_is_refused_while_the_old_one_is_queued(fake_slurm):
    body = "Slurm(steps(least={}), tasks=1, logging_dir='a', env_command='sleep 600').run()"
    start(body.format(2), "--detach")
    start(body.format(2), "--detach")
    assert "tokenmill cancel" in start(body.format(3), "--detach", code=1)


LOOP = """
import json
used = []
sys.addaudithook(lambda event, values: event in ("open", "os.listdir", "os.scandir", "subprocess.Popen")
    and used and used[-1].append(str(values[0])))
last = None
for dump in range(4):
    last = {}
    used.append([])
    last.run()
with open("used.json", "w") as file:
    json.dump(used, file)
"""


def run_loop(executor, *words):
    """Return the files, folders and programs that each call of run() has used."""
    Path("script.py").write_text(HEAD + LOOP.format(executor))
    python("-m", "tokenmill.cli", "datatrove", "script.py", *words)
    return json.loads(Path("used.json").read_text())


def list_used_jobs(paths):
    return set(re.findall(r"/jobs/([\w-]+)-[0-9a-f]{10}/", " ".join(paths)))


def test_datatrove_submission_cost_does_not_grow_with_earlier_submissions(fake_slurm):
    fake_slurm.configure(max_running=0)
    used = run_loop("Slurm(steps(), job_name=f'dump{dump}')", "--detach")
    assert list_used_jobs(used[3]) == {"dump3", "dump3-stats"}
    for name in ("sbatch", "squeue", "scontrol", "/jobs/", "/run.json", "/report"):
        assert sum(name in each for each in used[2]) == sum(name in each for each in used[3]), name
    assert len(list(Path("runs/script").glob("jobs/*/submissions/*/receipt0.json"))) == 8
    intents = Path("runs/script/controllers").glob("*/intent.json")
    assert sorted(json.loads(path.read_text())["kind"] for path in intents) == ["gate", "outcome"]


def test_local_executors_share_a_fork_server_and_leave_finished_jobs_alone():
    step = "lambda *_: open(f'parent-{os.getppid()}', 'w').close()"
    used = run_loop(f"Local([{step}], depends=last)")
    assert list_used_jobs(used[3]) == {"pipeline-4", "pipeline-4-stats"}
    assert len(list(Path().glob("parent-*"))) == 1


def test_ranks_see_the_environment_of_their_run_call_and_report_includes_later_jobs():
    body = "from tokenmill.datatrove import LocalPipelineExecutor as Local\n"
    start_stock(body + "for os.environ['MARK'] in ('one', 'two'): Local(steps()).run()")
    assert '"two"' in Path("out/00000.jsonl").read_text()
    assert "pipeline-2-stats" in Path("runs/script/report.json").read_text()


def test_jobs_that_do_not_fit_the_slurm_queue_are_saved_in_the_run_with_their_modules(fake_slurm):
    fake_slurm.configure(max_running=0)
    Path("site.yaml").write_text("poll_seconds: 0.2\nsettle_seconds: 0.2\nmax_queued_jobs: 4\n")
    for name in "ab":
        Path(f"step_{name}.py").write_text(f"def step(*_): open('{name}.done', 'w').close()")
    body = """
from tokenmill.backends.slurm.policy import controllers
free = {"a": 4, "b": 1}  # the fake cannot count them; the last slot is kept for a gate
controllers.count_free_slots = lambda *_: free[name]
for name in "ab":
    Slurm([__import__(f"step_{name}").step], tasks=1, job_name=name).run()
os._exit(0)  # before the driver of the whole run
"""
    Path("script.py").write_text(HEAD + body)
    python("-m", "tokenmill.cli", "datatrove", "script.py", "--site", "site.yaml")
    assert not list(Path("runs/script").glob("jobs/b-*/submissions/*/receipt0.json"))
    assert list(folders_of("runs/script")) == ["a", "a-stats", "b", "b-stats"]
    assert {"step_a.py", "step_b.py"} <= {Path(each).name for each in read_frozen("runs/script").files}


def test_resumed_datatrove_run_includes_the_jobs_of_every_executor():
    Path("fail1").touch()
    start("first = Local(steps())\nfirst.run()\nLocal(steps(), 2, depends=first).run()", *HERE, code=1)
    Path("fail1").unlink()
    assert take_calls() == "00"
    assert CliRunner().invoke(app, ["resume", "runs/script"]).exit_code == 0
    assert take_calls() == "1"
    assert len(folders_of("runs/script")) == 4


def test_resume_fails_until_the_rest_of_a_datatrove_script_has_run():
    body = "Local(steps(), logging_dir='a').run()\nLocal(steps('out', 'end'), logging_dir='b').run()"
    Path("fail0").touch()
    start(body, *HERE, code=1)
    Path("fail0").unlink()
    result = CliRunner().invoke(app, ["resume", "runs/script"])
    assert result.exit_code == 1
    assert "the rest of the script has not run" in result.output
    start(body, *HERE)
    assert CliRunner().invoke(app, ["resume", "runs/script"]).exit_code == 0


def test_worker_pool_preloads_spacy_only_for_a_pipeline_that_splits_words(monkeypatch):
    require_compared_release()
    body = "from datatrove.pipeline.filters import GopherQualityFilter\n"
    body += "Local([lambda *_: [], GopherQualityFilter()], depends=Local(steps())).run()"
    if "with tokenmill's word splitting" not in start(body, *HERE):
        pytest.skip("this release of spaCy was not compared")
    loads = []
    monkeypatch.setattr("tokenmill.datatrove.ranks.preload_splitter", lambda: loads.append(1))
    monkeypatch.setattr("gc.freeze", lambda: None)
    for name, expected in (("pipeline", []), ("pipeline-2", [1])):
        preload_inputs(folders_of("runs/script")[name])
        assert loads == expected


def test_datatrove_rank_inherits_the_script_umask_and_flushes_unclosed_files():
    body = (
        "import gzip, os\nfiles = []\n"
        "def save(*_):\n    files.append(open('ids.txt', 'w'))\n    files[-1].write('7')\n"
        "    os.kept = gzip.open('ids.gz', 'wt')\n    os.kept.write('8')\n"
        "Local([lambda *_: []]).run()\n"
        "before = os.umask(0o077)\nLocal([save]).run()\nos.umask(before)"
    )
    start(body)
    assert Path("ids.txt").read_text() == "7"
    assert gzip.decompress(Path("ids.gz").read_bytes()) == b"8"
    assert Path("ids.txt").stat().st_mode & 0o777 == 0o600


def test_missing_step_dependency_raises_the_datatrove_pip_install_error():
    body = "class Step(Number): _requires_dependencies = ['numpy', ('json', 'not-installed')]\nStep()"
    assert "`pip install not-installed`" in start(body, code=1)


def test_datatrove_caps_the_version_of_none_of_our_base_dependencies():
    require_compared_release()
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    ours = {Requirement(each).name.lower() for each in project["dependencies"]}
    theirs = map(Requirement, importlib.metadata.requires("datatrove"))
    used = [each for each in theirs if not each.marker or re.search('"(processing|io)"', str(each.marker))]
    capped = {each.name.lower() for each in used if {one.operator for one in each.specifier} - {">="}}
    assert not capped & ours


def test_datatrove_extra_does_not_directly_require_the_tokenizers_package():
    require_compared_release()
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    ours = project["dependencies"] + project["optional-dependencies"]["datatrove"]
    for each in map(Requirement, ours + importlib.metadata.requires("datatrove")):
        if not each.marker:
            assert each.name != "tokenizers"
            assert not each.extras
