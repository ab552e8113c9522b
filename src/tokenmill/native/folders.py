"""Folders of compiled kernels.

    Numba                    the installation, else the user's cache, else this node; ``NUMBA_CACHE_DIR``
    Triton, Inductor, CUDA   this node; ``TRITON_CACHE_DIR``, ``TORCHINDUCTOR_CACHE_DIR``, ``CUDA_CACHE_PATH``
    MIOpen                   this node; ``MIOPEN_USER_DB_PATH``, ``MIOPEN_CUSTOM_CACHE_DIR``

Numba's kernels take minutes to compile and are safe to share (see ``cache``), so they are also read from
folders that a node cannot write. The other caches replace files that ranks of other nodes have open, which
fails on a shared file system (pytorch/torchtitan#2146).
"""

import contextlib
import functools
import os
import socket
import stat
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tokenmill.base import system
from tokenmill.base.environment import set_defaults, variable

__all__ = [
    "PACKAGE",
    "KernelFolders",
    "is_copy",
    "kernel_folders",
    "node_folder",
    "use_node_caches",
    "user_cache",
]

PACKAGE = Path(__file__).absolute().parents[1]
_NODE_CACHES = {
    "TRITON_CACHE_DIR": "triton",
    "TORCHINDUCTOR_CACHE_DIR": "inductor",
    "CUDA_CACHE_PATH": "cuda",
    "MIOPEN_USER_DB_PATH": "miopen",
    "MIOPEN_CUSTOM_CACHE_DIR": "miopen",
}
_OTHER_ROOTS = ("/var/tmp", *system.MEMORY_FOLDERS)  # noqa: S108 - only a private folder in them is used


@dataclass(frozen=True, kw_only=True)
class KernelFolders:
    """Folders of Numba kernels, each kind in order of preference."""

    searched: tuple[Path, ...]
    writable: tuple[Path, ...]


def user_cache() -> Path:
    """Folder of tokenmill in the user's cache."""
    return Path(variable("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")).absolute() / "tokenmill"


@functools.cache
def _installations() -> list[Path]:
    """The other packages of this name that Python finds."""
    packages = (Path(entry, PACKAGE.name).absolute() for entry in sys.path)
    return [path for path in packages if os.path.isfile(path / "__init__.py") and not path.samefile(PACKAGE)]


def is_copy() -> bool:
    """Whether this package hides an installation, as the frozen code of a run does."""
    return bool(_installations()) or (PACKAGE.parent / ".unpacked").exists()  # see executors.frozen.loader


@functools.cache
def kernel_folders(digest: str, package: Path) -> KernelFolders:
    """Folders for the kernels of the sources in ``package``; ``digest`` names the subfolder of a cache."""
    on_node = node_folder() / "numba" / digest
    if chosen := variable("NUMBA_CACHE_DIR"):
        own = [Path(chosen).absolute() / digest]
    else:
        # what is written into a copy would be lost to the next run
        own = [] if is_copy() else [package / "__pycache__"]
        own.append(user_cache() / "kernels" / digest)
    # A task in a container names the user's cache. It and its children still take the kernels of the image.
    is_apart = chosen and Path(chosen) != user_cache() / "kernels"
    packages = () if is_apart else (package, *_installations())
    others = [folder / "__pycache__" for folder in packages]
    searched = dict.fromkeys([*own, *others, on_node])
    return KernelFolders(searched=tuple(searched), writable=(*filter(can_write, own), on_node))


def can_write(folder: Path) -> bool:
    """Whether a folder can be written, or made."""
    existing = next(path for path in (folder, *folder.parents) if os.path.exists(path))
    return os.path.isdir(existing) and os.access(existing, os.W_OK | os.X_OK)


@functools.cache
def node_folder() -> Path:
    """A folder on this node that no other user can enter; later tasks find it again.

    Compiled code is loaded from it, so a folder that another user has prepared under its name is not taken.
    The name holds the node's, since ``TMPDIR`` may be shared.
    """
    for root in (tempfile.gettempdir(), *_OTHER_ROOTS):
        folder = Path(root, f"tokenmill-{os.getuid()}-{socket.gethostname()}")
        with contextlib.suppress(OSError):
            if system.forbids_programs(root):  # Triton and Inductor load shared libraries from it
                continue
            folder.mkdir(mode=0o700, exist_ok=True)
            found = folder.lstat()
            if stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o077:
                return folder
    return Path(tempfile.mkdtemp(prefix="tokenmill-"))


def use_node_caches() -> None:
    """Keep the kernels of GPUs on this node, unless the user has named a folder."""
    set_defaults({name: str(node_folder() / folder) for name, folder in _NODE_CACHES.items()})
