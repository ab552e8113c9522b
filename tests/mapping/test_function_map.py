"""``tokenmill.map``: results, failures, and what a second call runs."""

import ctypes
import json
import os
import random
import resource
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from run_folders import attempts as read_attempts

import tokenmill
from tokenmill.errors import ConfigError, FormatError, IdentityError, InputChangedError, MapError
from tokenmill.executors.control import trust
from tokenmill.executors.frozen.pickles import Digester, hash_bytes
from tokenmill.mapping import batches, item_files, job
from tokenmill.run_folder.reading import folders_of

SCRIPT = """
import dataclasses, functools, multiprocessing, tokenmill
@dataclasses.dataclass
class Box:
    value: int
@functools.cache
def load():
    return 2
def scale(value):
    return load() * value
def work(box):
    assert isinstance(box, Box)
    with open("calls", "a") as file:
        print(box.value, file=file)
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return Box(pool.apply(scale, [box.value]))
assert tokenmill.map(work, map(Box, [1, 2]), workers=1, quiet=True) == [Box(scale(1)), Box(scale(2))]
"""


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run_map(function, items, **options):
    def noted(item):
        with open("calls", "a") as file:
            print(item, file=file)
        return function(item)

    return tokenmill.map(noted, items, "run", **{"executor": "local"} | options)


def take_calls():
    path = Path("calls")
    calls = path.read_text().split() if path.exists() else []
    path.unlink(missing_ok=True)
    return sorted(map(int, calls))


def test_star_import_of_tokenmill_does_not_shadow_the_builtin_map():
    assert "map" not in tokenmill.__all__


@pytest.mark.not_quick
def test_map_over_no_items_returns_an_empty_list():
    assert run_map(str, []) == []


@pytest.mark.not_quick
def test_repeated_map_runs_only_new_items_until_the_function_changes(capsys):
    assert run_map(lambda x: -x, iter([1, 2, 3])) == [-1, -2, -3]
    assert take_calls() == [1, 2, 3]
    assert run_map(lambda x: -x, [3, 1, 9, 1], dry_run=True) == []
    assert "2 of 4 items to run" in capsys.readouterr().err
    assert run_map(lambda x: -x, [3, 1, 9, 1], batch_size=3) == [-3, -1, -9, -1]
    assert take_calls() == [1, 9]
    assert run_map(lambda x: -x, [2, 9, 3]) == [-2, -9, -3]  # the call before the last one has the 2
    assert take_calls() == []
    assert run_map(lambda x: 2 * x, [3, 1, 9, 1]) == [6, 2, 18, 2]


@pytest.mark.not_quick
def test_map_isolates_each_kind_of_item_failure_and_retries_only_failed_items():
    def work(item):
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        faults = {
            1: lambda: 1 / 0,
            2: lambda: sys.exit("no sample"),
            3: lambda: ctypes.string_at(0),
            5: lambda: os.kill(os.getpid(), signal.SIGKILL),
            6: lambda: threading.Lock(),  # noqa: PLW0108
            7: lambda: os._exit(0),
        }
        return faults[item]() if item in faults and not os.path.exists("mended") else item

    # Six items fail, each in another way. The other four have their results.
    with pytest.raises(MapError, match="6 of 10 items failed") as caught:
        run_map(work, range(10), batch_size=9)
    words = ["ZeroDivision", "no sample", "signal 11", "memory", "cannot be pickled", "exit code 0"]
    for word, failure in zip(words, caught.value.failures, strict=True):
        assert word in failure.what
    assert "1 / 0" in caught.value.failures[0].traceback
    assert [caught.value.results[index] for index in (0, 4, 8, 9)] == [0, 4, 8, 9]
    assert take_calls() == sorted([*range(10), 5])
    assert tokenmill.open_run("run").state == "failed"
    assert "item 2: SystemExit: no sample" in tokenmill.open_run("run").jobs["map"].message

    # With the faults repaired, a second call runs only the six failed items.
    Path("mended").touch()
    assert run_map(work, range(10)) == list(range(10))
    assert take_calls() == [1, 2, 3, 5, 6, 7]


