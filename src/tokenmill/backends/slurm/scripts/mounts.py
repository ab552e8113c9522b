"""The files and folders that a run reads and writes, as mounts of a container at equal paths.

    run folder, working directory, inputs, other runs, paths in configs, secrets, folders in variables
        ─▶ with the targets of their links ─▶ without those below others ─▶ few, and text for the runtime

All jobs of a run get the same mounts, since a job's outputs may refer to its inputs.
"""

import functools
import glob
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import PurePath
from typing import Any

from tokenmill import storage
from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.environment import variable
from tokenmill.errors import ConfigError
from tokenmill.executors.frozen.loader import IMAGE_OPTION
from tokenmill.executors.frozen.snapshot import site_folders
from tokenmill.executors.sites.container import Container, HostView
from tokenmill.executors.sites.expansion import predict_variables
from tokenmill.executors.sites.site import Site
from tokenmill.listing import crawl, samples
from tokenmill.listing.locations import list_input, read_pin
from tokenmill.listing.options import split_options
from tokenmill.run_folder import secrets
from tokenmill.run_folder.files.paths import is_job, split_job_url
from tokenmill.run_folder.files.versions import code_digest
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import is_import_in_place
from tokenmill.run_folder.reading import folders_of

__all__ = ["host_view", "mounts_of"]

MAX_MOUNTS = 64
"""Mounts above which the deepest are replaced by their folders; each costs time at every start."""
_MAX_SIBLINGS = 8
"""Mounts in one folder above which the folder is mounted."""
_SYSTEM = lazy_pattern(
    r"/+|/(boot|dev|etc|lib\w*|opt|run|var)|/usr(/local)?(/(include|lib\w*|share))?"
    r"|(/proc|/sys|(/usr(/local)?)?/s?bin)(/.*)?"
)
"""Paths whose mounts would hide the image's programs and libraries, or that runtimes provide."""
_PATH_VARIABLE = lazy_pattern(
    r"PYTHONPATH|(HF|XDG_\w+)_HOME|\w+_(DIR|FILE|CACHE|CA_BUNDLE|(CACHE|TOKEN)_PATH)"
)


def host_view(
    container: Container, site: Site, run_url: str, recipe: Recipe | None = None, snapshot: str = ""
) -> HostView:
    """Mounts and working directory of a run's containers.

    Args:
        container: the site's container.
        site: for its secrets and variables.
        run_url: the run folder.
        recipe: for a dry run; by default what the folder has recorded.
        snapshot: path of the run's frozen code, if it has any.

    Raises:
        ConfigError: the runtime cannot mount a path.
    """
    if recipe is None:
        jobs = [(folder.job, folder.sources) for folder in folders_of(run_url).values()]
        files = secrets.files_of_run(run_url)
    else:
        jobs = [(node.job, dict(node.sources)) for node in lay_out(recipe, run_url).values()]
        files = dict(recipe.secrets)
    workdir = os.getcwd()
    sources = {source for _, of_job in jobs for source in of_job.values()}
    needed = [storage.absolute(run_url), *secrets.merged(files, site.secrets).values()]
    needed += [path for source in sources for path in _of_source(source, run_url)]
    needed += [workdir, *_of_variables(site), *(path for job, _ in jobs for path in _of_config(job, workdir))]
    return HostView(
        mounts=() if container.runtime == "srun" else mounts_of(needed, container),
        workdir=workdir,
        code=code_digest(),
        wrappers=storage.join(storage.absolute(run_url), "container"),
        python_options=("-X", f"{IMAGE_OPTION}={snapshot}") if snapshot and _has_own_tokenmill(site) else (),
    )


def _has_own_tokenmill(site: Site) -> bool:
    """Whether the image supplies tokenmill; else ``PYTHONPATH`` does, and brings the snapshot in with it."""
    return not any(os.path.isfile(f"{folder}/tokenmill/__init__.py") for folder in site_folders(site))


def _of_source(source: Source, run_url: str) -> Iterator[str]:
    """Local paths of an input, and all its files: a link or a paths file may lead elsewhere."""
    for part in (source, *source.parts):
        if part.folder and storage.is_local(part.folder):
            yield storage.absolute(split_job_url(part.folder).run_url)
            yield from _of_import(JobFolder(part.folder))
        for text in part.paths:
            # A mirror may be a folder, and a sample is one.
            if not storage.is_local(text) and not text.startswith((crawl.SCHEME, samples.SCHEME)):
                continue
            files = read_pin(run_url, text) or list_input(text)
            fixed = _fixed_part(storage.absolute(split_options(text)[0])) if storage.is_local(text) else ""
            yield from [fixed] if os.path.exists(fixed) else []
            for path in (file.url.removeprefix("file://") for file in files if storage.is_local(file.url)):
                is_covered = fixed and path.startswith(f"{fixed}/") and not _SYSTEM.fullmatch(fixed)
                yield os.path.dirname(path) if is_covered and not os.path.islink(path) else path


def _of_import(folder: JobFolder) -> Iterator[str]:
    """Yield the paths of a model that a job, which may be of another run, has left in place."""
    if is_job(folder.url) and is_import_in_place(folder.job):
        yield from _of_source(folder.sources["model"], folder.run_url)


