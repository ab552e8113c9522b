"""The sources of a job's inputs, and the logical names of their files.

The ledger uses this module to list a job's inputs when it plans the job. Its terms are:

- A *result* is an output port of another job, such as the ``checkpoint`` of a job ``train``.
- A ``Source`` is a set of paths that the user gave, or a result, or a combination of these.
- A *part* is one member of such a combination: either one result, or all the paths together.
- A *job folder* is the folder in which a job stores its files, such as ``RUN/jobs/train-0123456789``.
- Each input file has a *logical name*, a relative path that is independent of where the file is stored. These
  names determine the order of the files.
- With several parts, a logical name starts with the *prefix* of its part. For results of the runs ``a`` and
  ``b``, the names are ``a/FILE`` and ``b/FILE``. A prefix is not a folder in storage.
"""

import functools
import hashlib
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, read_index, state_of
from tokenmill.run_folder.files.paths import locate_job_folder, parse_job_path, split_job_url
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.storage.versions import has_tag

_File = TypeVar("_File", storage.FileInfo, InputFile)


@dataclass(frozen=True, kw_only=True)
class Source:
    """The origin of the files of one input: the user's paths, another job's output, or a combination."""

    folder: str = ""
    """For a result, the job folder of the job that writes the files. Empty for paths and combinations."""
    port: str = ""
    """The output port of that job. If empty, all its ports are read."""
    paths: tuple[str, ...] = ()
    """Paths, globs or URLs of a recipe input."""
    parts: tuple["Source", ...] = ()
    """The parts, if a recipe input combines results of other runs with each other or with paths."""

    @property
    def label(self) -> str:
        """A result as ``RUN/jobs/JOB/PORT``, without the identity hash that its job folder's name has.

        The prefixes of logical names are the pieces in which the labels of an input's results differ.
        """
        path = split_job_url(self.folder)
        return f"{locate_job_folder(path.run_url, path.job)}/{self.port}"

    @property
    def urls(self) -> list[str]:
        """The job folders and the paths of this source and of all its parts."""
        return [url for part in (self, *self.parts) for url in (part.folder, *part.paths) if url]

    @property
    def results(self) -> tuple["Source", ...]:
        """The results in this source, from this run or another. A source that is a result returns itself."""
        return tuple(part for part in (self, *self.parts) if part.folder)


def recorded_source(value: Mapping[str, Any], locate: Callable[[str], str] = str) -> Source:
    """Build a ``Source`` from its record in job.yaml. ``locate`` maps a path to its current location."""
    # Older records have no "parts".
    parts = tuple(recorded_source(part, locate) for part in value.get("parts", ()))
    paths = tuple(map(locate, value["paths"]))
    return Source(folder=locate(value["folder"]), port=value["port"], paths=paths, parts=parts)


def without_needless_tag(file: _File, run_url: str) -> _File:
    """Reduce a local file's version to its size, if the file is in this run or in any job's folder.

    tokenmill writes such files once, and a copy of a run must continue although they all have new times.
    """
    if not has_tag(file.version) or not storage.is_local(file.url):
        return file
    is_in_run = bool(run_url) and file.url.startswith(f"{run_url.rstrip('/')}/")
    return replace(file, version=str(file.num_bytes)) if is_in_run or parse_job_path(file.url) else file


def digest_of(files: Mapping[str, Sequence[InputFile]]) -> str:
    """Return a hexadecimal digest of a job's input files.

    It covers each file's logical name and its checksum, or its size if no job has recorded a checksum.
    """
    value = {
        name: [[file.name, file.sha256 or file.num_bytes] for file in listed]
        for name, listed in files.items()
    }
    return hashlib.sha256(storage.dump_json(value)).hexdigest()


def differences(paths: Sequence[str]) -> list[str]:
    """Strip the leading and trailing components that all paths have in common.

    >>> differences(["runs/a/jobs/train/checkpoint", "runs/b/jobs/train/checkpoint"])
    ['a', 'b']
    """
    split_paths = [path.split("/") for path in paths]
    for end in (0, -1):  # the first component, then the last
        while (
            all(len(components) > 1 for components in split_paths)
            and len({components[end] for components in split_paths}) == 1
        ):
            for components in split_paths:
                del components[end]
    return ["/".join(components) for components in split_paths]