@pytest.mark.not_quick
def test_map_still_runs_the_last_item_after_many_failed_shards():
    results = run_map(lambda x: 1 // (x // 39), range(40), executor="processes", return_exceptions=True)
    assert [each.index for each in results[:-1]] == list(range(39))
    assert results[-1] == 1


@pytest.mark.not_quick
def test_map_item_that_exceeds_hang_seconds_fails():
    with pytest.raises(MapError, match="hang_seconds"):
        run_map(time.sleep, [1000], overrides={"jobs.map.resources.hang_seconds": 0.01})


@pytest.mark.not_quick
def test_stopped_map_batch_resumes_without_repeating_finished_or_failed_items(monkeypatch):
    def work(item):
        if item == 2:
            signal.signal(signal.SIGUSR1, lambda *_: Path("signalled").touch())
            Path("notice").touch()
            while not os.path.exists("asked"):
                time.sleep(0.01)
        return 12 // item

    attempts = []

    class Stopped(job._Batch):
        def __init__(self, config, task):
            super().__init__(config, task)
            if not attempts:
                task.stop_requested = lambda: bool(self.results) and os.path.exists("notice")
            attempts.append(list(self._pending))

        def _pass_stop_on(self, process):
            super()._pass_stop_on(process)
            Path("asked").touch()

    monkeypatch.setattr(job, "_Batch", Stopped)
    monkeypatch.setattr("tokenmill.mapping.stopping.is_queued", lambda *_: True)  # so it is an early notice
    assert run_map(work, range(5), batch_size=5, return_exceptions=True)[1:] == [12, 6, 4, 3]
    assert attempts == [[0, 1, 2, 3, 4], [3, 4]]
    assert not os.path.exists("signalled")
    assert take_calls() == list(range(5))
    run_map(work, range(5), return_exceptions=True)
    assert take_calls() == [0]


def test_map_reuses_one_child_process_across_shards_and_records_its_output_and_cpu_time():
    def work(item):
        print("printed", "x" * 100_000, item, end="")
        return os.getpid(), time.process_time(), bytes(1 << 20)

    first, second = run_map(work, [0, 1])
    assert first[0] == second[0] != os.getpid()
    assert "x 1" in next(Path("run").glob("jobs/*/logs/00001.*")).read_text()
    assert sum(commit["cpu_seconds"] for commit in folders_of("run")["map"].commits()) >= second[1]


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("num_items", "options", "num_shards"),
    [(7, {}, 7), (2560, {}, 256), (2560, {"ntasks": 640}, 2560), (2560, {"ntasks": 8}, 128)],
)
def test_map_dry_run_shows_the_number_of_batches_and_writes_nothing(num_items, options, num_shards, capsys):
    run_map(str, range(num_items), dry_run=True, **options)
    assert f" {num_shards} " in capsys.readouterr().out.replace(",", "")
    assert not os.path.exists("run")


@pytest.mark.parametrize(
    ("items", "options", "message"),
    [
        ("*.txt", {}, "not a collection of items"),
        ([1, threading.Lock()], {}, "item 1"),
        ([1], {"batch_size": 0}, "batch_size"),
        ([1], {"version": ""}, "version is not valid"),
        ([1], {"worker": 2}, "workers"),
        ([1], {"timeout_min": 5, "mem_gb": 1}, r'(?s)time="1:00:00".*help\(tokenmill.map\)'),
        ([1], {"executor": "slrum"}, "slurm"),
    ],
)
def test_map_with_invalid_arguments_raises_before_writing_anything(items, options, message):
    with pytest.raises(ConfigError, match=message):
        run_map(str, items, **options)
    assert not os.path.exists("run")


@pytest.mark.not_quick
def test_recorded_peak_memory_of_a_map_includes_its_child_process(monkeypatch):
    monkeypatch.setattr("tokenmill.executors.attempt_end.peak_rss_bytes", lambda: 0)
    run_map(lambda size: len(b"x" * size), [50 << 20])
    assert read_attempts(Path("run").absolute(), "map")[0]["max_rss_bytes"] > 50 << 20


@pytest.mark.not_quick
def test_map_follows_an_edited_file_and_is_refused_in_another_working_folder(tmp_path, monkeypatch):
    def map_files(**options):
        items = [(tmp_path / "a", 10)]
        return tokenmill.map(
            lambda pair: int(pair[0].read_text()), items, tmp_path / "run", executor="local", **options
        )

    Path("a").write_text("1")
    assert map_files() == [1]
    Path("a").write_text("2")
    assert map_files() == [2]
    monkeypatch.chdir(tmp_path.parent)
    with pytest.raises(InputChangedError, match="working folder"):
        map_files()
    assert map_files(keep_old_inputs=True) == [2]


