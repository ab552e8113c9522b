"""Local storage with NFS-like caching of missing names, I/O errors, and folders shared with a group."""

import builtins
import errno
import io
import os
import stat
import time
from pathlib import Path

import pytest

from tokenmill import storage
from tokenmill.errors import StorageError
from tokenmill.storage import lookup


@pytest.fixture
def missed(monkeypatch):
    """Paths that stay missing, with all below them, until their folder is opened: the rule of nfs(5)."""
    names = set()

    def hiding(real):
        def call(path, *arguments, **options):
            if any(f"{path}/".startswith(f"{name}/") for name in names):
                raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path))
            if real.__name__ in ("scandir", "listdir"):
                names.difference_update([name for name in names if os.path.dirname(name) == str(path)])
            return real(path, *arguments, **options)

        return call

    for name in ("stat", "open", "unlink", "scandir", "listdir"):
        monkeypatch.setattr(os, name, hiding(getattr(os, name)))
    for module in (builtins, io):
        monkeypatch.setattr(module, "open", hiding(module.open))
    return names


def read_opened(url):
    with storage.open_input(url) as file:
        return file.read()


@pytest.mark.parametrize("hidden", ["a", "a/b", "a/b/c"])
def test_file_hidden_by_nfs_negative_lookup_cache_is_found_immediately(tmp_path, missed, hidden):
    url = str(tmp_path / "a/b/c")
    storage.write_atomic(url, b"x")
    checks = [
        lambda: storage.exists(url),
        lambda: storage.read_bytes(url) == b"x",
        lambda: read_opened(url) == b"x",
        lambda: storage.written_at(url),
        lambda: storage.list_names(str(tmp_path / "a/b")) == ["c"],
        lambda: [info.url for info in storage.list_files(url)] == [url],
        lambda: storage.remove(url) or not storage.exists(url),
    ]
    for number, check in enumerate(checks):
        missed.add(str(tmp_path / hidden))
        assert not os.path.exists(url)
        assert check(), number


def test_exists_on_missing_file_reads_no_directory_entries(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "listdir", None)
    monkeypatch.setattr(os, "scandir", lambda path: memoryview(b""))  # opens and closes, but is no iterator
    assert not storage.exists(str(tmp_path / "missing"))


@pytest.mark.parametrize("code", [errno.EIO, errno.ESTALE, errno.EACCES])
@pytest.mark.parametrize("function", [storage.exists, storage.list_names, storage.list_files])
def test_io_error_raises_storage_error_instead_of_reporting_a_missing_file(
    tmp_path, monkeypatch, function, code
):
    def failing(real):
        def call(path, **options):
            if str(path) == str(tmp_path / "a"):
                raise OSError(code, os.strerror(code), path)
            return real(path, **options)

        return call

    monkeypatch.setattr(os, "stat", failing(os.stat))
    monkeypatch.setattr(os, "listdir", failing(os.listdir))
    with pytest.raises(StorageError) as caught:
        function(str(tmp_path / "a"))
    assert caught.value.__cause__.errno == code


def test_exists_returns_false_for_invalid_paths(tmp_path):
    (tmp_path / "file").touch()
    for text in ("", "a\0b/c", "x" * 5000, f"{tmp_path}/file/below", "no/such/folder/"):
        assert not storage.exists(text)


def test_read_is_retried_after_stale_nfs_file_handle(tmp_path, monkeypatch):
    (tmp_path / "a").write_bytes(b"new")
    failures = [OSError(errno.ESTALE, "Stale file handle")] * 2

    def stale_twice(*arguments, **options):
        if failures:
            raise failures.pop()
        return io.FileIO(arguments[0])

    monkeypatch.setattr(lookup, "open", stale_twice, raising=False)
    assert storage.read_bytes(str(tmp_path / "a")) == b"new"
    assert not failures


@pytest.mark.parametrize("skew", [-3600, 3600])
def test_file_age_does_not_depend_on_local_clock_skew(tmp_path, monkeypatch, skew):
    path = tmp_path / "a"
    path.touch()
    os.utime(path, (time.time() - 1000,) * 2)
    real = time.time
    monkeypatch.setattr(time, "time", lambda: real() + skew)
    assert storage.age_seconds(str(path), str(tmp_path)) == pytest.approx(1000, abs=100)
    assert os.listdir(tmp_path) == ["a"]


@pytest.mark.parametrize(
    ("mode", "is_marked", "expected"),
    [(0o770, True, (0o2770, 0o640)), (0o770, False, (0o700, 0o600)), (0o750, True, (0o700, 0o600))],
)
def test_umask_is_overridden_only_in_group_shared_folder(
    tmp_path: Path, monkeypatch, mode, is_marked, expected
):
    def unsupported(*arguments):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(os, "chown", unsupported)
    run = tmp_path / "run"
    run.mkdir()
    run.chmod(mode)
    old = os.umask(0o077)
    try:
        if is_marked:
            storage.make_run_folder(str(run))
        storage.write_atomic(str(run / "a/b/c"), b"")
    finally:
        os.umask(old)
    assert tuple(stat.S_IMODE((run / name).stat().st_mode) for name in ("a/b", "a/b/c")) == expected
