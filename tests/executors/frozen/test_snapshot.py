"""Tests of importing code snapshots in a fresh interpreter, started as a batch script starts it."""

import os
import py_compile
import shlex
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from types import ModuleType

import pytest

from tokenmill.errors import VersionError
from tokenmill.executors.frozen import packages
from tokenmill.executors.frozen.archives import MAX_DATA_BYTES
from tokenmill.executors.frozen.loader import local_folder
from tokenmill.executors.frozen.snapshot import Snapshot, code_lines, read_frozen, snapshot_path
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.jobs.job import Job

MODULE = """
from pathlib import Path
VALUE = "old"
def words(): return Path(__file__).with_name("words.txt").read_text()
def size(): return Path(__file__).with_name("big.bin").stat().st_size
"""


@pytest.fixture
def home(tmp_path: Path) -> Path:
    folder = tmp_path / "my code"
    folder.mkdir()
    (folder / "thawed.py").write_text(MODULE)
    (folder / "words.txt").write_text("first")
    (folder / "big.bin").write_bytes(bytes(MAX_DATA_BYTES + 1))
    (tmp_path / "node").mkdir()
    return folder


def freeze(home: Path, python: str = "") -> str:
    site = Site(name="s", variables={"PYTHONPATH": str(home)}, python=python)
    snapshot = Snapshot([Job(name="j", entry="thawed.run")], site)
    snapshot.store(str(home.parent / "run"))
    return snapshot_path(str(home.parent / "run"), snapshot.record)


def start(snapshot: str, home: Path, *words: str) -> subprocess.CompletedProcess[str]:
    script = "\n".join([*code_lines(snapshot), shlex.join([sys.executable, *words])])
    variables = {"TMPDIR": str(home.parent / "node"), "PYTHONPATH": str(home), "PATH": os.environ["PATH"]}
    folder = home if home.exists() else home.parent
    return subprocess.run(
        ["bash", "-c", script], cwd=folder, env=variables, capture_output=True, text=True, check=False
    )


def output(snapshot: str, home: Path, code: str) -> str:
    done = start(snapshot, home, "-c", code)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.strip()


def edit(home: Path) -> None:
    (home / "thawed.py").write_text(MODULE.replace("old", "new"))


def test_code_snapshot_takes_precedence_over_the_working_directory_and_outlives_it(home: Path) -> None:
    snapshot = freeze(home)
    edit(home)
    (home / "words.txt").write_text("second")
    (home / "tokenmill.py").write_text("raise SystemExit('the working directory came first')")
    (home / "sitecustomize.py").write_text("print('customized')")
    code = "import thawed; print(thawed.VALUE, thawed.words(), thawed.size())"
    assert output(snapshot, home, code).split() == ["customized", "old", "second", str(MAX_DATA_BYTES + 1)]
    shutil.rmtree(home)
    assert output(snapshot, home, "import thawed; print(thawed.VALUE, thawed.words())") == "old first"
    code = (
        "from tokenmill.executors.references.named_files import find; "
        "print(find('recipe', 'web', 'configs/recipes'))"
    )
    assert output(snapshot, home, code).startswith(str(home.parent / "node"))


@pytest.mark.parametrize("has_init", [True, False])
def test_frozen_package_keeps_its_original_file_and_path_attributes(home, has_init):
    (home / "thawed.py").unlink()
    (home / "thawed/inner").mkdir(parents=True)
    for folder in ("thawed", "thawed/inner") if has_init else ():
        (home / folder / "__init__.py").touch()
    (home / "thawed/run.py").write_text("import thawed.inner.fit")
    (home / "thawed/inner/fit.py").write_text("VALUE = 'old'")
    snapshot = freeze(home)
    (home / "thawed/inner/later.txt").write_text("data")
    code = (
        "import importlib.resources, thawed.run, thawed.inner.fit as fit; "
        "print(fit.VALUE, fit.__file__, list(thawed.__path__), list(thawed.inner.__path__))"
    )
    if has_init:
        code += "; print(importlib.resources.files('thawed.inner').joinpath('later.txt').read_text())"
    plain = start("", home, "-P", "-B", "-c", code).stdout.strip()
    assert str(home / "thawed/inner/fit.py") in plain
    (home / "thawed/inner/fit.py").write_text("VALUE = 'newer'")
    assert start(snapshot, home, "-P", "-c", code).stdout.strip() == plain
    (home / "thawed/inner/fit.py").unlink()
    assert start(snapshot, home, "-P", "-c", code).stdout.strip() == plain


def test_digest_of_a_frozen_class_ignores_later_source_edits(home):
    (home / "thawed.py").write_text("class Layer: pass")
    snapshot = freeze(home)
    code = "import thawed, tokenmill.base.code_digests as own; print(own.module_digests(thawed.Layer))"
    before = output(snapshot, home, code)
    edit(home)
    assert output(snapshot, home, code) == before


def test_code_snapshot_is_content_addressed_and_stored_in_four_files(home: Path) -> None:
    first = freeze(home)
    os.utime(home / "thawed.py", (1, 1))
    frozen = read_frozen(str(home.parent / "run"))
    assert frozen is not None
    assert frozen.changed_files() == {}
    assert freeze(home) == first
    assert len(os.listdir(home.parent / "run/code")) == 4
    edit(home)
    assert list(frozen.changed_files()) == [str(home / "thawed.py")]
    assert freeze(home) != first
    assert len(list(home.parent.glob("run/code/tokenmill-*"))) == 1
    assert output(first, home, "import thawed; print(thawed.VALUE)") == "old"


