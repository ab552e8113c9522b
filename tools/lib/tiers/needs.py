"""The reasons why a step cannot run on this machine."""

import importlib.util
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from tools.lib.program import CLUSTER, shared_data
from tools.lib.tiers.steps import Step


def find_obstacle(step: Step, peers: Path | None, *, is_offline: bool) -> str:
    """Return the first thing that a step needs and lacks; empty if it can run."""
    if "peers" in step.all_needs:
        names = dict.fromkeys(re.findall(r"\{peers\}/([^/\s]+)", step.arguments))
        missing = [name for name in names if peers is None or not (peers / name).exists()]
        if missing:
            return f"it needs --peers FOLDER with {', '.join(missing)}"
    for need in step.all_needs:
        kind, _, name = need.partition(":")
        if is_offline and kind in ("network", "hub"):
            return "it downloads, and --offline is given"
        description, is_met = NEEDS[kind]
        if not is_met(name):
            return f"it needs {description} {name}".strip()
    return ""


def _has_program(*names: str) -> bool:
    return any(shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin") for name in names)


def has_slurm() -> bool:
    """Return whether all that local clusters need is installed; .ci/run ends early unless it is."""
    command = [sys.executable, str(CLUSTER / "start"), "--only-install", "--no-install"]
    return not subprocess.run(command, capture_output=True, check=False).returncode


def _can_make_hosts(_: str) -> bool:
    if os.geteuid() or not os.path.exists("/dev/fuse") or not _has_program("unshare"):
        return False
    return not subprocess.run(
        ["unshare", "--net", "--mount", "true"], capture_output=True, check=False
    ).returncode


def _has_browser(_: str) -> bool:
    return _has_package("playwright") and bool(importlib.import_module("tools.lib.browser").find_browser())


def _has_package(name: str) -> bool:
    return importlib.util.find_spec(name) is not None


def _has_model(name: str) -> bool:
    """Ask the Hub itself: a program may need more of the model than a cache has."""
    hub = importlib.import_module("huggingface_hub")
    try:
        hub.get_hf_file_metadata(hub.hf_hub_url(name, "config.json"))
    except Exception as error:  # its classes differ between the client's versions
        print(f"the Hub does not serve {name}: {type(error).__name__}")
        return False
    return True


def _has_data(_: str) -> bool:
    return shared_data().is_dir()


def _is_assumed(_: str) -> bool:
    return True


NEEDS: dict[str, tuple[str, Callable[[str], bool]]] = {
    "data": ("the outside data; see TOKENMILL_SHARED", _has_data),
    "shared": (
        "the outside folder (TOKENMILL_SHARED) with",
        lambda name: (shared_data().parent / name).exists(),
    ),
    "cluster": ("SLURM and its database, which sudo .ci/run --install installs", lambda _: has_slurm()),
    "root": ("root, with namespaces and FUSE", _can_make_hosts),
    "browser": ("Chromium and Playwright", _has_browser),
    "package": ("the package", _has_package),
    "program": ("the program", _has_program),
    "hub": ("the Hub, with", _has_model),
    "network": ("the indexes of pip and apt", _is_assumed),
    "peers": ("other implementations", _is_assumed),
}
"""Kind of need -> its description, and whether this machine meets it."""
