"""tools/test itself: what it runs at once, where it stops, where it continues, and what it prints."""

import dataclasses
import shlex
import subprocess
import sys
import threading

import pytest
from tools.lib.program import ROOT
from tools.lib.tiers.passed import PassedFile
from tools.lib.tiers.running import Runner
from tools.lib.tiers.schedule import run_stages
from tools.lib.tiers.steps import Step, build_pytest_step
from tools.lib.tiers.summary import print_summary
from tools.lib.tiers.verdicts import Verdict


@pytest.fixture
def runner(tmp_path):
    return Runner(work=tmp_path, logs=tmp_path / "logs", passed=PassedFile(tmp_path / "passed.jsonl"))


def python_step(name, job, source="pass", **fields):
    return Step(
        name=name, job=job, seconds=0, command="-c", arguments=shlex.quote(source), has_rows=False, **fields
    )


def run(steps, runner):
    return {result.step.name: result.verdict.outcome for result in run_stages(steps, runner, 1)}


def test_only_a_failure_of_lint_stops_the_other_steps(runner):
    last = python_step("last", "long")
    assert run([last, python_step("style", "lint", "exit(1)")], runner) == {"style": "failed"}
    assert run([last, python_step("mypy", "types", "exit(1)")], runner) == {
        "mypy": "failed",
        "last": "passed",
    }


def test_a_second_call_repeats_lint_and_what_has_not_passed(runner, tmp_path):
    trace = tmp_path / "trace"
    cases = [("l", "lint", 0), ("p", "long", 0), ("f", "long", 1), ("s", "long", 3)]
    steps = [
        python_step(name, job, f"open({str(trace)!r}, 'a').write({name!r}); exit({code})", skip_code=3)
        for name, job, code in cases
    ]
    assert run(steps, runner) == {"l": "passed", "p": "passed", "f": "failed", "s": "skipped"}
    assert run(steps, runner)["p"] == "passed earlier"
    assert trace.read_text() == "lpfs" + "lfs"


def test_steps_fill_the_cores_and_never_take_more(runner, monkeypatch):
    running = {}
    seen = []
    pair = threading.Barrier(2)

    def note(_, step, num_cores):
        running[step.name] = num_cores
        seen.append(dict(running))
        if not step.runs_alone:
            pair.wait(600)
        del running[step.name]
        return Verdict("passed")

    monkeypatch.setattr(Runner, "run", note)
    steps = [build_pytest_step(name, "data", 1, "") for name in "abcd"]
    run_stages([python_step("alone", "faults", runs_alone=True), *steps], runner, 4)
    assert max(sum(each.values()) for each in seen) == 4
    assert [each for each in seen if "alone" in each] == [{"alone": 4}]


def test_a_step_that_hangs_is_stopped_and_fails(runner, monkeypatch):
    monkeypatch.setattr("tools.lib.tiers.running.MIN_LIMIT_SECONDS", 0)
    monkeypatch.setattr("tools.lib.tiers.running.CLEANUP_SECONDS", 0.01)
    assert run([python_step("x", "long", "import signal; signal.pause()")], runner) == {"x": "failed"}


def test_the_summary_names_failures_and_missing_peers(runner, capsys):
    peer = Step(name="compare/x", job="long", seconds=1, arguments="{peers}/trl")
    steps = [peer, python_step("good", "long"), python_step("bad", "long", "exit('the ' + 'reason')")]
    print_summary(run_stages(steps, runner, 2), runner, [])
    lines = capsys.readouterr().out.splitlines()
    assert "the reason" in lines
    assert "skipped: compare/x: it needs --peers FOLDER with trl" in lines
    assert lines[-1] == "1 passed, 1 failed, 1 skipped"


SAMPLE_CONFTEST = """
import pathlib, resuming
def pytest_addoption(parser):
    parser.addoption("--tier")
    parser.addoption("--folder-times", action="store_true")
    parser.addoption("--passed-file", type=pathlib.Path)
def pytest_configure(config): config.pluginmanager.register(resuming.Resuming(config))
"""
SAMPLE_TESTS = """
import pytest
@pytest.fixture
def broken():
    yield
    raise OSError
def test_good(): pass
def test_bad(): assert False
def test_teardown(broken): pass
def test_skipped(): pytest.skip("no peer")
"""


