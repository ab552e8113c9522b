"""Work out which host paths to mount into a run's containers.

The SLURM executors call ``host_view`` when the site has a container. Every path is mounted at the same
location inside the container. The mounts are found in four steps:

1. Collect the run folder, working directory, inputs, other runs, paths in configs, secrets, and
   folders named by environment variables.
2. Add the targets of symbolic links.
3. Drop paths that are below other paths, and system folders that would hide the image's own.
4. Merge paths into their parent folders until there are few enough.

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
from tokenmill.run_folder import secrets
from tokenmill.run_folder.files.bases import list_base_folders, list_job_bases
from tokenmill.run_folder.files.paths import is_job, split_job_url
from tokenmill.run_folder.files.versions import code_digest
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import is_import_in_place
from tokenmill.run_folder.listing import crawl, samples
from tokenmill.run_folder.listing.locations import list_input, read_pin
from tokenmill.run_folder.listing.options import split_options
from tokenmill.run_folder.reading import folders_of

MAX_MOUNTS = 64
"""Above this number, the deepest mounts are replaced by their parents. Each mount slows every start."""
_MAX_SIBLINGS = 8
"""If a folder contains more mounts than this, the folder itself is mounted instead."""
_SYSTEM_PATH = lazy_pattern(
    r"/+|/(boot|dev|etc|lib\w*|opt|run|var)|/usr(/local)?(/(include|lib\w*|share))?"
    r"|(/proc|/sys|(/usr(/local)?)?/s?bin)(/.*)?"
)
"""Paths whose mounts would hide the image's programs and libraries, or that runtimes provide."""
_PATH_VARIABLE = lazy_pattern(
    r"PYTHONPATH|(HF|XDG_\w+)_HOME|\w+_(DIR|FILE|CACHE|CA_BUNDLE|(CACHE|TOKEN)_PATH)"
)
"""Names of the environment variables that hold paths of code, caches or credentials."""


def host_view(
    container: Container, site: Site, run_url: str, recipe: Recipe | None = None, snapshot: str = ""
) -> HostView:
    """Return the mounts, working directory and code version for a run's containers.

    Args:
        container: the site's container.
        site: supplies secrets and environment variables.
        run_url: the run folder.
        recipe: the recipe of a dry run. By default, the jobs recorded in the run folder are used.
        snapshot: path of the run's frozen code, if it has any.

    Raises:
        ConfigError: the runtime cannot mount a path.
    """
    if recipe is None:
        jobs = [(folder.job, folder.sources) for folder in folders_of(run_url).values()]
        secret_files = secrets.files_of_run(run_url)
    else:
        jobs = [(node.job, dict(node.sources)) for node in lay_out(recipe, run_url).values()]
        secret_files = dict(recipe.secrets)
    workdir = os.getcwd()
    sources = {source for _, job_sources in jobs for source in job_sources.values()}
    needed_paths = [storage.absolute(run_url), *secrets.merged(secret_files, site.secrets).values()]
    needed_paths += [path for source in sources for path in _of_source(source, run_url)]
    needed_paths += [
        workdir,
        *_list_variable_paths(site),
        *(path for job, _ in jobs for path in _list_config_paths(job, workdir)),
    ]
    return HostView(
        mounts=() if container.runtime == "srun" else mounts_of(needed_paths, container),
        workdir=workdir,
        code=code_digest(),
        wrappers=storage.join(storage.absolute(run_url), "container"),
        python_options=("-X", f"{IMAGE_OPTION}={snapshot}")
        if snapshot and _image_supplies_tokenmill(site)
        else (),
    )


def _image_supplies_tokenmill(site: Site) -> bool:
    """Return whether the image must supply tokenmill, because the site's ``PYTHONPATH`` does not.

    If ``PYTHONPATH`` supplies tokenmill, it also brings in the run's frozen code.
    """
    return not any(os.path.isfile(f"{folder}/tokenmill/__init__.py") for folder in site_folders(site))