@pytest.mark.not_quick
def test_map_refuses_old_results_after_an_edit_of_a_file_that_the_function_names(monkeypatch):
    Path("map_named_file.py").write_text(
        "import pathlib\n"
        "PATH = 'settings.json'\n"
        "def load(): return pathlib.Path(PATH).read_text()\n"
        "def read(_):\n"
        "    open('../progress', 'a').close()\n"
        "    return load()\n"
    )
    monkeypatch.syspath_prepend(Path.cwd())
    read = __import__("map_named_file").read
    Path("work").mkdir()
    monkeypatch.chdir("work")

    def map_after_writing(path, text, **options):
        Path(path).write_text(text)
        os.utime(path, (time.time() + 10,) * 2)
        return tokenmill.map(read, [1], "run", executor="local", **options)

    Path("../progress").touch()
    assert map_after_writing("settings.json", "1") == ["1"]
    assert map_after_writing("../progress", "an output") == ["1"]
    with pytest.raises(InputChangedError, match=r"'settings\.json' has changed"):
        map_after_writing("settings.json", "2")
    assert map_after_writing("settings.json", "2", use_new_inputs=True) == ["2"]


@pytest.mark.not_quick
def test_map_refuses_old_results_after_an_edit_of_a_file_whose_path_the_function_computes():
    def read(number):
        cache = Path(f"{len('cache')}.cache")
        cache.write_text(cache.read_text() + "x" if cache.exists() else "")
        return Path(f"{number}.txt").read_text()

    Path("1.txt").write_text("a")
    Path("2.txt").write_text("b")
    assert run_map(read, [1, 2]) == ["a", "b"]
    Path("1.txt").touch()
    assert run_map(read, [1, 2]) == ["a", "b"]
    Path("2.txt").write_text("c")
    with pytest.raises(InputChangedError, match=r"'2\.txt' has changed"):
        run_map(read, [1, 2])
    assert run_map(read, [1, 2], use_new_inputs=True) == ["a", "c"]


@pytest.mark.not_quick
def test_map_refuses_old_results_after_a_new_file_in_a_folder_that_the_function_lists():
    def count(day):
        import glob

        sys.path.append("code")
        __import__("map_listed_module")
        os.listdir(".")
        # The function lists its own outputs, and only its second item writes there.
        if day not in os.listdir("out") and day == "b":
            Path("out", day).touch()
        Path(f"days/{day}/{len(os.listdir('out'))}.note").touch()
        Path(f"done/{day}{len(os.listdir('done'))}").touch()
        patterns = [glob.glob(f"days/{day}/*.jsonl"), Path("deep").rglob("*.txt"), Path("plain").iterdir()]
        return sum(len(list(paths)) for paths in patterns)

    for folder in ("days/a", "days/b", "deep/er", "plain", "out", "done", "code"):
        Path(folder).mkdir(parents=True)
    Path("code/map_listed_module.py").write_text("import os; ITEMS = os.listdir('days')")
    assert run_map(count, ["a", "b"]) == [0, 0]
    for name in ("results.csv", "code/other.py", "days/c", "days/a/notes.txt", "done/mine", "plain/.lock"):
        Path(name).touch()
    assert run_map(count, ["a", "b"]) == [0, 0]
    for name in ("days/b/1.jsonl", "deep/er/1.txt", "plain/1"):
        Path(name).touch()
    with pytest.raises(InputChangedError, match=r"'days/b/\*\.jsonl'.*'deep/\*\*/\*\.txt'.*'plain/\*'"):
        run_map(count, ["a", "b"])
    Path("plain/.lock").unlink()
    assert run_map(count, ["a", "b"], use_new_inputs=True) == [2, 3]


@pytest.mark.not_quick
def test_map_refuses_old_results_after_an_edit_of_a_file_that_a_native_library_reads():
    pyarrow = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")

    def count(name):
        table = parquet.read_table(f"tab/{name}.parquet")
        parquet.write_table(table, f"tab/{name}.copy.parquet")
        return len(table)

    def write(name, num_rows):
        parquet.write_table(pyarrow.table({"x": range(num_rows)}), f"tab/{name}.parquet")

    Path("tab").mkdir()
    write("a", 1)
    Path("tab/b.parquet").write_text("damaged")
    assert run_map(count, ["a", "b"], return_exceptions=True)[0] == 1
    # No result depends on the file of a failed item, on an output, or on a file's time.
    write("b", 2)
    write("a.copy", 5)
    Path("tab/a.parquet").touch()
    assert run_map(count, ["a", "b"]) == [1, 2]
    write("a", 3)
    with pytest.raises(InputChangedError, match=r"the file 'tab/a\.parquet' has changed\n"):
        run_map(count, ["a", "b"])
    assert run_map(count, ["a", "b"], use_new_inputs=True) == [3, 2]


