"""A map's results belong to its items, across calls, jobs and versions."""

import functools
import importlib
import os
import re
import sys
import time
from pathlib import Path

import pytest
from typer.testing import CliRunner

import tokenmill
from tokenmill.api import map_jobs, mapping
from tokenmill.cli import app
from tokenmill.errors import ConfigError, MapError
from tokenmill.run_folder.reading import folders_of

pytestmark = pytest.mark.not_quick


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def divide_all(items, **options):
    def divide(item):
        with open("calls", "a") as file:
            print(item, file=file)
        print("dividing by", item)
        while os.path.exists(f"hold-{item}"):
            time.sleep(0.05)
        return 12 // item

    return tokenmill.map(divide, items, "run", **{"executor": "local"} | options)


def read_calls():
    return sorted(map(int, Path("calls").read_text().split()))


def invoke(*words, code=0):
    result = CliRunner().invoke(app, words)
    assert result.exit_code == code, result.output
    return result


def define(source):
    names = {"__name__": "__main__"}
    exec(source, names)
    return names["work"]


@pytest.fixture
def on_slurm(fake_slurm):
    Path("site.yaml").write_text("poll_seconds: 0.1\nsettle_seconds: 0")
    Path("hold-1").touch()
    yield {"executor": "slurm", "site": "site.yaml"}
    Path("hold-1").unlink(missing_ok=True)


def test_map_results_are_stored_once_across_calls_and_work_with_gc_logs_and_verify():
    # Map an unrelated function, then another function twice. gc leaves the two current results.
    tokenmill.map(str, [1], "run", executor="local")
    divide_all([1])
    [first] = Path(folders_of("run")["map"].url).glob("data/results/*")
    assert divide_all([2, 1]) == [6, 12]
    invoke("gc", "run", "--superseded")
    assert len(list(Path("run").rglob("jobs/**/*.bin"))) == 2
    assert divide_all([1, 2]) == [12, 6]
    assert re.findall(r"dividing by (\d)", invoke("logs", "run", "map").stdout) == ["1", "2"]

    # After a damaged result is repaired, only its item runs again.
    first.write_bytes(b"damaged")
    assert "wrong size" in invoke("verify", "run", code=1).output
    invoke("verify", "run", "--repair")
    assert divide_all([1, 2]) == [12, 6]
    assert read_calls() == [1, 1, 2]


def test_map_over_a_subset_ignores_failed_items_outside_the_subset():
    divide_all([1])
    with pytest.raises(MapError, match="item 2"):
        divide_all([1, 2, 0], batch_size=2)
    assert "item 2: ZeroDivision" in tokenmill.open_run("run").jobs["map"].message
    assert divide_all([2]) == [6]
    assert tokenmill.open_run("run").state == "complete"
    invoke("gc", "run", "--superseded")
    assert divide_all([2, 1]) == [6, 12]
    assert read_calls() == [0, 1, 2]


def test_each_occurrence_of_a_duplicate_map_item_keeps_its_own_result():
    calls = [tokenmill.map(os.urandom, [8] * count, "run", executor="local") for count in (1, 3, 2)]
    assert len(set(calls[1])) == 3
    assert calls == [calls[1][:1], calls[1], calls[1][:2]]


def test_map_call_racing_with_another_call_does_not_run_the_same_item_twice(monkeypatch):
    start_run = mapping.start_run

    def start_late(*arguments):
        monkeypatch.setattr(mapping, "start_run", start_run)
        divide_all([1])
        start_run(*arguments)

    monkeypatch.setattr(mapping, "start_run", start_late)
    assert divide_all([1, 2]) == [12, 6]
    assert read_calls() == [1, 2]


@pytest.mark.slow
def test_map_does_not_resubmit_items_that_are_already_running(on_slurm):
    divide_all([0, 3, 1], detach=True, ntasks=1, **on_slurm)
    divide_all([1, 2], detach=True, **on_slurm)
    assert list(folders_of("run")) == ["map", "map2"]
    invoke("resume", "run", "--dry-run", "--set", "jobs.map2.resources.cpus=2")
    assert divide_all([2], **on_slurm) == [6]  # while the 1 runs
    Path("hold-1").unlink()
    assert divide_all([1, 2, 3], **on_slurm) == [12, 6, 4]
    assert read_calls() == [0, 1, 2, 3]