def _of_source(source: Source, run_url: str) -> Iterator[str]:
    """Yield the local paths of an input, including those of its files.

    The files are listed because a symbolic link or a file of paths may point outside the input's folder.
    """
    for part in (source, *source.parts):
        if part.folder and storage.is_local(part.folder):
            yield storage.absolute(split_job_url(part.folder).run_url)
            yield from _list_import_paths(JobFolder(part.folder))
            yield from filter(os.path.isdir, list_job_bases(part.folder))
        for input_path in part.paths:
            if storage.is_local(input_path):
                yield from filter(os.path.isdir, list_base_folders(storage.absolute(input_path)))
            # Skip remote inputs, except crawls and samples: a crawl's mirror may be a local folder, and a
            # sample always is.
            if not storage.is_local(input_path) and not input_path.startswith((crawl.SCHEME, samples.SCHEME)):
                continue
            files = read_pin(run_url, input_path) or list_input(input_path)
            input_root = (
                _strip_wildcards(storage.absolute(split_options(input_path)[0]))
                if storage.is_local(input_path)
                else ""
            )
            if os.path.exists(input_root):
                yield input_root
            for path in (file.url.removeprefix("file://") for file in files if storage.is_local(file.url)):
                # For a file below the input's root that is not a link, its folder is enough.
                is_covered = (
                    input_root
                    and path.startswith(f"{input_root}/")
                    and not _SYSTEM_PATH.fullmatch(input_root)
                )
                yield os.path.dirname(path) if is_covered and not os.path.islink(path) else path


def _list_import_paths(folder: JobFolder) -> Iterator[str]:
    """Yield the paths of a model that an import job, possibly of another run, uses without copying."""
    if is_job(folder.url) and is_import_in_place(folder.job):
        yield from _of_source(folder.sources["model"], folder.run_url)


def _strip_wildcards(path: str) -> str:
    """Return the folder before the wildcards of a glob, or the path itself if it has none."""
    while glob.has_magic(path) and not os.path.exists(path):
        path = os.path.dirname(path)
    return path


def _list_config_paths(job: Job, workdir: str) -> Iterator[str]:
    """Yield the paths that a job's config may refer to.

    Configs do not declare which values are paths, so every string is tried.
    """
    for text in _list_strings(job.config):
        # Also try the paths inside NAME=PATH and RUN:job.port, as in the arguments of a server.
        for word in {text, text.partition("=")[2], text.rpartition(":")[0]} - {""}:
            written_path = os.path.expanduser(word.removeprefix("file://"))
            path = _strip_wildcards(os.path.join(workdir, written_path)).rstrip("/")
            if os.path.isdir(path) and os.path.realpath(path) != workdir:
                yield from _list_folder_and_links(path)
            elif os.path.exists(path):
                yield path
            elif os.path.isabs(written_path) and os.path.isdir(os.path.dirname(path)):  # a file to be written
                yield os.path.dirname(path)


def _list_folder_and_links(folder: str) -> list[str]:
    """List a folder and the symbolic links in it, as found in a Hugging Face cache snapshot."""
    if _SYSTEM_PATH.fullmatch(os.path.normpath(folder)) or not os.access(folder, os.R_OK):
        return []
    with os.scandir(folder) as entries:
        return [folder, *(entry.path for entry in entries if entry.is_symlink())]


def _list_strings(value: Any) -> Iterator[str]:
    """Yield all strings in a nested config value that could be paths."""
    if isinstance(value, str):
        if "\0" not in value:
            yield value
    elif isinstance(value, Mapping | list | tuple):
        items = value.values() if isinstance(value, Mapping) else value
        for item in items:
            yield from _list_strings(item)


def _list_variable_paths(site: Site) -> list[str]:
    """List the existing paths of code, caches and credentials in the site's environment variables.

    Variables for programs and libraries, such as PATH, are ignored.
    """
    values = {name: variable(name) for name in site.environment} | predict_variables(site.variables)
    path_lists = [value for name, value in values.items() if _PATH_VARIABLE.fullmatch(name)]
    return [
        os.path.abspath(path) for value in path_lists for path in value.split(":") if os.path.exists(path)
    ]