@pytest.mark.not_quick
def test_map_remembers_the_files_of_a_native_reader_across_a_call_with_other_items():
    pyarrow = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")

    def count(name):
        return len(parquet.read_table(f"tab/{name}.parquet"))

    Path("tab").mkdir()
    for name in "ab":
        parquet.write_table(pyarrow.table({"x": [1]}), f"tab/{name}.parquet")
    assert run_map(count, ["a"]) == run_map(count, ["b"]) == [1]
    parquet.write_table(pyarrow.table({"x": range(10)}), "tab/a.parquet")
    with pytest.raises(InputChangedError, match=r"a\.parquet"):
        run_map(count, ["a", "b"])


@pytest.mark.slow
def test_map_refuses_old_results_after_a_file_of_a_native_reader_is_added_or_deleted():
    pyarrow = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")

    def count(name):
        paths = [f"tab/{name}_{part}.parquet" for part in range(3)]
        num_rows = sum(len(parquet.read_table(path)) for path in paths if os.path.exists(path))
        return num_rows + len(parquet.read_table(f"extra/{name.upper()}.parquet"))

    def write(name, num_rows):
        Path(name).parent.mkdir(exist_ok=True)
        parquet.write_table(pyarrow.table({"x": range(num_rows)}), f"{name}.parquet")

    write("tab/a_0", 1)
    write("tab/a_1", 2)
    write("extra/A", 0)
    assert run_map(count, ["a"]) == [3]
    write("tab/b_0", 5)  # the files of a new item do not concern the others
    write("extra/B", 0)
    assert run_map(count, ["a", "b"]) == [3, 5]
    write("tab/a_2", 10)
    Path("tab/a_0.parquet").unlink()
    with pytest.raises(InputChangedError, match=r"a_2\.parquet' was added.*a_0\.parquet' was deleted"):
        run_map(count, ["a", "b"])
    assert run_map(count, ["a", "b"], use_new_inputs=True) == [12, 5]
    assert run_map(count, ["a", "b"]) == [12, 5]


@pytest.mark.not_quick
def test_map_refuses_old_results_after_an_older_file_was_moved_over_a_named_one(monkeypatch):
    Path("map_moved_file.py").write_text(
        "import pathlib\ndef read(_): return pathlib.Path('../settings.json').read_text()\n"
    )
    monkeypatch.syspath_prepend(Path.cwd())
    read = __import__("map_moved_file").read
    Path("settings.json").write_text("1")
    Path("other.json").write_text("2")
    Path("work").mkdir()
    monkeypatch.chdir("work")
    assert tokenmill.map(read, [1], "run", executor="local") == ["1"]
    os.replace("../other.json", "../settings.json")
    with pytest.raises(InputChangedError, match=r"settings\.json' has changed"):
        tokenmill.map(read, [1], "run", executor="local")


@pytest.mark.not_quick
def test_map_of_release_0_8_is_compared_by_the_sizes_that_it_recorded(monkeypatch):
    Path("a").write_text("1")
    assert tokenmill.map(os.path.getsize, ["a"], "run", executor="local") == [1]
    monkeypatch.setattr(
        "tokenmill.api.map_changes.split_result", lambda data: ([], item_files.split_result(data)[1])
    )
    [record] = Path("run/pickles").glob("?" * 32 + ".json")
    files = {"a": [1, Path("a").stat().st_mtime_ns]}
    record.write_text(json.dumps(json.loads(record.read_text()) | {"files": files}))
    assert tokenmill.map(os.path.getsize, ["a"], "run", executor="local") == [1]
    Path("a").write_text("22")
    os.utime("a", (time.time() + 10,) * 2)
    with pytest.raises(InputChangedError, match="'a' has changed"):
        tokenmill.map(os.path.getsize, ["a"], "run", executor="local")


