"""The site's part of a batch script: its flags over ours, its variables, its setup. See sbatch(1)."""

import re
import shlex
from collections.abc import Mapping

from tokenmill.executors.site import Site

ALLOWED = ("PATH", "HOME", "USER", "LANG", "LC_ALL", "SHELL", "TMPDIR")
"""Variables that every job may see; a site allows more. Never ALL: secrets would enter SLURM's database."""
MEMORY = frozenset({"mem", "mem-per-cpu", "mem-per-gpu"})
_GPUS = frozenset({"gpus", "gpus-per-task", "gpus-per-node", "gpus-per-socket"})
_ALTERNATIVES = (MEMORY, _GPUS, {"cpus-per-task", "cpus-per-gpu"}, {"requeue", "no-requeue"})
"""Flags of which sbatch takes one."""
_LISTS = ("exclude", "dependency")
_MODULES = 'test -r "$MODULESHOME/init/bash" && . "$MODULESHOME/init/bash"'
"""Defines the shell function ``module``, for Lmod and Environment Modules alike."""
_PROFILE = "type module >/dev/null 2>&1 || { own_path=$PATH; . /etc/profile; PATH=$own_path:$PATH; }"
_LOADS = re.compile(r"(^|[\s;&|(])(module|ml)\s")
_READS = re.compile(r"(^|[\s;&|(])(source|\.)\s")
Flags = dict[str, str | bool]


def flags_of(site: Site, *, has_gpus: bool) -> Flags:
    """The site's flags for a job; those about GPUs stay out of a partition for CPUs."""
    flags = {name.replace("_", "-"): value for name, value in site.flags.items()}
    if has_gpus or site.gpu_partition in ("", site.partition):
        return flags
    return {name: value for name, value in flags.items() if "gpu" not in _meaning(name, value)}


def _meaning(name: str, value: str | bool) -> str:
    return "gpus" if name in ("gres", "tres-per-task") and "gpu" in str(value) else name


def with_site(ours: Mapping[str, str | bool], site: Site, *, has_gpus: bool) -> Flags:
    """Our flags with the site's in place of those that mean the same; an empty value removes a flag."""
    theirs = flags_of(site, has_gpus=has_gpus)
    named = {_meaning(name, value) for name, value in theirs.items()}
    replaced = {name for names in _ALTERNATIVES if names & named for name in names}
    flags = {name: value for name, value in ours.items() if name not in replaced} | theirs
    flags |= {name: f"{ours[name]},{theirs[name]}" for name in _LISTS if ours.get(name) and theirs.get(name)}
    return {name: value for name, value in flags.items() if value}


def header_line(name: str, value: object) -> str:
    """A flag as a line of a batch script."""
    return f"#SBATCH --{name}" if value is True else f"#SBATCH --{name}={shlex.quote(str(value))}"


def _uses_modules(site: Site) -> bool:
    """True if the setup loads modules, or reads a file that may."""
    return any(_LOADS.search(line) or _READS.search(line) for line in site.setup)


def exported(site: Site) -> str:
    """Value of ``--export``."""
    modules = ("MODULESHOME", "MODULEPATH") if _uses_modules(site) else ()
    return ",".join(dict.fromkeys((*ALLOWED, *modules, *site.environment)))


def setup_lines(site: Site) -> list[str]:
    """Shell lines before the command."""
    exports = [f"export {name}={shlex.quote(value)}" for name, value in sorted(site.variables.items())]
    modules = [_MODULES] * _uses_modules(site) + [_PROFILE] * any(map(_LOADS.search, site.setup))
    return [*modules, *site.setup, *exports]