def test_code_snapshot_includes_bytecode_unless_it_may_be_stale(home: Path) -> None:
    source = home / "thawed.py"
    os.utime(source, (100, 100))
    cached = py_compile.compile(str(source), invalidation_mode=py_compile.PycInvalidationMode.TIMESTAMP)
    log = start(freeze(home), home, "-v", "-c", "import thawed").stderr
    assert [line for line in log.splitlines() if "code object from" in line and "thawed.cpython" in line]
    edit(home)  # in the same second and with the same size, which Python itself overlooks
    os.utime(str(cached), (100.2, 100.2))
    os.utime(source, (100.5, 100.5))
    assert output(freeze(home), home, "import thawed; print(thawed.VALUE)") == "new"


def test_code_snapshot_compiles_bytecode_for_a_loaded_module_that_has_none_cached(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = ModuleType("thawed")
    module.__file__ = str(home / "thawed.py")
    monkeypatch.setitem(sys.modules, "thawed", module)
    log = start(freeze(home), home, "-v", "-c", "import thawed").stderr
    assert [line for line in log.splitlines() if "code object from" in line and "thawed.cpython" in line]


def test_node_unpacks_a_code_snapshot_once_and_repairs_damaged_files(home: Path) -> None:
    snapshot = freeze(home)
    copy = Path(output(snapshot, home, "import thawed; print(thawed.__loader__.path)"))
    inode = copy.stat().st_ino
    shutil.rmtree(home)
    copy.with_name("words.txt").write_text("")
    assert output(snapshot, home, "import thawed; print(thawed.words())") == "first"
    assert copy.stat().st_ino == inode


@pytest.mark.parametrize("archive", ["snapshot", "modules"])
def test_missing_code_archive_fails_the_task_and_is_restored_by_freezing_again(
    archive: str, home: Path
) -> None:
    snapshot = freeze(home)
    next(home.parent.glob(f"run/code/{archive}-*.zip")).unlink()
    done = start(snapshot, home, "-c", "import thawed")
    assert done.returncode == 1
    assert "--update-code" in done.stderr
    assert output(freeze(home), home, "import thawed; print(thawed.VALUE)") == "old"


def test_code_snapshot_is_not_unpacked_into_a_folder_writable_by_other_users(tmp_path: Path) -> None:
    os.chmod(local_folder(str(tmp_path)), 0o777)
    with pytest.raises(PermissionError, match="other users"):
        local_folder(str(tmp_path))


def test_code_snapshot_with_a_newer_format_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "code").mkdir()
    (tmp_path / "code/current.json").write_text('{"format": 2}')
    with pytest.raises(VersionError, match="format 2"):
        read_frozen(str(tmp_path))


@pytest.mark.parametrize("python", ["", "/the/sites/python"])
def test_changed_package_version_is_reported_as_one_code_changed_event(
    python: str, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert packages.installed_versions()["pytest"] == pytest.__version__
    monkeypatch.syspath_prepend(home)
    (home / "Some_Name-1.0.dist-info").mkdir()
    snapshot = freeze(home, python)
    packages.check_packages(snapshot, "task")
    assert not read_events(str(home.parent / "run"))
    (home / "Some_Name-1.0.dist-info").rename(home / "some_name-2.0.dist-info")
    for role in ("task", "task", "submitter"):
        packages.check_packages(snapshot, role)
    [event] = read_events(str(home.parent / "run")).values()
    assert (event.kind, event.details) == ("code_changed", {"packages": ["some-name was 1.0, is 2.0"]})


@pytest.mark.parametrize(
    ("source", "modes", "archive_mode", "is_copied"),
    [
        ("", (0o644, 0o600), 0o644, False),
        ("import kit.keys", (0o644, 0o600), 0o600, True),
        ("", (0o600, 0o600), 0o600, True),  # as with umask 077
        ("", (0o644, 0o640), 0o640, True),
    ],
)
def test_owner_only_module_stays_importable_without_becoming_readable_to_others(
    home, request, source, modes, archive_mode, is_copied
):
    umask = os.umask(0o022)
    request.addfinalizer(lambda: os.umask(umask))
    (home / "thawed.py").write_text("import kit")
    (home / "kit").mkdir()
    for name, text, mode in zip(("__init__.py", "keys.py"), (source, "KEY = 'sesame'"), modes, strict=True):
        (home / "kit" / name).write_text(text)
        (home / "kit" / name).chmod(mode)
    snapshot = freeze(home)
    [path] = Path(snapshot).parent.glob("modules-*.zip")
    assert path.stat().st_mode & 0o777 == archive_mode
    with zipfile.ZipFile(path) as archive:
        assert any(b"sesame" in archive.read(name) for name in archive.namelist()) == is_copied
    assert output(snapshot, home, "import kit.keys; print(kit.keys.KEY)") == "sesame"


def test_code_archive_becomes_owner_only_when_one_of_its_modules_does(home):
    freeze(home)
    (home / "thawed.py").chmod(0o600)
    [path] = Path(freeze(home)).parent.glob("modules-*.zip")
    assert path.stat().st_mode & 0o777 == 0o600
