"""Freed memory stays with the process."""

import ctypes
import platform
import types

import pytest

from tokenmill.kernels.cpu.memory import keep_freed_memory


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="another C library")
def test_glibc_takes_both_thresholds(monkeypatch: pytest.MonkeyPatch) -> None:
    real, asked = ctypes.CDLL(None).mallopt, {}

    def mallopt(option, value):
        asked[option] = value.value
        return real(option, value)

    monkeypatch.setattr("ctypes.CDLL", lambda _: types.SimpleNamespace(mallopt=mallopt))
    assert keep_freed_memory()
    assert asked == {-1: 1 << 30, -3: 1 << 30}  # M_TRIM_THRESHOLD, M_MMAP_THRESHOLD


def test_without_mallopt_nothing_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ctypes.CDLL", lambda _: object())
    assert not keep_freed_memory()
    monkeypatch.setattr("sys.platform", "darwin")
    assert not keep_freed_memory()