def name_by_step(paths: Sequence[str], files: list[InputFile]) -> list[InputFile]:
    """Give the checkpoints of one training job logical names ``step-N/...``, across its job folders.

    A job has several job folders if its options changed during training. Without these names, an evaluation
    would draw a separate curve for each job folder. If the paths are not several checkpoints of one job, the
    files keep their names.
    """
    job_paths = [job_path for path in paths if (job_path := parse_job_path(path))]
    checkpoint_names = {job_path.inner.rpartition("/")[2] for job_path in job_paths}
    is_one_job = len({(job_path.run_url, job_path.job) for job_path in job_paths}) == 1
    are_checkpoints = all(re.fullmatch(r"step-\d+|result", name) for name in checkpoint_names)
    are_several_and_distinct = len(checkpoint_names) == len(paths) > 1
    if not (is_one_job and are_checkpoints and are_several_and_distinct):
        return files

    # A job's final checkpoint is called "result". Name it after its step too, unless that name is taken.
    new_names = {name: name for name in checkpoint_names}
    for file in files:
        state = state_of(read_index(file.url)) if file.url.endswith(f"/result/{INDEX_NAME}") else None
        if state and f"step-{state.step:06d}" not in checkpoint_names:  # such as the best step of an SFT job
            new_names["result"] = f"step-{state.step:06d}"
    renamed = []
    for file in files:
        _, checkpoint_name, file_name = file.url.rsplit("/", 2)
        renamed.append(replace(file, name=f"{new_names.get(checkpoint_name, checkpoint_name)}/{file_name}"))
    return sorted(renamed, key=lambda file: file.name)


def files_of_parts(
    parts: Sequence[Source],
    list_files: Callable[[Source], list[InputFile]],
    plans: Iterable[Sequence[Sequence[Any]]] = (),
) -> list[InputFile]:
    """List the files of all parts of an input, sorted by logical name.

    With several parts, each logical name gets the prefix of its part. A result's prefix is usually the name
    of its run, and the prefix of the user's paths is ``paths``.

    Renaming a run must change neither the logical names nor their order, so the prefixes are reused from the
    first of ``plans`` that covers all results. Each item of ``plans`` is the file list of one input in an
    existing shard plan. Its rows start with a file's URL and logical name.
    """
    # List each part's files. Those of a result are named "PORT/...", so remove the port.
    files_by_part = []
    for part in parts:
        port_prefix = f"{part.port}/" if part.folder else ""
        files_by_part.append(
            [replace(file, name=file.name.removeprefix(port_prefix)) for file in list_files(part)]
        )
    if len(parts) == 1:
        return sorted(files_by_part[0], key=lambda file: file.name)

    # Choose a prefix for each result. Those of an existing plan take precedence.
    prefixes = differences([part.label for part in parts if part.folder])
    for rows in plans:
        if planned_prefixes := _find_planned_prefixes(files_by_part, prefixes, rows):
            prefixes = planned_prefixes
            break
    renamed = [
        replace(file, name=f"{prefix}/{file.name}")
        # Only the last part may be paths.
        for files, prefix in zip(files_by_part, [*prefixes, "paths"], strict=False)
        for file in files
    ]
    return sorted(renamed, key=lambda file: file.name)


def _find_planned_prefixes(
    files_by_part: Sequence[Sequence[InputFile]],
    current_prefixes: Sequence[str],
    rows: Sequence[Sequence[Any]],
) -> list[str]:
    """Return the prefix that each result has in the logical names of an existing plan.

    Returns an empty list if the plan's ``rows`` lack one of the results. If several prefixes fit a result,
    the one in ``current_prefixes`` is preferred.
    """
    resolve = functools.cache(resolve_links)
    prefixes: list[str] = []
    for files, current_prefix in zip(files_by_part, current_prefixes, strict=False):
        if not files:
            return []
        # Look for the result's first file in the plan. Compare only the directories of the URLs, since a
        # file that is computed again is stored under another name.
        name_suffix = f"/{files[0].name}"
        directory = files[0].url.rpartition("/")[0]
        candidates = {
            name.removesuffix(name_suffix)
            for url, name, *_ in rows
            if name.endswith(name_suffix) and resolve(url.rpartition("/")[0]) == resolve(directory)
        }
        candidates -= set(prefixes)  # two results may refer to one file
        if not candidates:
            return []
        prefixes.append(current_prefix if current_prefix in candidates else min(candidates))
    return prefixes


def files_of_port(manifest: Mapping[str, Any], port: str, locate: Callable[[str], str]) -> list[InputFile]:
    """List a complete job's output files in ``port``, or in all ports if ``port`` is empty.

    ``locate`` turns a path in the manifest into a URL.

    Raises:
        InputError: the job has no such port.
    """
    ports = sorted({output["name"].partition("/")[0] for output in manifest["outputs"]})
    if port and port not in ports:
        raise InputError(
            "a job has no such output port",
            where=f"job {manifest['name']}",
            expected=" or ".join(ports) or "an output",
            got=port,
            fix=f"name one of these in the recipe, as {manifest['name']}.PORT",
        )
    prefix = f"{port}/" if port else ""
    return [
        InputFile(
            url=locate(output["path"]),
            name=output["name"],
            num_bytes=output["bytes"],
            sha256=output["sha256"],
        )
        for output in manifest["outputs"]
        if output["name"].startswith(prefix)
    ]