SETTINGS = """
import pathlib, random
A = 1
B: dict = {1: 2}
UNUSED = 1
FOLDER = pathlib.Path("a")
CACHE = {}
REGISTRY = {}
_model = None
rng = random.Random(0)
def register(function):
    REGISTRY[function.__name__] = function
@register
def plugin(): pass
def load(key):
    global _model
    _model = _model or "model"
    CACHE[key] = len(REGISTRY)
def scale(x): return A * B[1] * x, FOLDER, load(x)
def draw(item): return rng.random(), item.seed
def draw_seeded(item): return rng.seed(item), rng.random()
"""


@pytest.fixture
def settings(tmp_path, monkeypatch):
    Path("map_settings.py").write_text(SETTINGS)
    monkeypatch.syspath_prepend(tmp_path)
    yield __import__("map_settings")
    del sys.modules["map_settings"]


@pytest.mark.slow
def test_map_refuses_a_function_that_reads_a_module_variable_changed_after_import(settings):
    settings.scale(1)  # fills the caches
    settings.UNUSED = 3
    run_map(settings.scale, [1], dry_run=True)
    settings.A = settings.B[1] = 3
    settings.FOLDER = Path("b")
    with pytest.raises(ConfigError, match=r"value of map_settings.A, map_settings.B, map_settings.FOLDER\n"):
        run_map(settings.scale, [1])


@pytest.mark.not_quick
def test_map_warns_when_the_function_captures_a_secret(monkeypatch, capsys):
    key = "made-up-0123456789"
    monkeypatch.setenv("LAB_API_KEY", key)
    run_map(lambda x: len(key), [1], quiet=True)
    assert "holds the value of LAB_API_KEY" in capsys.readouterr().err


@pytest.mark.not_quick
def test_map_error_has_no_part_of_a_secret_at_which_its_message_is_cut(monkeypatch):
    monkeypatch.setenv("LAB_API_KEY", "made-up-0123456789")

    def fail(padding):
        raise ValueError(padding + os.environ["LAB_API_KEY"] + padding)

    run_map(fail, ["x" * 278], return_exceptions=True)
    message = tokenmill.open_run("run").jobs["map"].message
    assert "x***x" in message
    assert "made-up" not in message


@pytest.mark.not_quick
def test_map_error_hides_the_secrets_in_the_items_that_it_names(monkeypatch):
    secret = "made-up-0123456789-made-up-0123456789"
    monkeypatch.setenv("LAB_API_KEY", secret)
    items = [{"key": secret}, Path(secret), "https://ann:made-up-password@files.example/a"]
    with pytest.raises(MapError) as raised:
        run_map(lambda item: 1 / 0, items)
    assert "item 0 ({'key': '***'})" in str(raised.value)
    assert "files.example/a" in str(raised.value)
    assert "made-up" not in str(raised.value)


@pytest.mark.not_quick
def test_map_error_is_whole_and_hides_a_secret_with_white_space(monkeypatch):
    monkeypatch.setenv("LAB_API_KEY", "open\tsesame  0123")

    def fail(padding):
        raise ValueError(f"{padding} {os.environ['LAB_API_KEY']}")

    [error] = run_map(fail, ["x" * 400], return_exceptions=True)
    assert error.what == f"ValueError: {'x' * 400} ***"


@pytest.mark.not_quick
def test_map_pickle_files_are_private():
    before = os.umask(0o002)
    try:
        run_map(lambda x: 1 / x, [1, 0], return_exceptions=True)
    finally:
        os.umask(before)
    files = [*Path("run").glob("pickles/*"), *Path("run").rglob("*.bin")]
    assert {path.stat().st_mode & 0o777 for path in files} == {0o600}


@pytest.mark.not_quick
def test_damaged_or_untrusted_map_results_are_not_unpickled(monkeypatch):
    run_map(str, [1])
    [path] = Path("run").glob("jobs/*/data/results/*")
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(FormatError, match="damaged"):
        run_map(str, [1])
    monkeypatch.setattr(os, "geteuid", lambda: 54321)
    monkeypatch.setattr(trust, "is_at_terminal", lambda: True)
    monkeypatch.setattr(trust, "_ask", lambda notice: "pickles, which run code" not in notice)
    with pytest.raises(IdentityError, match="not confirmed that you trust"):
        run_map(str, [1])
    monkeypatch.setattr(trust, "_stat_records", lambda run: [])  # only the results are another account's
    with pytest.raises(IdentityError, match="not confirmed that you trust"):
        run_map(str, [1, 2])


