"""The code of a script job: which edits count as changes, and which version a queued job runs."""

import os
import shlex
import shutil
import subprocess
import sys
import zipfile
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tokenmill.cli import app
from tokenmill.executors.frozen import project_search
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.executors.frozen.project import ProjectReader
from tokenmill.executors.frozen.script_code import ScriptCode
from tokenmill.executors.frozen.script_history import Period, ScriptHistory
from tokenmill.executors.frozen.snapshot import Snapshot, snapshot_path
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.kinds import JobKind
from tokenmill.storage import sharing

IMPORT_BY_NAME = "import importlib, sys, util; print(util.WORD, importlib.import_module(sys.argv[1]).WORD)"


@pytest.fixture(autouse=True)
def in_project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    umask = os.umask(0o022)
    write("train.py", IMPORT_BY_NAME)
    write("util.py")
    write("models/net.py", "WORD = 'old'  # the model")
    yield
    os.umask(umask)


def write(name, text="WORD = 'old'"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


def make_job(command):
    config = {"command": shlex.split(command), "working_dir": os.getcwd()}
    return Job(name="script", entry="tokenmill.none", config=config, declared_kind=JobKind(role="script"))


class Executions:
    """Executions of a command without a process. Each has its own period, long before the test."""

    def __init__(self):
        self.job = make_job("python train.py")
        self.history = ScriptHistory()

    def inspect(self):
        return ScriptCode(self.job, self.history, ProjectReader(UserModules(), ""))

    def run(self, command="", written=None):
        """Record an execution during which some files get a new text."""
        self.job = make_job(command) if command else self.job
        start = 1000 * (len(self.history.periods) + 1)
        period = Period(start, start + 10)
        self.history = ScriptHistory(
            recorded=self.inspect().digests,
            command=tuple(self.job.config["command"]),
            last_periods=(period,),
            periods=(*self.history.periods, period),
        )
        for name, text in (written or {}).items():
            write(name, text)
            os.utime(name, (start + 5, start + 5))

    def changes(self):
        return self.inspect().list_changes()

    def uncertain(self):
        return self.inspect().list_uncertain_files()

    def frozen(self):
        return {os.path.relpath(path) for path in self.inspect().files}


@pytest.fixture
def executions():
    return Executions()


MAY_BE_OUTPUTS = [
    ("python train.py", "models/net.py"),
    ("make train", "models/net.py"),
    ("python train.py --log-config x.json", "x.json"),
    ("python train.py --params sweep1.json", "sweep1.json"),
    ("python train.py --data out/train.json", "out/train.json"),
    ("python train.py +model=y.yaml,x.yaml", "x.yaml"),
    ("python train.py @arguments.txt", "arguments.txt"),
    ("python ../other/train.py", "../other/models/net.py"),
]


@pytest.mark.parametrize(
    ("command", "name"),
    [
        *MAY_BE_OUTPUTS,
        ("python train.py models.net", "models/net.py"),
        ("python train.py", "util.py"),
        ("python train.py --config x.yaml", "x.yaml"),
        ("python train.py --config=x.json", "x.json"),
        ("python train.py --cfg settings", "settings"),
        ("python train.py config/train.py", "config/train.py"),
        ("python train.py --model=../other/small.py", "../other/small.py"),
        ("bash go.sh", "go.sh"),
        ("bash go.sh", "env.sh"),
        ("bash go.sh", "x.yaml"),
    ],
)
@pytest.mark.parametrize("is_job_running", [False, True])
def test_editing_a_file_that_a_script_job_uses_is_detected_as_a_code_change(
    executions, command, name, is_job_running
):
    write("go.sh", "source env.sh\nCONFIG=x.yaml\ntorchrun train.py $CONFIG")
    write("../other/train.py")
    if name != "go.sh":
        write(name, "# first")
    edited = Path(name).read_text() + "\n# second"
    if is_job_running:
        executions.run(command, {name: edited})
    else:
        executions.run(command)
        assert executions.changes() == []
        write(name, edited)
    if is_job_running and (command, name) in MAY_BE_OUTPUTS:
        assert (executions.changes(), executions.uncertain()) == ([], [name])
        assert executions.inspect().list_doubtful_files() == [name]
    else:
        assert (executions.changes(), executions.uncertain()) == ([name], [])
    executions.run()
    assert executions.changes() == []
    assert name in executions.history.recorded


@pytest.mark.parametrize(
    ("name", "after_job", "during_job"),
    [
        ("conf/optimizer/adam.yaml", "change", "doubtful"),
        ("configs/logs/a.json", "change", "doubtful"),
        ("config.yaml", "change", "doubtful"),
        ("used_config.yaml", "change", ""),
        ("experiments/small.yaml", "doubtful", "doubtful"),
        ("model.json", "doubtful", "doubtful"),
        ("scores_1.json", "", ""),
        ("seed1/config.yaml", "", ""),
        ("lightning_logs/version_0/hparams.yaml", "", ""),
        ("outputs/a/conf/adam.yaml", "", ""),
        ("best/adapter_config.json", "", ""),
    ],
)
def test_edit_of_a_config_that_the_command_does_not_name_is_told_from_an_output(
    executions, name, after_job, during_job
):
    def judge():
        code = executions.inspect()
        return "".join(["change"] * len(code.list_changes()) + ["doubtful"] * len(code.list_doubtful_files()))

    write("util.py", "load('config.yaml', 'model.json')\nsave(f'{folder}/config.yaml', 'used_config.yaml')")
    write("best/model.safetensors")
    write(name, "1")
    executions.run()
    write(name, "1")
    assert judge() == ""
    write(name, "2")
    assert judge() == after_job
    executions.run(written={name: "3"})
    assert judge() == during_job


def test_package_outside_the_project_is_tracked_if_imported_or_named_in_a_config(executions, monkeypatch):
    names = ["../libs/imported/part.py", "../libs/named/net.py", "../libs/unused/net.py"]
    for name in names:
        write(name)
        write(Path(name).with_name("__init__.py"))
    monkeypatch.syspath_prepend("../libs")
    write("models/net.py", "import imported")
    write("x.yaml", "_target_: named.net.Net")
    executions.run("python train.py x.yaml")
    for name in names:
        write(name, "edited")
    assert executions.changes() == names[:2]


def test_adding_or_deleting_unimported_files_is_reported_but_is_not_a_code_change(executions):
    write("models/unused.py", "# unused")
    shutil.copy("train.py", "train-seed1.py")
    write("out/first/config.py")
    write("out/second/train.py", "an older version")
    executions.run()
    shutil.rmtree("out/first")
    os.rename("train-seed1.py", "train-seed2.py")
    shutil.copy("train.py", "out/second")
    shutil.copytree("models", "out/third/models")
    assert executions.changes() == []
    write("plot.py", "# new")
    os.remove("models/unused.py")
    assert executions.changes() == []
    assert {"models/unused.py", "plot.py"} <= set(executions.uncertain())


def test_added_module_is_a_code_change_if_the_command_names_it_by_dotted_path(executions):
    executions.run("python train.py layers.new.Layer")
    write("layers/new.py")
    assert executions.changes() == ["layers/new.py"]


@pytest.mark.parametrize("arguments", ["--config c.yaml", "layers.new"])
def test_module_created_during_a_job_becomes_code_once_a_dotted_name_refers_to_it(executions, arguments):
    write("c.yaml", "model: base")
    executions.run("python train.py --config c.yaml", {"layers/new.py": "# first"})
    write("c.yaml", "model: layers.new")
    executions.run(f"python train.py {arguments}")
    assert "layers/new.py" in executions.frozen()
    write("layers/new.py", "# second")
    assert executions.changes() == ["layers/new.py"]


@pytest.mark.parametrize("name", ["layers/new.py", "results.json", "dump.py"])
def test_later_edit_of_a_script_output_is_reported_but_is_not_a_code_change(executions, name):
    executions.run("python train.py dump.py --results results.json", {name: "# first"})
    assert executions.uncertain() == []
    write(name, "# by the user, or by another run")
    assert (executions.changes(), executions.uncertain()) == ([], [name])


@pytest.mark.parametrize("name", ["out/src/train.py", "loose.py", "imported.py", "dump.py", "result.yaml"])
def test_file_created_by_the_script_is_never_tracked_as_code(executions, name):
    write("train.py", "open('imported.py', 'w').close(); import imported")
    for number in range(3):
        executions.run("python train.py dump.py result.yaml", {name: f"# {number}"})
        assert executions.changes() == []
        assert name not in executions.frozen()
        write("util.py", f"# {number}")
        assert executions.changes() == ["util.py"]


@pytest.mark.parametrize(
    ("arguments", "name", "is_uncertain"),
    [
        ("--output r.yaml", "r.yaml", False),
        ("--output dump.py", "dump.py", False),
        ("scores.json", "scores.json", True),
        ("--results r.yaml", "r.yaml", True),
        ("", "out/config.py", True),
        ("", "version.py", True),
    ],
)
def test_overwriting_a_preexisting_output_file_is_not_a_code_change(
    executions, arguments, name, is_uncertain
):
    write("util.py", "open('version.py', 'w').close(); import version")
    write(name, "# of another command")
    executions.run(f"python train.py {arguments}", {name: "# new"})
    assert executions.changes() == executions.inspect().list_doubtful_files() == []
    assert executions.uncertain() == ([name] if is_uncertain else [])


def test_overwritten_copy_of_the_script_counts_as_an_output_and_not_as_code(executions):
    write("out/train.py", "# of another command")
    executions.run(written={"out/train.py": IMPORT_BY_NAME})
    assert (executions.changes(), executions.uncertain()) == ([], [])


def test_module_added_while_the_job_runs_is_frozen_if_imported_or_else_noted(executions):
    executions.run(written={"loss.py": "", "models/new.py": ""})
    write("util.py", "import loss")
    assert executions.changes() == ["loss.py", "util.py"]
    [note] = executions.inspect().notes
    assert note.endswith("touch models/new.py")
    Path("models/new.py").touch()
    assert {"loss.py", "models/new.py"} <= executions.frozen()


def test_files_used_by_the_next_command_are_not_treated_as_outputs_of_the_previous_job(executions):
    executions.run(written={"next.py": "import loss", "loss.py": "", "next.yaml": ""})
    executions.run("python next.py next.yaml")
    assert {"next.py", "loss.py", "next.yaml"} <= executions.history.recorded.keys()


def test_code_record_of_an_earlier_release_detects_changes_only_in_recorded_files(executions):
    executions.run("python train.py --config x.yaml")
    executions.history = replace(executions.history, recorded=UserModules().digests(executions.job))
    for name in ("x.yaml", "models/net.py", "new.py"):
        write(name, "edited")
    assert executions.changes() == []
    write("util.py", "edited")
    assert executions.changes() == ["util.py"]


def test_owner_only_files_leave_no_copy_or_plain_digest_in_the_run(executions):
    for name in ("keys.py", "keys.yaml"):
        write(name, "sesame")
        os.chmod(name, 0o600)
    write("public.yaml", "sesame")
    executions.run("python train.py keys.yaml public.yaml")
    assert "keys.py" not in executions.frozen()
    assert executions.history.recorded["keys.yaml"] != executions.history.recorded["public.yaml"]
    write("keys.yaml", "another key")
    assert executions.changes() == ["keys.yaml"]
    os.chmod("train.py", 0o600)  # as with umask 077
    assert "keys.py" in executions.frozen()


@pytest.mark.parametrize(
    ("project_mode", "run_dir", "run_mode", "archive_mode", "is_all_frozen"),
    [
        (0o755, "../run", 0o755, 0o644, True),
        (0o750, "../run", 0o755, 0o640, True),
        (0o700, "../run", 0o755, 0o600, True),
        (0o700, "run", 0o755, 0o644, True),
        (0o750, "../run", 0o2770, 0o640, True),
        (0o700, "../run", 0o2770, 0o640, False),
    ],
)
def test_code_archive_does_not_expose_files_of_a_private_project_folder(
    monkeypatch, project_mode, run_dir, run_mode, archive_mode, is_all_frozen
):
    monkeypatch.setattr(sharing, "user_name", lambda uid: "one of a team")
    os.chmod(".", project_mode)
    os.mkdir(run_dir)
    os.chmod(run_dir, run_mode)
    run_url = os.path.abspath(run_dir)
    sharing.make_run_folder(run_url)
    snapshot = Snapshot([make_job("python train.py")], Site(name="test"), run_url)
    snapshot.store(run_url)
    [path] = Path(run_url, "code").glob("modules-*.zip")
    assert path.stat().st_mode & 0o777 == archive_mode
    with zipfile.ZipFile(path) as archive:
        names = {os.path.basename(name) for name in archive.namelist()}
    assert "util.py" in names
    assert ("net.py" in names) == is_all_frozen
    assert bool(snapshot.notes) != is_all_frozen


def test_project_over_the_size_limit_freezes_only_imports_and_notes_what_is_left_out(executions, monkeypatch):
    monkeypatch.setattr(project_search, "MAX_PACKAGE_FILES", 0)
    assert executions.frozen() == {"train.py", "util.py"}
    [note] = executions.inspect().notes
    assert "1 more folders may be left out" in note


def test_edit_beyond_the_limits_of_the_search_is_doubtful(executions, monkeypatch):
    monkeypatch.setattr(project_search, "MAX_FOLDERS", 1)
    executions.run()
    written_at = os.stat("models/net.py").st_ctime
    executions.history = replace(executions.history, recorded_at=written_at + 1)
    assert executions.inspect().list_doubtful_files() == []
    executions.history = replace(executions.history, recorded_at=written_at - 1)
    assert executions.inspect().list_doubtful_files() == ["models/net.py"]


@pytest.mark.parametrize("code", ["glob.glob('conf/*.yaml')", "open('conf/a.yaml')"])
def test_added_or_deleted_config_is_doubtful_if_the_script_opens_it_or_lists_its_folder(executions, code):
    write("train.py", code)
    write("conf/a.yaml")
    executions.run()
    os.rename("conf/a.yaml", "conf/b.yaml")
    expected = ["conf/a.yaml", "conf/b.yaml"] if "glob" in code else ["conf/a.yaml"]
    assert executions.inspect().list_doubtful_files() == expected


@pytest.mark.parametrize(
    ("code", "name", "is_doubtful"),
    [
        ("glob.glob('conf/*.yaml')", "conf/b.yaml", True),
        ("glob.glob('conf/*.yaml')\nopen('conf/b.yaml', 'w')", "conf/b.yaml", False),
        ("glob.glob('conf/*.yaml')", "summary.yaml", False),
        ("os.listdir('trials')", "trials/b.yaml", True),
        ("pkgutil.iter_modules(['models'])", "models/other.py", True),
    ],
)
def test_file_that_appears_during_a_job_is_doubtful_if_the_script_may_find_it(
    executions, code, name, is_doubtful
):
    write("train.py", code)
    write("conf/a.yaml")
    write("trials/a.yaml")
    executions.run(written={name: "1"})
    assert executions.inspect().list_doubtful_files() == ([name] if is_doubtful else [])


def queue(command):
    """Freeze a command's code, and return a function that runs it as a job would."""
    snapshot = Snapshot([make_job(command)], Site(name="test"))
    snapshot.store(os.path.abspath("../run"))
    path = snapshot_path("../run", snapshot.record)
    os.utime(path, (1, 1))  # so that every edit is later, however coarse the clock is
    variables = os.environ | {"PYTHONPATH": path}
    words = shlex.split(command)
    return lambda: subprocess.run(words, env=variables, capture_output=True, text=True, check=False)


LAYOUTS = {
    "deleted-namespace": ("a/b/c/net.py", "", "a.b.c.net"),
    "src": ("src/kit/net.py", "import sys; sys.path.append('src')", "kit.net"),
    "linked-folder": ("../elsewhere/net.py", "", "linked.net"),
    "finder-of-an-editable-install": (
        "lib/net.py",
        (
            "import importlib.util, sys\n"
            "class Finder:\n"
            "    def find_spec(name, path, target):\n"
            "        return importlib.util.spec_from_file_location(name, 'lib/net.py')\n"
            "sys.meta_path.append(Finder)"
        ),
        "kit",
    ),
}


@pytest.mark.not_quick
@pytest.mark.parametrize("layout", LAYOUTS)
def test_queued_job_runs_the_frozen_version_of_a_dynamically_imported_module(layout):
    file, setup, module = LAYOUTS[layout]
    write(file)
    write("util.py", f"WORD = 'old'\n{setup}")
    os.symlink("../elsewhere", "linked")
    write("go.sh", f"python train.py {module}")
    start = queue("bash go.sh")
    for name in ("util.py", file):
        write(name, "WORD = 'newer'")
    shutil.rmtree("a", ignore_errors=True)
    done = start()
    assert (done.stdout, done.stderr) == ("old old\n", "")


@pytest.mark.not_quick
def test_job_fails_when_it_would_mix_frozen_modules_with_a_newly_added_module():
    start = queue("python train.py added")
    write("added.py", "WORD = 'newer'")
    assert start().stderr == ""
    write("util.py", "WORD = 'newer'")
    done = start()
    assert (done.returncode, done.stdout) == (1, "")
    assert f"would mix old and new code. {os.path.abspath('added.py')} is not frozen" in done.stderr


@pytest.mark.not_quick
def test_job_fails_when_its_script_execs_an_edited_file_beside_the_frozen_copy_of_another():
    write("train.py", "exec(open('util.py').read())")
    start = queue("python train.py")
    write("util.py", "WORD = 'newer'")
    assert start().stderr == ""
    write("models/net.py", "WORD = 'newer'")
    done = start()
    assert done.returncode == 1
    assert "would mix old and new code" in done.stderr


@pytest.mark.not_quick
def test_job_fails_when_it_imports_the_frozen_copy_of_a_module_it_just_generated():
    # The pause lets the file system's coarse clock pass the start of the process.
    write("train.py", "import time; time.sleep(0.05); open('util.py', 'w').close(); import util")
    assert "If your script generates this file" in queue("python train.py")().stderr


@pytest.mark.not_quick
def test_submit_reruns_after_a_code_edit_but_not_because_of_its_own_outputs():
    def submit(*flags, code=0):
        words = ["submit", "--executor", "local", *flags, "--", "bash", "go.sh", "--config", "x.yaml"]
        result = CliRunner().invoke(app, words)
        assert result.exit_code == code, result.stderr
        return result

    # The script writes Python and JSON files. They do not make a second submission run.
    write("x.yaml", "width: 1")
    write("conf/model/small.yaml", "depth: 1")
    write("model.json", "1")
    write(
        "go.sh", "mkdir -p out; cp -p *.py out; echo $$ | tee result.json >pid.py; python train.py models.net"
    )
    assert submit().stdout == "old old\n"
    assert "NOTHING RUNS" in submit().stderr

    # Editing a module and a config makes the command run once more.
    write("models/net.py", "WORD = 'newer'")
    write("x.yaml", "width: 2")
    write("conf/model/small.yaml", "depth: 2")
    result = submit()
    assert result.stdout == "old newer\n"
    assert "has changed: conf/model/small.yaml; models/net.py; x.yaml\n" in result.stderr
    assert "NOTHING RUNS" in submit().stderr

    # For a file that may be a config or another run's output, the user decides.
    write("model.json", "2")
    assert "model.json" in submit(code=1).stderr
    assert "NOTHING RUNS" in submit("--keep-old-inputs").stderr
    assert submit("--use-new-inputs").stdout == "old newer\n"


@pytest.mark.not_quick
@pytest.mark.parametrize("data", ["rows/a.csv", pytest.param("rows", marks=pytest.mark.slow)])
def test_submit_is_refused_after_a_change_of_data_that_its_command_names(data):
    def submit(*flags, code=0):
        words = ["submit", "--executor", "local", *flags, "--", "bash", "go.sh", data, "copy.csv"]
        result = CliRunner().invoke(app, words)
        assert result.exit_code == code, result.stderr
        return result

    write("go.sh", "grep -rh . $1 | tee $2")
    write("rows/a.csv", "1")
    write("copy.csv", "")
    submit()
    write("rows/a.csv", "1")
    write("copy.csv", "an output may change")
    assert "NOTHING RUNS" in submit().stderr
    write("rows/a.csv", "2")
    assert data in submit(code=1).stderr
    assert submit("--use-new-inputs").stdout == "2\n"


@pytest.mark.not_quick
def test_submit_is_refused_if_its_data_changed_while_the_script_ran():
    words = ["--executor", "local", "--", "bash", "go.sh", "--data", "rows.csv"]
    write("rows.csv", "1")
    write("go.sh", "cat $2; grep -q 22 $2 || echo 22 >$2")  # stands in for the user's edit
    assert CliRunner().invoke(app, ["submit", *words]).stdout.strip() == "1"
    assert "rows.csv" in CliRunner().invoke(app, ["submit", *words]).stderr
    assert CliRunner().invoke(app, ["submit", "--use-new-inputs", *words]).stdout == "22\n"
    assert "NOTHING RUNS" in CliRunner().invoke(app, ["submit", *words]).stderr


@pytest.mark.not_quick
def test_submit_reports_outputs_overwritten_by_another_run_without_rerunning(caplog):
    def submit(value):
        words = ["submit", "--executor", "local", "--", "bash", "go.sh", value, "--results", "results.json"]
        result = CliRunner().invoke(app, words)
        assert result.exit_code == 0, result.stderr
        return result.stderr

    write("out/config.py", "0")
    write("dump.py", "0")
    write("go.sh", "folder=out; echo $1 | tee $folder/config.py $3 >dump.py")
    submit("1")
    submit("2")
    messages = submit("1") + caplog.text
    assert Path("results.json").read_text() == "2\n"
    assert "dump.py; out/config.py; results.json. If the command needs one of them, add --again" in messages
    assert "runs again" not in messages


@pytest.mark.not_quick
def test_submit_does_not_claim_that_a_config_is_unchanged_if_it_was_never_recorded():
    words = ["submit", "--executor", "local", "--run-dir", "../run", "--", "cat", "x.yaml"]
    write("x.yaml", "width: 1")
    assert CliRunner().invoke(app, words).exit_code == 0
    [record] = Path("../run").rglob("modules.json")
    record.write_text("{}")
    write("x.yaml", "width: 2")
    messages = CliRunner().invoke(app, words).stderr
    assert "NOTHING RUNS" in messages
    assert "Its configs and the other files of the project are not" in messages
    assert "unchanged" not in messages