def mounts_of(paths: Iterable[str], container: Container) -> tuple[str, ...]:
    """Return the sorted mounts that make the given absolute paths reachable in a container.

    If the runtime would misparse a path, for example because of a comma, a parent folder is mounted instead.

    Raises:
        ConfigError: that parent is a system folder, which the image must provide itself.
    """
    aliases_of = functools.cache(lambda path: _list_aliases(path, aliases_of))
    traversed = [traversed_path for path in set(paths) for traversed_path in _list_traversed_paths(path)]
    wanted = {alias for path in traversed for alias in aliases_of(path)}
    mounts = _outermost(_mountable(path, container) for path in _outermost(wanted))
    # Reduce the number of mounts: first merge many siblings, then merge the deepest paths level by level.
    siblings = Counter(os.path.dirname(path) for path in mounts)
    mounts = _outermost(
        _parent_unless_system(path) if siblings[os.path.dirname(path)] > _MAX_SIBLINGS else path
        for path in mounts
    )
    for depth in range(max((path.count("/") for path in mounts), default=0), 1, -1):
        if len(mounts) > MAX_MOUNTS:
            mounts = _outermost(
                _parent_unless_system(path) if path.count("/") == depth else path for path in mounts
            )
    return tuple(mounts)


def _list_traversed_paths(path: str) -> list[str]:
    """Return the normalised path, plus the folders that it leaves with ``..``, which must exist too."""
    before, dots, after = f"{path}/".partition("/../")
    if not dots:
        return [os.path.normpath(path)]
    parent = os.path.dirname(os.path.realpath(before) if os.path.islink(before) else os.path.normpath(before))
    return [os.path.normpath(before or "/"), *_list_traversed_paths(os.path.join(parent or "/", after))]


def _list_aliases(path: str, aliases_of: Callable[[str], set[str]]) -> set[str]:
    """Return a path together with every path that it becomes while its symbolic links are followed.

    All are needed because a mount resolves the links in its own path on the host, but links below it are
    resolved inside the container. ``aliases_of`` is a cached version of this function.
    """
    folder, name = os.path.split(path)
    if not name:
        return {path}
    aliases = {os.path.join(alias, name) for alias in aliases_of(folder)}
    if os.path.islink(path) and os.path.exists(path):
        # A relative link has a different target under each alias of its folder.
        targets = {os.path.normpath(os.path.join(alias, os.readlink(path))) for alias in aliases_of(folder)}
        for target in targets - aliases:
            if os.path.exists(target) and os.path.samefile(target, path):
                aliases |= aliases_of(target)
        aliases.add(os.path.realpath(path))
    return aliases


def _outermost(paths: Iterable[str]) -> list[str]:
    """Return the paths sorted, without system folders and without paths below other paths."""
    kept: list[str] = []
    for path in sorted(set(paths), key=lambda path: path.split("/")):
        if not (kept and path.startswith(f"{kept[-1]}/")) and not _SYSTEM_PATH.fullmatch(path):
            kept.append(path)
    return kept


def _parent_unless_system(path: str) -> str:
    """Return a path's parent folder, or the path itself if the parent is a system folder."""
    return path if _SYSTEM_PATH.fullmatch(os.path.dirname(path)) else os.path.dirname(path)


def _mountable(path: str, container: Container) -> str:
    """Return the path, or its nearest ancestor, whose name the container runtime can parse."""
    mount = next(filter(container.can_mount, map(str, [path, *PurePath(path).parents])))
    if _SYSTEM_PATH.fullmatch(mount):
        raise ConfigError(
            f"{container.runtime} cannot mount a path of the run because of its name, and the nearest "
            "parent with a plain name is a system folder",
            where=path,
            expected="a name without commas, colons or quotes; for pyxis without spaces",
            fix="rename it, or move it into a folder with a plain name",
        )
    return mount