def _fixed_part(path: str) -> str:
    """The path itself, or the folder before the wildcards of a glob."""
    while glob.has_magic(path) and not os.path.exists(path):
        path = os.path.dirname(path)
    return path


def _of_config(job: Job, workdir: str) -> Iterator[str]:
    """Paths that a config may mean: entries declare none, so every text is tried."""
    for text in _texts(job.config):
        # also NAME=PATH and RUN:job.port, as among the arguments of a server
        for word in {text, text.partition("=")[2], text.rpartition(":")[0]} - {""}:
            given = os.path.expanduser(word.removeprefix("file://"))
            path = _fixed_part(os.path.join(workdir, given)).rstrip("/")
            if os.path.isdir(path) and os.path.realpath(path) != workdir:
                yield from _with_links(path)
            elif os.path.exists(path):
                yield path
            elif os.path.isabs(given) and os.path.isdir(os.path.dirname(path)):  # a file to be written
                yield os.path.dirname(path)


def _with_links(folder: str) -> list[str]:
    """A folder and the links in it, as in a snapshot of the Hugging Face cache."""
    if _SYSTEM.fullmatch(os.path.normpath(folder)) or not os.access(folder, os.R_OK):
        return []
    with os.scandir(folder) as entries:
        return [folder, *(entry.path for entry in entries if entry.is_symlink())]


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield from [value] if "\0" not in value else []
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _texts(item)


def _of_variables(site: Site) -> list[str]:
    """Code, caches and credentials that the site's variables name; never programs and libraries."""
    values = {name: variable(name) for name in site.environment} | predict_variables(site.variables)
    lists = [value for name, value in values.items() if _PATH_VARIABLE.fullmatch(name)]
    return [os.path.abspath(path) for value in lists for path in value.split(":") if os.path.exists(path)]


def mounts_of(paths: Iterable[str], container: Container) -> tuple[str, ...]:
    """Sorted mounts through which a container reaches some absolute paths.

    A path that the runtime would misread is reached through a folder above it.

    Raises:
        ConfigError: that folder belongs to the image.
    """
    spellings = functools.cache(lambda path: _spellings(path, spellings))
    wanted = {
        spelling for path in set(paths) for visited in _visited(path) for spelling in spellings(visited)
    }
    mounts = _outermost(_mountable(path, container) for path in _outermost(wanted))
    siblings = Counter(os.path.dirname(path) for path in mounts)
    mounts = _outermost(
        _above(path) if siblings[os.path.dirname(path)] > _MAX_SIBLINGS else path for path in mounts
    )
    for depth in range(max((path.count("/") for path in mounts), default=0), 1, -1):
        if len(mounts) > MAX_MOUNTS:
            mounts = _outermost(_above(path) if path.count("/") == depth else path for path in mounts)
    return tuple(mounts)


def _visited(path: str) -> list[str]:
    """A path without ``..``, and the folders that it leaves by ``..``: they must exist too."""
    before, dots, after = f"{path}/".partition("/../")
    if not dots:
        return [os.path.normpath(path)]
    above = os.path.dirname(os.path.realpath(before) if os.path.islink(before) else os.path.normpath(before))
    return [os.path.normpath(before or "/"), *_visited(os.path.join(above or "/", after))]


def _spellings(path: str, of: Callable[[str], set[str]]) -> set[str]:
    """A path, and what it becomes as its links are followed; ``of`` is this function with a cache.

    A mount resolves the links of its own path on the host, but those below it are resolved in the container.
    """
    folder, name = os.path.split(path)
    if not name:
        return {path}
    spellings = {os.path.join(spelling, name) for spelling in of(folder)}
    if os.path.islink(path) and os.path.exists(path):
        targets = {os.path.normpath(os.path.join(spelling, os.readlink(path))) for spelling in of(folder)}
        for target in targets - spellings:
            spellings |= of(target) if os.path.exists(target) and os.path.samefile(target, path) else set()
        spellings.add(os.path.realpath(path))
    return spellings


def _outermost(paths: Iterable[str]) -> list[str]:
    """Sorted paths without those below others, and without the folders of the system."""
    kept: list[str] = []
    for path in sorted(set(paths), key=lambda path: path.split("/")):
        if not (kept and path.startswith(f"{kept[-1]}/")) and not _SYSTEM.fullmatch(path):
            kept.append(path)
    return kept


def _above(path: str) -> str:
    """The folder of a path; the path itself in a folder of the system."""
    return path if _SYSTEM.fullmatch(os.path.dirname(path)) else os.path.dirname(path)


def _mountable(path: str, container: Container) -> str:
    mount = next(filter(container.can_mount, map(str, [path, *PurePath(path).parents])))
    if _SYSTEM.fullmatch(mount):
        raise ConfigError(
            f"{container.runtime} cannot mount a path of the run, nor the system's folder above it",
            where=path,
            expected="a name without commas, colons or quotes; for pyxis without spaces",
            fix="rename it, or move it into a folder with a plain name",
        )
    return mount