@pytest.mark.not_quick
def test_map_in_a_script_without_a_main_guard_returns_instances_of_its_classes():
    Path("script.py").write_text(SCRIPT)
    for seed in "12":
        subprocess.run([sys.executable, "script.py"], env=os.environ | {"PYTHONHASHSEED": seed}, check=True)
    assert take_calls() == [1, 2]


@pytest.mark.not_quick
def test_map_in_a_notebook_reruns_only_when_the_code_of_the_cell_changes():
    pytest.importorskip("ipykernel")
    cells = [SCRIPT, f"# again\n{SCRIPT}", SCRIPT.replace("return 2", "return 3")]
    program = f"""
from jupyter_client.manager import run_kernel
with run_kernel() as client:
    for cell in {cells!r}:
        assert client.execute_interactive(cell, timeout=120)["content"]["status"] == "ok"
"""
    subprocess.run([sys.executable, "-c", program], check=True)
    assert take_calls() == [1, 1, 2, 2]


@pytest.mark.not_quick
def test_next_map_call_retries_the_failed_items_of_a_stopped_batch(monkeypatch):
    def work(item):
        return os.path.getsize("mended")

    class Stopped(job._Batch):
        def work(self):
            if self._failures:
                raise KeyboardInterrupt
            self._pending.pop()
            with pytest.raises(job.InputError):
                super().work()
            raise job.TaskStopped

    with monkeypatch.context() as patch:
        patch.setattr(job, "_Batch", Stopped)
        with pytest.raises(KeyboardInterrupt):
            run_map(work, [1, 2], batch_size=2)
    Path("mended").touch()
    assert run_map(work, [1, 2]) == [0, 0]


@pytest.mark.not_quick
@pytest.mark.parametrize("is_queued", [False, True])
def test_interrupted_map_batch_waits_before_exiting_only_under_a_scheduler(is_queued, monkeypatch):
    class Interrupted(job._Batch):
        def work(self):
            self._pending.clear()
            self._is_interrupted = True
            with pytest.raises(job.TaskStopped):
                super().work()
            raise KeyboardInterrupt

    waits = []
    monkeypatch.setattr(job, "time", SimpleNamespace(monotonic=time.monotonic, sleep=waits.append))
    monkeypatch.setattr(job, "_Batch", Interrupted)
    if is_queued:
        monkeypatch.setattr(job, "is_queued", lambda *_: True)
    with pytest.raises(KeyboardInterrupt):
        run_map(str, [1])
    assert bool(waits) == is_queued


@pytest.mark.not_quick
def test_map_is_refused_when_an_environment_variable_differs_from_that_of_its_results(monkeypatch):
    def read_mode(**options):
        return run_map(lambda _: os.environ["MODE"], [1], **options)

    monkeypatch.setenv("MODE", "a")
    assert read_mode() == ["a"]
    monkeypatch.setenv("MODE", "b")
    with pytest.raises(InputChangedError, match="MODE had a different value"):
        read_mode()
    assert read_mode(use_new_inputs=True) == read_mode() == ["b"]


@pytest.mark.not_quick
def test_map_stores_the_named_variables_that_slurm_tasks_would_not_inherit(tmp_path, monkeypatch, capsys):
    Path("site.yaml").write_text("name: mine\nenvironment: [PASSED]")
    Path("map_modes.py").write_text("import os\nA = os.getenv('LEVEL'), os.getenv('PASSED')")
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("MODE", "LEVEL", "PASSED"):
        monkeypatch.setenv(name, "1")

    def work(item):
        import map_modes

        return map_modes.A, os.getenv("MODE"), os.getenv("HOME"), os.getenv("NOT_SET")

    tokenmill.map(work, [1], site="site.yaml", dry_run=True)
    assert "stores the value of $LEVEL, $MODE\n" in capsys.readouterr().err
    monkeypatch.setenv("MY_API_KEY", "0123456789")
    with pytest.raises(ConfigError, match="MY_API_KEY, which tasks would not get"):
        tokenmill.map(lambda _: os.getenv("MY_API_KEY"), [1], site="site.yaml", dry_run=True)


