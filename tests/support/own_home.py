"""An empty home for every pytest process, so that no test depends on the user's files or another test's.

Programs that tests start inherit it, and so do SLURM tasks, which are given ``HOME``.
"""

import atexit
import json
import os
import re
import shutil
import site
import tempfile
from pathlib import Path

__all__ = ["enter_empty_home", "get_user_environment", "remove_downloads"]

_USER_SETTING = re.compile(
    r"XDG_\w+_HOME|HF_(\w+_)?(HOME|CACHE|TOKEN|TOKEN_PATH|ENDPOINT)|HUGGING_?FACE_HUB_(CACHE|TOKEN)"
    r"|(NUMBA|TRITON)_CACHE_DIR|CUDA_CACHE_PATH|TORCH_HOME|TRITON_HOME|NLTK_DATA"
)
"""Variables that would lead a program back to the user's files or account."""
_ENVIRONMENT_AT_START = dict(os.environ)


def get_user_environment(config) -> dict[str, str]:
    """Return a copy of the variables with which the user has started pytest."""
    if hasattr(config, "workerinput"):  # a worker of xdist starts in the empty home of its controller
        return json.loads(config.workerinput["user_environment"])
    return dict(_ENVIRONMENT_AT_START)


def enter_empty_home() -> Path:
    """Set ``HOME`` to a new folder until this process exits; call it before libraries read the variable."""
    home = Path(tempfile.mkdtemp(prefix="tokenmill-home-"))
    atexit.register(_remove, home, os.getpid())
    _keep_installation()
    for name in filter(_USER_SETTING.fullmatch, list(os.environ)):
        del os.environ[name]
    os.environ["HOME"] = str(home)
    os.environ["TORCHINDUCTOR_CACHE_DIR"] = str(home / "inductor")  # its default is the user's, in /tmp
    return home


def _remove(home: Path, owner_pid: int) -> None:
    if os.getpid() == owner_pid:  # a forked child inherits the handler
        shutil.rmtree(home, ignore_errors=True)


def _keep_installation() -> None:
    """Keep the packages of ``pip install --user``, and the index from which pip downloads."""
    if site.ENABLE_USER_SITE:
        os.environ.setdefault("PYTHONUSERBASE", site.getuserbase())
    folder = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    for path in (folder / "pip/pip.conf", Path.home() / ".pip/pip.conf"):
        if os.path.isfile(path):
            os.environ.setdefault("PIP_CONFIG_FILE", str(path))


def remove_downloads(home: Path) -> None:
    """Empty the caches of tokenmill and the Hub's client, but for kernels, which change no result."""
    shutil.rmtree(home / ".cache/huggingface", ignore_errors=True)
    for path in home.glob(".cache/tokenmill/*"):
        if not path.is_dir():
            path.unlink()
        elif path.name != "kernels":
            shutil.rmtree(path)
