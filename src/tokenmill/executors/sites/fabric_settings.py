"""Pass the NCCL and libfabric variables of the user's shell to jobs, and warn of any left out.

Without these settings NCCL silently falls back to TCP. The ``api`` package calls this module when it submits
a run. The values are passed in the environment of ``sbatch`` and are not stored: some name libraries to load,
which a run folder must not decide for a colleague who resumes it. A run records only the names of its
settings, so that a command in another shell can warn of the settings that it lacks.
"""

import glob
import re
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from tokenmill import storage
from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.environment import user_variable, variable, variables
from tokenmill.executors.gangs.nccl_log import NcclTransport
from tokenmill.executors.sites.expansion import predict_variables
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder import secrets
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.jobs.job import Job, Recipe

_SETTING = lazy_pattern(
    r"(NCCL|RCCL|TORCH_NCCL|TORCH_FR|OFI_NCCL|FI|CXI|UCX|SHARP|RDMAV)_\w+|HSA_FORCE_FINE_GRAIN_PCIE", re.ASCII
)
_HOST_SPECIFIC_SETTINGS = ("NCCL_HOSTID", "NCCL_COMM_ID")
_LOGGING_PREFIXES = ("NCCL_DEBUG", "FI_LOG_")
"""Prefixes of logging settings. They are meant for one try, so a later shell gets no warning without them."""
_LIBRARY_PATH = "LD_LIBRARY_PATH"
"""The library path, which every job gets through ``task_process.environment``.

It is not added to ``Site.environment``, because it would then also replace a container image's value.
"""
_LIBRARIES = ("libnccl", "librccl", "libfabric")
_RECORD = "fabric.json"
_COMMAND = lazy_pattern(r"\s*(?P<verb>export|unset)\s+(?P<arguments>[^#&|]*)")
_ASSIGNMENT = lazy_pattern(r"""(\w+)(?:=(?:"([^"]*)"|'([^']*)'|(\S*)))?""")
"""Matches NAME or NAME=VALUE. The value is in group 2, 3 or 4: in double, single or no quotes."""


class _Setting(NamedTuple):
    """The value that a job gets for a variable."""

    value: str
    origin: str
    """The place that sets the value, as a phrase for messages."""


def list_passed_settings(site: Site) -> list[str]:
    """Return the names of the shell's network settings that jobs get even if the site does not list them."""
    return [name for name, obstacle in _find_settings(site).items() if not obstacle]


def _find_settings(site: Site) -> dict[str, str]:
    """Return the shell's network settings that the site does not mention, by name.

    Each value is the reason why the setting is not passed to jobs, or "" if it is passed.
    """
    found = {}
    for name in sorted(variables().keys() - {*site.variables, *site.secrets, *site.environment}):
        value = user_variable(name)
        fix = f"to pass it on, add {name} to `environment` in the site's file"
        if name == "LD_PRELOAD" and any(library in value for library in _LIBRARIES):
            found[name] = f"it would affect every program of every job; {fix}"
        elif not value or not _SETTING.fullmatch(name):
            continue
        elif secrets.secret_values({name: value}) or secrets.credentials_in(name, value):
            found[name] = f"it looks like a secret; if it is one, name its file under `secrets`, else {fix}"
        elif name in _HOST_SPECIFIC_SETTINGS:
            found[name] = f"it is specific to one host; {fix}"
        else:
            found[name] = ""
    return found


def may_use_nccl(job: Job) -> bool:
    """Return whether the GPUs of a job may communicate."""
    return job.resources.gpus > 1 or (job.layout == "gang" and job.resources.mean_gpus > 0)


def _list_nccl_jobs(recipe: Recipe) -> list[Job]:
    return list(filter(may_use_nccl, recipe.jobs))


def warn_of_left_out(recipe: Recipe, site: Site, *, is_queued: bool) -> None:
    """Warn of the shell's network settings that a recipe's GPU jobs will not get."""
    for job in _list_nccl_jobs(recipe):
        job_site = site.for_job(job.resources)
        if is_queued:  # the steps of an allocation inherit all variables
            _warn_of_unexported(job_site)
        is_configured = _LIBRARY_PATH in (*site.environment, *site.variables)
        if job_site.container and variable(_LIBRARY_PATH) and not is_configured:
            warn_once(
                f"the libraries in your shell's {_LIBRARY_PATH} are not passed to the containers. If NCCL's "
                "network plugin is not in the image, add its folders to container.mounts, and set "
                f"{_LIBRARY_PATH} under `variables` in the site's file"
            )


def _warn_of_unexported(site: Site) -> None:
    """Warn of network settings that tokenmill leaves out, or that the site's ``export`` flag drops."""
    for name, obstacle in _find_settings(site).items():
        if obstacle and "export" not in site.flags:
            warn_once(f"{name} from your shell is not passed to the jobs: {obstacle}")
    exported = parse_export(site)
    dropped = [name for name in site.environment if _SETTING.fullmatch(name) and name not in exported]
    if dropped and "ALL" not in exported:
        warn_once(f"the site's flag `export` does not pass {', '.join(dropped)} to the jobs; add them to it")


def parse_export(site: Site) -> dict[str, str | None]:
    """Return the variables in the site's ``export`` flag. A value of None means the shell's value."""
    words = (word.partition("=") for word in str(site.flags.get("export") or "ALL").split(","))
    return {name: value if equals else None for name, equals, value in words}