@pytest.mark.not_quick
def test_mapped_function_gets_its_stored_variables_and_those_of_one_slurm_task(monkeypatch):
    read_function = batches.read_function
    monkeypatch.setattr(
        job, "read_function", lambda *words: read_function(*words)._replace(variables=[("MODE", "a")])
    )
    names = ["SLURM_PROCID", "SLURM_NTASKS", "SLURM_STEP_NUM_TASKS"]
    for name in names:
        monkeypatch.setenv(name, "2")
    assert tokenmill.map(os.getenv, ["MODE", *names], "run", executor="local") == ["a", "0", "1", "1"]


@pytest.mark.not_quick
def test_map_batch_reports_its_first_failed_item_while_it_is_still_running(monkeypatch):
    told = []
    monkeypatch.setattr(job.Task, "report_phase", lambda _, text: told.append(text))
    run_map(lambda x: 1 / x, [0, 0, 1], batch_size=3, return_exceptions=True)
    assert told == ["continuing after the failure of item 0: ZeroDivisionError: division by zero"]


@pytest.mark.not_quick
def test_map_refuses_a_random_generator_that_every_task_would_copy(settings):
    own = random.Random(0)
    for function, name in [(lambda _: own.random(), "own"), (settings.draw, "map_settings.rng")]:
        with pytest.raises(ConfigError, match=f"random generator {name},"):
            run_map(function, [1, 2])
    draw = random.random  # each task has its own global generator
    run_map(
        lambda x: (draw(), random.Random(x).random(), own.seed(x), settings.draw_seeded(x)), [1], dry_run=True
    )


@pytest.mark.not_quick
def test_map_follows_imports_to_a_generator_and_ignores_other_modules_of_the_package(tmp_path, monkeypatch):
    sources = {
        "__init__": "",
        "noise": "import random\nRNG = random.Random(0)\ndef load(item):\n    return RNG.random()",
        "plain": "def load(item):\n    return item",
        "noisy": "from .noise import load as draw\ndef work(item):\n    return draw(item)",
    }
    Path("map_package").mkdir()
    for name, source in sources.items():
        Path(f"map_package/{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    from map_package import noisy, plain

    with pytest.raises(ConfigError, match=r"random generator map_package\.noise\.RNG,"):
        run_map(noisy.work, [1])
    assert run_map(plain.load, [1]) == [1]


@pytest.mark.not_quick
def test_digest_of_a_numba_function_depends_on_its_code_and_options():
    numba = pytest.importorskip("numba")
    digests = [
        Digester().digest(numba.njit(**options)(function))
        for function, options in [
            (lambda x: x, {}),
            (lambda x: x, {}),
            (lambda x: -x, {}),
            (lambda x: x, {"fastmath": True}),
        ]
    ]
    assert digests[0] == digests[1]
    assert len(set(digests)) == 3


@pytest.mark.not_quick
@pytest.mark.parametrize("is_of_release", [False, True])
def test_editing_a_data_file_next_to_the_mapped_module_does_not_return_old_results(
    is_of_release, monkeypatch, capsys
):
    source = (
        "from pathlib import Path\ndef read(_): return Path(__file__).with_name('scores.csv').read_text()"
    )
    Path("map_scores.py").write_text(source)
    Path("scores.csv").write_text("1")
    monkeypatch.syspath_prepend(Path.cwd())
    monkeypatch.delitem(sys.modules, "map_scores", raising=False)
    read = __import__("map_scores").read
    with monkeypatch.context() as patch:
        if is_of_release:  # its digest counts the file
            patch.setattr(
                "tokenmill.api.map_identity._add_code", lambda own, code, _: hash_bytes(own + code.digest)
            )
        assert tokenmill.map(read, [1], executor="local") == ["1"]
    tokenmill.map(read, [1], executor="local")
    assert "0 of 1 items to run" in capsys.readouterr().err
    Path("scores.csv").write_text("2")
    os.utime("scores.csv", (time.time() + 10,) * 2)
    if not is_of_release:
        with pytest.raises(InputChangedError, match="csv' has changed"):
            tokenmill.map(read, [1], executor="local")
    assert tokenmill.map(read, [1], executor="local", use_new_inputs=not is_of_release) == ["2"]


@pytest.mark.not_quick
def test_map_recomputes_results_whose_files_were_deleted(capsys):
    run_map(str, [1])
    next(Path("run").glob("jobs/*/data/results/*")).unlink()
    assert run_map(str, [1, 2]) == ["1", "2"]
    assert "results of an earlier call are not used" in capsys.readouterr().err
