"""The needs of programs, as ``skipif`` markers."""

import importlib.util
import os
import shutil
import subprocess
import sys

import pytest
from own_cluster import has_slurm
from own_home import get_user_environment
from tools.lib.program import SERVERS, shared_data

NEEDS = {
    "data": "the outside data; run tools/make_test_data",
    "shared": "the outside folder (TOKENMILL_SHARED) with {}",
    "cluster": "SLURM and its database, which sudo .ci/run --install installs",
    "root": "root, with namespaces and FUSE",
    "browser": "Chromium and Playwright",
    "package": "the package {}",
    "program": "the program {}",
    "server": "the server {}, which .ci/run --servers installs",
    "hub": "{} from the Hub, and no --offline",
    "network": "the indexes of pip and apt, and no --offline",
    "peer": "--peers FOLDER with {}",
}
_ASK_HUB = """
import sys, huggingface_hub as hub
hub.get_hf_file_metadata(hub.hf_hub_url(sys.argv[1], "config.json"))
"""


def skip_without(need, program):
    """Return the marker of a need. Its condition is text, which pytest evaluates only for a chosen test."""
    kind, _, name = need.partition(":")
    reason = f"{program.name} needs {NEEDS[kind].format(name)}"
    return pytest.mark.skipif(f"not is_met({need!r}, config)", reason=reason)


def is_met(need, config):
    """Return whether this machine, with the options of this call, meets a need."""
    kind, _, name = need.partition(":")
    peers = config.getoption("--peers")
    is_online = not config.getoption("--offline")
    checks = {
        "data": shared_data().is_dir,
        "shared": (shared_data().parent / name).exists,
        "cluster": has_slurm,
        "root": _can_make_hosts,
        "browser": _has_browser,
        "package": lambda: _has_package(name),
        "program": lambda: _has_program(name),
        "server": (SERVERS / name).exists,
        "hub": lambda: is_online and _has_model(name, config),
        "network": lambda: is_online,
        "peer": lambda: peers is not None and (peers / name).exists(),
    }
    return checks[kind]()


def _succeeds(*command, **options):
    return not subprocess.run(command, capture_output=True, check=False, **options).returncode


def _has_program(name):
    return shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin") is not None


def _has_package(name):
    return importlib.util.find_spec(name) is not None


def _can_make_hosts():
    if os.geteuid() or not os.path.exists("/dev/fuse") or not _has_program("unshare"):
        return False
    return _succeeds("unshare", "--net", "--mount", "true")


def _has_browser():
    return _has_package("playwright") and bool(importlib.import_module("tools.lib.browser").find_browser())


def _has_model(name, config):
    """Ask the Hub itself, since a program may need more than a cache has. pytest's own process is offline."""
    return _succeeds(sys.executable, "-c", _ASK_HUB, name, env=get_user_environment(config))