def warn_of_sockets(
    recipe: Recipe, site: Site, count_nodes: Callable[[Job], int], *, is_queued: bool = True
) -> None:
    """Warn if a setting makes NCCL use TCP sockets between the nodes of a multi-node GPU job."""
    for job in _list_nccl_jobs(recipe):
        job_site = site.for_job(job.resources)
        if not is_queued:  # the steps of an allocation get no flags, and inherit all variables
            job_site = replace(job_site, flags={})
        setting = _find_socket_setting(job_site) if job.layout == "gang" else ""
        if setting and count_nodes(job) > 1:
            warn_once(
                f"job {job.name} runs on several nodes, and {setting} makes NCCL use TCP sockets between "
                "them, which can be many times slower. Remove it, unless the nodes have only Ethernet"
            )


def _find_socket_setting(site: Site) -> str:
    """Describe the setting that restricts NCCL to sockets, and its origin, or return "" if none does."""
    settings = {name: _read_setting(site, name) for name in ("NCCL_NET", "FI_PROVIDER", "NCCL_IB_DISABLE")}
    network = settings["NCCL_NET"].value.lower()
    providers = [provider for provider in settings["FI_PROVIDER"].value.lower().split(",") if provider]
    has_only_sockets = all(NcclTransport(provider=provider).uses_sockets for provider in providers)
    # With a network plugin, NCCL can use a fast network even if InfiniBand is disabled.
    has_plugin = bool(network or providers) or _read_setting(site, "NCCL_NET_PLUGIN").value not in (
        "",
        "none",
    )
    if network == "socket":
        name = "NCCL_NET"
    elif providers and has_only_sockets and not network.startswith("ib"):
        name = "FI_PROVIDER"
    elif settings["NCCL_IB_DISABLE"].value == "1" and not has_plugin:
        name = "NCCL_IB_DISABLE"
    else:
        return ""
    return f"{name}={settings[name].value} of {settings[name].origin}"


def _read_setting(site: Site, name: str) -> _Setting:
    """Return the value that a job gets for a variable, and where that value comes from.

    Values set by an environment module or a sourced file are not detected.
    """
    # A batch script applies these in the reverse order, so the first that sets the variable wins.
    if name in site.variables:
        return _Setting(predict_variables(site.variables)[name], f"`variables` in site {site.name}")
    setup_value = _read_from_setup(site, name)
    if setup_value is not None:
        return _Setting(setup_value, f"`setup` in site {site.name}")

    exported = parse_export(site)
    shell_value = user_variable(name) if exported.keys() & {"ALL", name} else ""
    flag_value = exported.get(name)
    if flag_value is not None:
        # sbatch merges the flag's words from left to right, although its manual says that ALL always wins.
        words = list(exported)
        is_overwritten_by_shell = shell_value and "ALL" in words[words.index(name) :]
        if not is_overwritten_by_shell:
            return _Setting(flag_value, f"the flag `export` in site {site.name}")
    return _Setting(shell_value, "your shell")


def _read_from_setup(site: Site, name: str) -> str | None:
    """Return the value that the site's setup lines export for a variable.

    Returns "" if they unset the variable, and None if they do neither.
    """
    value = None
    for line in re.split(r"\n|;\s", "\n".join(site.setup)):
        command = _COMMAND.match(line)
        if command is None:
            continue
        for word in _ASSIGNMENT.finditer(command["arguments"]):
            if word[1] == name and (command["verb"] == "unset" or "=" in word[0]):
                value = word[2] or word[3] or word[4] or ""
    return value


def _describe_shell() -> list[str]:
    """Return the names of this shell's network settings, and the folders of the network's libraries."""
    names = [name for name in list_passed_settings(Site(name="")) if not name.startswith(_LOGGING_PREFIXES)]
    library_folders = [
        folder
        for folder in dict.fromkeys(variable(_LIBRARY_PATH).split(":"))
        if folder and any(glob.glob(f"{library}*.so*", root_dir=folder) for library in _LIBRARIES)
    ]
    return names + [f"{folder} in {_LIBRARY_PATH}" for folder in library_folders]


def record_settings(recipe: Recipe, run_url: str) -> None:
    """Store the names of this shell's network settings in the run folder, for ``warn_of_lost``."""
    # A driver that runs as a job also has the settings of the site's setup, which no shell needs.
    if variable("SLURM_JOB_ID") or not _list_nccl_jobs(recipe):
        return
    url = storage.join(run_url, _RECORD)
    settings = _describe_shell()
    if settings or storage.exists(url):
        storage.write_atomic(url, storage.dump_json({"settings": settings}))


def warn_of_lost(run_url: str, site: Site) -> None:
    """Warn of settings that the run's last command had, but neither this shell nor the site has."""
    url = storage.join(run_url, _RECORD)
    if not storage.exists(url):
        return
    present = {*_describe_shell(), *site.variables}
    if lost := [setting for setting in storage.read_json(url)["settings"] if setting not in present]:
        warn_once(
            "the run had network settings that this shell lacks, so new jobs start without them: "
            f"{', '.join(lost)}. If they are needed, cancel the run, load their module and resume; "
            "add the module to `setup` in the site's file to load it for every job"
        )
