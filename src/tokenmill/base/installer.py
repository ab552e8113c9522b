"""Build the install commands that error messages suggest for a missing or outdated package.

The command has to target the running Python: a uv environment has no pip, and the ``pip`` on ``PATH`` may
belong to another Python. tokenmill is not on PyPI, so a command uses the name ``tokenmill`` only if it
resolves to the installed copy or comes with its source URL.
"""

import json
import os
import shlex
import sys
from importlib.machinery import PathFinder


def install_hint(*arguments: str) -> str:
    """Return the shell command that runs ``pip install`` with these arguments for this Python.

    It uses ``uv pip`` if uv has installed tokenmill and is on ``PATH``. If this Python has no pip, the
    command uses uv where there is a sign of it, and otherwise installs pip first.
    """
    import shutil

    install = shlex.join(["pip", "install", *arguments])
    python = shlex.quote(sys.executable)
    # Use PathFinder alone: importlib.util.find_spec("pip") would make setuptools' finder warn and unload
    # distutils.
    has_pip = PathFinder.find_spec("pip") is not None
    has_uv = shutil.which("uv") is not None
    was_installed_by_uv = _read_metadata("INSTALLER").strip() == "uv"
    if has_pip and not (was_installed_by_uv and has_uv):
        is_on_path = os.path.dirname(shutil.which("pip") or "") == os.path.dirname(sys.executable)
        return install if is_on_path else f"{python} -m {install}"
    if was_installed_by_uv or has_uv:  # a task's PATH may lack the uv that its user has
        return f"uv {install} --python {python}"
    return f"{python} -m ensurepip && {python} -m {install}"


def extra_hint(extra: str) -> str:
    """Return the shell command that installs an optional extra of tokenmill, such as ``mpi``."""
    if _read_metadata("METADATA") or _read_metadata("PKG-INFO"):
        return install_hint(f"tokenmill[{extra}]")
    return f"in a checkout of tokenmill: {install_hint(f'.[{extra}]')}"


def upgrade_hint() -> str:
    """Return the command that upgrades tokenmill from the source it was installed from (PEP 610)."""
    source = json.loads(_read_metadata("direct_url.json") or "{}")
    if "vcs_info" in source:
        return install_hint("--upgrade", f"tokenmill @ {source['vcs_info']['vcs']}+{source['url']}")
    if "dir_info" in source:
        flags = ["-e"] if source["dir_info"].get("editable") else []
        return f"update the checkout, then: {install_hint(*flags, source['url'])}"
    return f"with the wheel of a newer tokenmill: {install_hint('WHEEL')}"


def _read_metadata(name: str) -> str:
    """Return the text of a tokenmill metadata file, or "" if there is none, as in a copied package."""
    import importlib.metadata

    texts = (found.read_text(name) for found in importlib.metadata.distributions(name="tokenmill"))
    return next(filter(None, texts), "")