@pytest.mark.slow_except("1")
@pytest.mark.parametrize("num_cores", [1, 2])
def test_pytest_continues_with_the_tests_that_have_not_passed(runner, tmp_path, capsys, num_cores):
    (tmp_path / "conftest.py").write_text(SAMPLE_CONFTEST)
    (tmp_path / "test_a.py").write_text(SAMPLE_TESTS)
    (tmp_path / "pytest.ini").write_text(f"[pytest]\npythonpath = '{ROOT}/tests/support' '{ROOT}/tools'\n")
    words = [f"{tmp_path}/test_a.py", f"--basetemp={tmp_path}/temporary", "-ra"]
    words += ["--disable-plugin-autoload", "-p", "xdist"]
    steps = [build_pytest_step("sample", "long", 1, shlex.join(words))]
    for num_passed in (2, 1):
        print_summary(run_stages(steps, runner, num_cores), runner, [])
        lines = capsys.readouterr().out.splitlines()
        assert lines[-1] == f"{num_passed} passed, 2 failed, 1 skipped"
        assert "skipped: 1 of pytest:sample: no peer" in lines
        assert list(runner.passed.read()) == ["test_a.py::test_good"]
    for word, outcome in (("test_good", "passed"), ("misspelt", "failed")):
        [result] = run_stages(steps, dataclasses.replace(runner, pytest_arguments=["-k", word]), num_cores)
        assert result.verdict.outcome == outcome
    assert list(runner.passed.read()) == ["test_a.py::test_good"]


@pytest.mark.parametrize(
    ("then", "now", "is_finished", "restart", "is_kept"),
    [
        ("a", "b", False, False, True),
        ("a", "a", False, True, False),
        ("a", "a", True, False, True),
        ("a", "b", True, False, False),
        ("a-dirty", "a-dirty", True, False, False),
    ],
)
def test_a_finished_record_says_nothing_about_other_code(
    load_program, runner, monkeypatch, then, now, is_finished, restart, is_kept
):
    program = load_program("test")
    runner.passed.commit = then
    runner.passed.add(program.FINISHED if is_finished else "a test")
    monkeypatch.setattr("tools.lib.tiers.passed.describe_checkout", lambda: now)
    assert bool(program.continue_record(runner.work, restart=restart).read()) == is_kept


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--workers 0", "expected 1 or more"),
        ("--only fault", "Did you mean faults?"),
        ("--restart", "needs --all"),
        ("--all -- -k plan", "take no arguments for pytest"),
    ],
)
def test_wrong_options_are_refused(words, message):
    command = [sys.executable, str(ROOT / "tools/test"), *words.split()]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert message in result.stderr


def test_the_time_is_added_up_by_folder(tmp_path):
    (tmp_path / "conftest.py").write_text(
        "from folder_times import FolderTimes\n"
        "def pytest_configure(config): config.pluginmanager.register(FolderTimes())\n"
    )
    busy = (
        "import time\ndef test():\n end = time.process_time() + 0.2\n while time.process_time() < end: pass\n"
    )
    for name in ("data/test_a.py", "data/words/test_b.py", "test_c.py"):
        path = tmp_path / "tests" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(busy)
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "xdist", "-n", "1"]
    command += ["-o", f"pythonpath='{ROOT / 'tests/support'}'"]
    command += [f"--basetemp={tmp_path / 'temporary'}"]  # else it removes the folders of earlier suites
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    lines = output.partition("time by folder")[2].splitlines()[2:5]
    rows = {folder: (int(tests), float(cpu)) for tests, _, cpu, folder in map(str.split, lines)}
    assert {folder: tests for folder, (tests, _) in rows.items()} == {"tests/data": 2, "tests": 1, "all": 3}
    assert rows["all"][1] > rows["tests/data"][1] >= 0.3