@pytest.mark.slow
def test_local_map_waits_for_items_already_queued_on_slurm(on_slurm, monkeypatch, capsys):
    divide_all([1], detach=True, **on_slurm)
    assert divide_all([2]) == [6]
    assert "will NOT be restarted" in capsys.readouterr().err
    monkeypatch.setattr(map_jobs, "print_note", lambda _: Path("hold-1").unlink())
    assert divide_all([1, 2, 3]) == [12, 6, 4]
    assert read_calls() == [1, 2, 3]


@pytest.mark.parametrize("run_dir", [None, "run"])
def test_map_names_what_changed_in_the_function_and_the_suggested_version_keeps_results(
    run_dir, monkeypatch, capsys
):
    # The mapped function depends on a variable, a helper function, an argument and a module.
    source = "import map_base\nA = 1\nB = 5\ndef add(x): return x + A + B\n"
    source += "def work(x, k): return map_base and add(x)"
    Path("map_base.py").touch()
    monkeypatch.syspath_prepend(Path.cwd())
    monkeypatch.delitem(sys.modules, "map_base", raising=False)

    def call(text, items, k=0, **options):
        return tokenmill.map(
            functools.partial(define(text), k=k), items, run_dir, executor="local", **options
        )

    def explain(text, k=0):
        call(text, [1], k, dry_run=True)
        return re.search(r'last call.*: (.*)\. If .*version="(\w+)"', capsys.readouterr().err)

    # After a first call, a dry run names each kind of change.
    assert call(source, [1]) == [7]
    changed = source.replace("A = 1", "A = 100")
    assert explain(changed)[1] == "the variable A of add"
    assert explain(source.replace("x + A", "x - A"))[1] == "the code of add"
    assert explain(source, k=1)[1] == "the argument k"
    Path("map_base.py").write_text("C = 1")
    importlib.reload(sys.modules["map_base"])
    name, version = explain(source).groups()
    assert name == "the module map_base.py"

    # With the suggested version, item 1 keeps its old result and only item 2 runs the new code.
    assert call(changed, [1, 2], version=version) == [7, 107]
    assert "after a change of the variable A" in capsys.readouterr().err


def test_map_with_a_fixed_version_keeps_results_after_their_class_is_edited():
    source = "class Box:\n def __init__(self, x): self.x = {} * x\ndef work(x): return Box(x)"
    for factor, version, expected in [(1, 0, [1]), (10, 0, [1, 20]), (10, 1, [10])]:
        work = define(source.format(factor))
        boxes = tokenmill.map(work, [1, 2][: len(expected)], version=version, executor="local")
        assert [box.x for box in boxes] == expected
        assert {type(box) for box in boxes} == {work.__globals__["Box"]}
    with pytest.raises(ConfigError, match="lambdas"):
        tokenmill.map(lambda x: x, [1], version=1)


def test_suggested_code_version_after_a_script_edit_reruns_only_the_failed_items():
    Path("a.sh").write_text("echo $1 | tee -a calls; echo '# edited' >> a.sh\n")
    words = ["map", "--executor", "local", "--batch-size", "3", "sh a.sh", "1", "2", "3"]
    advice = re.search(r"--code-version \w+", invoke(*words, code=1).stderr)[0]
    assert "the script 'a.sh'" in invoke(*words, "--dry-run").stderr
    assert invoke(*words, *advice.split()).stdout == "1\n2\n3\n"
    assert read_calls() == [1, 2, 3]


def test_map_notes_when_requested_or_allocated_nodes_would_stay_unused(monkeypatch):
    words = ["map", "--dry-run", "echo a", "1"]
    flags = ["--nodes", "2", "-p", "cpu", "--ntasks-per-node", "4"]
    assert "tokenmill submit --nodes 2 --" in invoke(*words, *flags).stderr
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "2")
    assert "--executor allocation" in invoke(*words).stderr


def test_map_signal_flag_is_stored_in_the_job_resources():
    invoke("map", "--executor", "local", "--run-dir", "run", "--signal", "USR1@120", "echo a", "1")
    assert "USR1" in repr(folders_of("run")["map"].job.resources)


def test_map_called_with_two_iterables_suggests_zip():
    with pytest.raises(ConfigError, match=r"pow\(\*pair\), zip"):
        tokenmill.map(pow, [1], [2])
