"""Choose the folders in which compiled kernels are cached.

    Numba                    the installation, else the user's cache, else this node; ``NUMBA_CACHE_DIR``
    Triton, Inductor, CUDA   this node; ``TRITON_CACHE_DIR``, ``TORCHINDUCTOR_CACHE_DIR``, ``CUDA_CACHE_PATH``
    MIOpen                   this node; ``MIOPEN_USER_DB_PATH``, ``MIOPEN_CUSTOM_CACHE_DIR``

Numba's kernels take minutes to compile and are safe to share (see ``cache``), so they are also read from
folders that a node cannot write. The other caches replace files that ranks of other nodes have open, which
fails on a shared file system (pytorch/torchtitan#2146). So they stay in ``node_folder``, a private local
folder that other modules also use for a node's own files.
"""

import contextlib
import fcntl
import functools
import logging
import os
import socket
import stat
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tokenmill.base import system
from tokenmill.base.environment import set_defaults, variable

PACKAGE = Path(__file__).absolute().parents[2]
_NODE_CACHES = {
    "TRITON_CACHE_DIR": "triton",
    "TORCHINDUCTOR_CACHE_DIR": "inductor",
    "CUDA_CACHE_PATH": "cuda",
    "MIOPEN_USER_DB_PATH": "miopen",
    "MIOPEN_CUSTOM_CACHE_DIR": "miopen",
}
_OTHER_ROOTS = ("/var/tmp", *system.MEMORY_FOLDERS)  # noqa: S108 - only a private folder in them is used
_log = logging.getLogger("tokenmill.driver")


@dataclass(frozen=True, kw_only=True)
class KernelFolders:
    """The folders that are searched for Numba kernels and those that can be written, best first."""

    searched: tuple[Path, ...]
    writable: tuple[Path, ...]


def user_cache() -> Path:
    """Return tokenmill's folder in the user's cache, by default ``~/.cache/tokenmill``."""
    return Path(variable("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")).absolute() / "tokenmill"


@functools.cache
def _installations() -> list[Path]:
    """Return the other copies of the tokenmill package on ``sys.path``."""
    packages = (Path(entry, PACKAGE.name).absolute() for entry in sys.path)
    return [path for path in packages if os.path.isfile(path / "__init__.py") and not path.samefile(PACKAGE)]


def is_copy() -> bool:
    """Return whether this package is a copy of an installation, such as the frozen code of a run."""
    return bool(_installations()) or (PACKAGE.parent / ".unpacked").exists()  # see executors.frozen.loader


@functools.cache
def kernel_folders(digest: str, package: Path) -> KernelFolders:
    """Return the cache folders for the kernels whose sources are in ``package``.

    ``digest`` is the name of the subfolder within a cache folder.
    """
    on_node = node_folder() / "numba" / digest
    if cache_dir := variable("NUMBA_CACHE_DIR"):
        preferred = [Path(cache_dir).absolute() / digest]
    else:
        # Kernels that are written into a frozen copy would be lost to the next run.
        preferred = [] if is_copy() else [package / "__pycache__"]
        preferred.append(user_cache() / "kernels" / digest)
    # A task in a container sets NUMBA_CACHE_DIR to the user's cache, but must still find the kernels of the
    # image. Any other NUMBA_CACHE_DIR turns the search in installations off.
    has_custom_cache = cache_dir and Path(cache_dir) != user_cache() / "kernels"
    packages = () if has_custom_cache else (package, *_installations())
    in_installations = [folder / "__pycache__" for folder in packages]
    searched = dict.fromkeys([*preferred, *in_installations, on_node])
    return KernelFolders(searched=tuple(searched), writable=(*filter(can_write, preferred), on_node))


def can_write(folder: Path) -> bool:
    """Return whether a folder can be written to, or can be created."""
    existing = next(path for path in (folder, *folder.parents) if os.path.exists(path))
    return os.path.isdir(existing) and os.access(existing, os.W_OK | os.X_OK)


@functools.cache
def node_folder() -> Path:
    """Return a local folder that no other user can enter, and that later tasks on this node find again.

    Compiled code is loaded from this folder, so a folder that another user has prepared under its name is not
    used. The name includes the host name, since ``TMPDIR`` may be shared between nodes.
    """
    # Triton and Inductor load shared libraries from the folder.
    folder = _make_private_folder(lambda root: not system.forbids_programs(root))
    return folder or _make_process_folder()


@functools.cache
def find_lockable_folder() -> Path:
    """Return a private local folder like ``node_folder``, on a file system that supports ``flock``."""
    folder = _make_private_folder(_supports_locks)
    if folder is None:
        folder = _make_process_folder()
        _log.warning(
            "no temporary folder is both private and lockable, so this process keeps its logs in %s. If it "
            "is killed, their last lines are not uploaded. Set TMPDIR to a local folder of your own",
            folder,
        )
    return folder


def _supports_locks(root: str) -> bool:
    """Return whether a folder can be locked, which some network file systems refuse."""
    descriptor = os.open(root, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)  # another process has the lock
    finally:
        os.close(descriptor)
    return True


def _make_private_folder(is_suitable: Callable[[str], bool]) -> Path | None:
    """Create and return this user's folder in the first suitable temporary folder, if there is one."""
    for root in (tempfile.gettempdir(), *_OTHER_ROOTS):
        folder = Path(root, f"tokenmill-{os.getuid()}-{socket.gethostname()}")
        with contextlib.suppress(OSError):
            if not is_suitable(root):
                continue
            folder.mkdir(mode=0o700, exist_ok=True)
            status = folder.lstat()
            is_private = status.st_uid == os.getuid() and not status.st_mode & 0o077
            if stat.S_ISDIR(status.st_mode) and is_private:
                return folder
    return None


def _make_process_folder() -> Path:
    """Create a private folder that other processes do not find."""
    return Path(tempfile.mkdtemp(prefix="tokenmill-"))


def use_node_caches() -> None:
    """Point the caches of GPU kernels to this node's folder, unless the user has set their variables."""
    set_defaults({name: str(node_folder() / folder) for name, folder in _NODE_CACHES.items()})
