"""The cache returns what was written or nothing, stays within its limit, and never stops a start."""

import errno
import json
import os
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import pytest
from typer.testing import CliRunner

from tokenmill import cli
from tokenmill.base.jit import model_cache
from tokenmill.base.jit.activity import on_activity
from tokenmill.base.jit.model_cache import LIMIT_VARIABLE, CacheEntry, cache_folder
from tokenmill.errors import ConfigError

DATA = np.random.default_rng(0).integers(256, size=10_001, dtype=np.uint8)


@pytest.fixture(autouse=True)
def notes(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(model_cache, "_SETTLED_SECONDS", 0)
    found = []
    with on_activity(found.append):
        yield found


def entry(variant=0, *sources):
    return CacheEntry("weights", variant, ["native"], sources)


def written(*key):
    made = entry(*key)
    made.write([1], {"odd": DATA[:3], "data": DATA})
    return made


@pytest.mark.parametrize("is_local", [True, False])
def test_model_cache_arrays_are_aligned_owner_only_and_usable_after_file_deletion(monkeypatch, is_local):
    monkeypatch.setattr("tokenmill.base.system.is_local_disk", lambda _: is_local)
    values, arrays = written().read()
    assert entry()._path.stat().st_mode & 0o777 == 0o400
    entry()._path.unlink()
    assert (values, arrays["data"].tobytes(), arrays["data"].ctypes.data % 64) == ([1], DATA.tobytes(), 0)


def test_damaged_or_mismatched_model_cache_file_is_ignored_and_rewritten():
    path = written()._path
    good = path.read_bytes()
    flipped = [good[:at] + bytes([good[at] ^ 128]) + good[at + 1 :] for at in (0, 5000, 10_000, -30, -5, -2)]
    for bad in (b"", good[:-1], good[64:], bytes(len(good)), written(1)._path.read_bytes(), *flipped):
        path.unlink()
        path.write_bytes(bad)
        assert entry().read() is None
        assert written().read()


def test_model_cache_entry_is_invalidated_when_its_source_file_or_the_code_changes(tmp_path, monkeypatch):
    source = tmp_path / "model"
    source.write_text("one")
    earlier = written(0, source)
    (tmp_path / "other").write_text("two")
    os.utime(tmp_path / "other", ns=(0, source.stat().st_mtime_ns))
    (tmp_path / "other").replace(source)
    assert entry(0, source).read() is None
    written(0, source)
    earlier.write([2], {"data": DATA})  # its source changed while it was read
    assert entry(0, source).read()[0] == [1]
    assert len(os.listdir(cache_folder())) == 1
    monkeypatch.setattr(model_cache, "_digest_code", lambda _: "new")
    assert entry(0, source).read() is None
    monkeypatch.setattr(model_cache, "_SETTLED_SECONDS", 10**6)
    assert written(0, source).read() is None


@pytest.mark.parametrize("is_readable", [True, False])
def test_model_cache_is_not_written_by_a_process_whose_code_was_upgraded_on_disk(
    tmp_path, monkeypatch, is_readable
):
    monkeypatch.setattr(model_cache, "PACKAGE", tmp_path)
    monkeypatch.setattr(model_cache, "_digest_code", model_cache._digest_code.__wrapped__)
    (tmp_path / "native").mkdir()
    (tmp_path / "native/upgraded.py").symlink_to(tmp_path / "new")
    if is_readable:
        (tmp_path / "new").touch()
    assert written().read() is None
    assert not cache_folder().exists()


def test_model_cache_evicts_the_least_recently_used_entry(monkeypatch):
    monkeypatch.setenv(LIMIT_VARIABLE, "25K")
    for number in (0, 1):
        os.utime(written(number)._path, (number, number))
    entry(0).read()
    written(2)
    assert [bool(entry(number).read()) for number in range(3)] == [True, False, True]


def test_model_cache_skips_entries_larger_than_its_size_limit(monkeypatch, notes):
    for limit in ("0", "5K"):
        monkeypatch.setenv(LIMIT_VARIABLE, limit)
        written()
        assert not cache_folder().exists()
    assert [LIMIT_VARIABLE in note for note in notes] == [True]
    monkeypatch.setenv(LIMIT_VARIABLE, "much")
    with pytest.raises(ConfigError, match=LIMIT_VARIABLE):
        entry()


def test_model_cache_backs_off_after_a_disk_quota_error(notes):
    with mock.patch("tokenmill.base.system.allocate", side_effect=OSError(errno.EDQUOT, "over quota")):
        assert written().read() is None
    [claim] = cache_folder().iterdir()
    assert (claim.stat().st_size, written().read()) == (0, None)
    assert "over quota" in notes[0]
    os.utime(claim, (0, 0))
    assert written().read()


def test_model_cache_tolerates_an_unwritable_home_folder(tmp_path, monkeypatch, notes):
    (tmp_path / "cache").touch()
    monkeypatch.setattr(model_cache, "node_folder", lambda: tmp_path / "node")
    assert written().read()  # code has no source files, and stays on the node
    assert written(0, tmp_path / "cache").read() is None
    assert "not cached" in notes[0]


def test_concurrent_model_cache_writers_leave_one_valid_entry():
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(written, [0] * 32))
    assert entry().read()
    assert len(os.listdir(cache_folder())) == 1


def test_gc_cache_fails_if_a_file_cannot_be_deleted():
    written()
    with mock.patch("pathlib.Path.unlink", side_effect=PermissionError(errno.EACCES, "Permission denied")):
        result = CliRunner().invoke(cli.app, "gc --cache")
    assert (result.exit_code, "could not be removed" in result.stderr) == (1, True)


def test_gc_cache_deletes_only_caches_that_can_be_recomputed():
    files = [written()._path, *(cache_folder().parent / name for name in ("kernels/v/a.nbc", "samples/a"))]
    for file in files[1:]:
        file.parent.mkdir(parents=True)
        file.write_text("four")
    invoke = CliRunner().invoke
    assert "tokenmill gc --cache" in invoke(cli.app, "gc").stdout
    assert "would be removed" in invoke(cli.app, "gc --cache --dry-run").stdout
    assert invoke(cli.app, "gc --release").exit_code == 2
    result = json.loads(invoke(cli.app, "gc --cache --json").stdout)
    assert result["computed_caches"]["kernels"]["freed_bytes"] == 4
    assert [file.exists() for file in files] == [False, False, True]
