"""Kernels are found by their content, and their folders are private and may be read-only."""

import contextlib
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tokenmill.base.jit import folders
from tokenmill.executors.frozen.loader import local_folder

KERNEL = """
from tokenmill.base.jit import compiled, compiling

@compiled
def double(x):
    return 2 * x
"""
CALL = """
import os
from tokenmill import kernel
forks = []
os.register_at_fork(before=lambda: forks.append(1))
print(kernel.double(21), "compiled" if forks else "loaded")
"""


@pytest.fixture
def own_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(folders, "_OTHER_ROOTS", ())
    monkeypatch.setattr(os, "environ", {"XDG_CACHE_HOME": str(tmp_path / "cache")})
    folders.node_folder.cache_clear()
    yield
    folders.node_folder.cache_clear()


@pytest.mark.not_quick
def test_copy_of_the_package_reuses_kernels_compiled_by_another_copy(tmp_path: Path) -> None:
    installed = tmp_path / "installed/tokenmill"
    shutil.copytree(folders.PACKAGE / "base", installed / "base", ignore=shutil.ignore_patterns("__py*"))
    shutil.copy(folders.PACKAGE / "errors.py", installed)
    (installed / "__init__.py").touch()
    (installed / "kernel.py").write_text(KERNEL)
    for name in ("first", "second"):
        shutil.copytree(installed, tmp_path / name / "tokenmill")

    def call(copy: str) -> str:
        path = os.pathsep.join(str(tmp_path / name) for name in (copy, "installed"))
        variables = {"PYTHONPATH": path, "XDG_CACHE_HOME": str(tmp_path / "cache"), "TMPDIR": str(tmp_path)}
        return subprocess.check_output([sys.executable, "-c", CALL], env=variables, text=True).strip()

    assert call("first") == "42 compiled"
    assert call("second") == "42 loaded"
    [stored] = tmp_path.rglob("*.nbc")
    assert stored.is_relative_to(tmp_path / "cache")
    (installed / "__pycache__").mkdir(exist_ok=True)
    shutil.copy(stored, installed / "__pycache__")  # as if it had been compiled ahead
    stored.write_bytes(b"")  # as after a crash
    assert call("second") == "42 loaded"


@pytest.mark.usefixtures("own_folders")
def test_unwritable_kernel_cache_folders_are_still_searched(tmp_path: Path) -> None:
    for name in ("cache", "package"):
        (tmp_path / name).touch()  # unlike a mode, a file stops root too
    found = folders.kernel_folders("abc", tmp_path / "package")
    assert found.writable == (folders.node_folder() / "numba/abc",)
    assert {tmp_path / "package/__pycache__", tmp_path / "cache/tokenmill/kernels/abc"} < set(found.searched)


@pytest.mark.usefixtures("own_folders")
@pytest.mark.parametrize("kind", ["open", "readable", "link", "private"])
def test_kernel_cache_and_frozen_code_use_only_an_owner_only_temp_folder(tmp_path: Path, kind: str) -> None:
    for_kernels = tmp_path / f"tokenmill-{os.getuid()}-{socket.gethostname()}"
    for_code = tmp_path / f"tokenmill-code-{os.getuid()}"
    for usual in (for_kernels, for_code):
        made = usual.with_name(f"target-{usual.name}") if kind == "link" else usual
        made.mkdir()
        made.chmod({"open": 0o777, "readable": 0o755}.get(kind, 0o700))
        if kind == "link":
            usual.symlink_to(made)
    with contextlib.nullcontext() if kind == "private" else pytest.raises(PermissionError):
        assert local_folder(str(tmp_path)) == str(for_code)
    assert (folders.node_folder() == for_kernels) == (kind == "private")
    assert folders.node_folder().lstat().st_mode & 0o777 == 0o700


@pytest.mark.usefixtures("own_folders")
def test_gpu_kernel_caches_default_to_node_local_folders_unless_the_user_sets_them() -> None:
    os.environ["CUDA_CACHE_PATH"] = "/mine"
    folders.use_node_caches()
    assert os.environ["CUDA_CACHE_PATH"] == "/mine"
    assert os.environ["TRITON_CACHE_DIR"] == str(folders.node_folder() / "triton")
    assert os.environ["TORCHINDUCTOR_CACHE_DIR"] == str(folders.node_folder() / "inductor")
    for name in ("MIOPEN_USER_DB_PATH", "MIOPEN_CUSTOM_CACHE_DIR"):
        assert os.environ[name] == str(folders.node_folder() / "miopen")


@pytest.mark.parametrize(("name", "is_read"), [("kernels", True), ("other", False)])
def test_packaged_kernels_are_searched_depending_on_the_inherited_numba_cache_dir(
    name, is_read, tmp_path, monkeypatch
):
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(folders.user_cache() / name))
    assert (tmp_path / "__pycache__" in folders.kernel_folders("v", tmp_path).searched) == is_read
