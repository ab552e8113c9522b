"""Maintain ``RUN/latest/JOB/PORT``, the symbolic links to the current outputs of complete jobs.

A job folder's name contains a hash, so the links give users a stable path to each output (*port*)::

    latest/dedup/documents -> ../../jobs/dedup-1a2b3c4d5e/data/documents

A port's folder may also hold files of attempts that did not commit. The port then gets a folder with one link
per output file instead. In a large job, this is decided for each thousand shards. Released ports, whose files
were deleted to save space, have no link.

Users may delete ``latest``: the next ``run`` or ``resume`` creates it again. Object stores have no links, and
so no such folder.
"""

import contextlib
import logging
import os
import re
from collections.abc import Collection, Iterator, Sequence

from tokenmill import storage
from tokenmill.errors import StorageError
from tokenmill.run_folder.files.bases import LOCATION_NAME
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME
from tokenmill.run_folder.files.layout import MAX_ENTRIES, locate_job, subfolder_of
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.files.paths import (
    has_manifest,
    is_run,
    name_job,
    parse_latest_path,
    split_job_url,
)
from tokenmill.run_folder.files.removal import Remover
from tokenmill.run_folder.files.run_file import read_run_file
from tokenmill.storage.names import MANIFEST_JSON

_TARGET_FILE = ".folder"
"""The file in ``latest/JOB`` that names the job folder to which the links point."""
_log = logging.getLogger("tokenmill.driver")


def pinned(url: str) -> str:
    """Resolve the link in a path or glob below ``latest/JOB/PORT``. Other URLs are returned unchanged.

    Without this, a job that has read half of its input could continue with the output of another config.
    """
    path = parse_latest_path(url)
    if path is None or not (path.port and path.inner and storage.is_local(url)):
        return url
    link = url.removesuffix(f"/{path.inner}")
    return f"{os.path.realpath(link)}/{path.inner}" if os.path.islink(link) else url


def refresh_latest(run_url: str, skipped: Collection[str] = ()) -> set[str]:
    """Update ``latest`` to link exactly the run's complete jobs, and return the names of those jobs.

    The jobs in ``skipped`` are left as they are, and are not returned.

    Raises:
        StorageError: the links to a job's earlier result cannot be removed.
    """
    if not storage.is_local(run_url):
        return set()
    job_urls = _current_folders(run_url)
    complete = {name for name, url in job_urls.items() if name not in skipped and has_manifest(url)}
    latest = os.path.join(storage.local_path(run_url), "latest")
    with _log_os_errors(latest):
        names = os.listdir(latest) if storage.exists(latest) else []
        for name in names:
            # This also removes the hidden temporary folders of processes that died.
            if name not in complete and name not in skipped:
                _remove_links(os.path.join(latest, name))
    for name in complete:
        folder_name = job_urls[name].rpartition("/")[2]
        if _linked_folder(os.path.join(latest, name)) != folder_name:
            show_latest(job_urls[name])
    for name in job_urls.keys() - set(skipped):
        folder = os.path.join(latest, name)
        if _linked_folder(folder) not in ("", job_urls[name].rpartition("/")[2]):
            raise StorageError(
                f"latest/{name} links to an earlier result, and cannot be updated",
                where=folder,
                fix="make this folder writable or delete it, and repeat the command",
            )
    return complete


def show_latest(job_url: str) -> None:
    """Link the outputs of a job if it is complete and belongs to the current config of its run."""
    run_url, job_folder, _ = split_job_url(job_url)
    name = name_job(job_folder)
    if not storage.is_local(job_url) or _current_folders(run_url).get(name) != job_url:
        return
    if not has_manifest(job_url):
        return
    if not Remover(run_url).is_inside(f"latest/{name}"):
        return
    job_path = str(storage.local_path(job_url))
    latest = str(storage.local_path(storage.join(run_url, "latest")))
    outputs_by_port = _read_linkable_outputs(job_url)

    # Build the links in a hidden folder, and swap it in only if it differs from the existing one.
    folder = os.path.join(latest, name)
    staging = os.path.join(latest, f".{name}.{os.urandom(6).hex()}")
    with _log_os_errors(latest):
        storage.make_folders(staging)
        try:
            for port, outputs in outputs_by_port.items():
                _link_port(os.path.join(staging, port), job_path, outputs)
            storage.write_atomic(os.path.join(staging, _TARGET_FILE), job_folder.encode(), durable=False)
            if _links(folder) != _links(staging):
                _replace(folder, staging)
        finally:
            _remove_links(staging)


def _read_linkable_outputs(job_url: str) -> dict[str, list[tuple[str, str]]]:
    """Return the output files of a complete job by port, without the ports that were deleted for space.

    Each file is a pair of its logical name within the port and its path within the job's folder. The file
    that locates a LoRA model's base is no output, but is included, since a copy of the model needs it.
    """
    outputs_by_port: dict[str, list[tuple[str, str]]] = {}
    released = released_ports(job_url)
    for output in storage.read_json(storage.join(job_url, MANIFEST_JSON))["outputs"]:
        port, _, name_in_port = output["name"].partition("/")
        # A name with an empty part or ".." could place a link outside the folder.
        is_safe_name = {"", ".."}.isdisjoint(output["name"].split("/"))
        if port not in released and is_safe_name:
            outputs_by_port.setdefault(port, []).extend(
                _add_base_location(job_url, name_in_port, output["path"])
            )
    return outputs_by_port


def _add_base_location(job_url: str, name: str, path: str) -> list[tuple[str, str]]:
    """Return an output's name and path, and for the index of a LoRA model also those of its ``base.json``."""
    location_path = path.removesuffix(INDEX_NAME) + LOCATION_NAME
    if os.path.basename(name) == INDEX_NAME and storage.exists(storage.join(job_url, location_path)):
        return [(name, path), (name.removesuffix(INDEX_NAME) + LOCATION_NAME, location_path)]
    return [(name, path)]


def hide_latest(job_url: str) -> None:
    """Remove the links to the outputs of a job."""
    run_url, job_folder, _ = split_job_url(job_url)
    if run_url and storage.is_local(job_url):
        folder = os.path.join(storage.local_path(run_url), "latest", name_job(job_folder))
        if _linked_folder(folder) == job_folder:
            with _log_os_errors(folder):
                _remove_links(folder)


def _remove_links(folder: str) -> None:
    """Remove a job's folder of links, but keep any files that a user has put into it."""
    run, _, name = folder.rpartition("/latest/")
    remover = Remover(run, rf"latest/[^/]+/{re.escape(_TARGET_FILE)}")
    remover.remove_tree(f"latest/{name}", with_links=True)


def _current_folders(run_url: str) -> dict[str, str]:
    """Return the URL of each job's current folder by name, or an empty dict if there is no run."""
    if not run_url or not is_run(run_url):
        return {}
    return {row["name"]: locate_job(run_url, row["folder"]) for row in read_run_file(run_url)["jobs"]}


def _linked_folder(folder: str) -> str:
    """Return the name of the job folder that a folder's links point to, or "" if there are none."""
    path = os.path.join(folder, _TARGET_FILE)
    return storage.read_text(path) if storage.exists(path) else ""


def _links(folder: str) -> dict[str, str]:
    """Return the link target of each port in a job's folder of links, to compare two such folders.

    A port that is itself a folder of links has an empty target, since its links depend only on the job
    folder. The name of that job folder is included under ``_TARGET_FILE``.
    """
    names = os.listdir(folder) if storage.exists(folder) else []
    paths = {name: os.path.join(folder, name) for name in names}
    return {_TARGET_FILE: _linked_folder(folder)} | {
        name: os.readlink(path) if os.path.islink(path) else ""
        for name, path in paths.items()
        if name != _TARGET_FILE
    }


def _replace(folder: str, new: str) -> None:
    """Replace the folder of links ``folder`` with ``new``.

    A race with another process is harmless, since both create the same links.
    """
    if _has_files(folder):
        # Keep the user's files, and move the new links in one by one. The file that names the job folder
        # goes last.
        _remove_links(folder)
        for name in sorted(os.listdir(new), key=lambda name: name == _TARGET_FILE):
            if os.path.lexists(os.path.join(folder, name)):
                raise FileExistsError(f"move your own files out of {folder}/{name}")
            os.rename(os.path.join(new, name), os.path.join(folder, name))
        return
    if storage.exists(folder):
        os.rename(folder, f"{new}.old")
    try:
        os.rename(new, folder)
    except OSError:
        if not storage.exists(folder):  # otherwise another process has put its links there first
            raise
    finally:
        _remove_links(f"{new}.old")


def _has_files(folder: str) -> bool:
    """Return whether a folder of links contains regular files other than ``_TARGET_FILE``."""
    paths = (
        os.path.join(parent, name)
        for parent, _, names in os.walk(folder)
        for name in names
        if name != _TARGET_FILE
    )
    return not all(map(os.path.islink, paths))


def _link_port(path: str, job_path: str, outputs: Sequence[tuple[str, str]]) -> None:
    """Create the link, or the folder of links, for one port at ``path``.

    If the port's folder holds nothing but the outputs, one link points to that folder. Otherwise each
    subfolder that holds nothing but outputs, or else each output file, gets its own link.

    Args:
        path: where to create the link.
        job_path: the job's folder.
        outputs: each file's logical name within the port, and its path within the job's folder.
    """
    job_from_links = os.path.join("..", "..", "jobs", os.path.basename(job_path))  # from latest/JOB
    subfolders = [subfolder_of(logical_name, file_path) for logical_name, file_path in outputs]
    # If only some outputs have a subfolder, use none, so that one glob finds all of them.
    if not all(subfolders) and len(outputs) <= MAX_ENTRIES:
        subfolders = [""] * len(outputs)

    # Group the files by the folder of their logical name and by their shard subfolder. Each of the two is
    # empty or ends with a slash.
    groups: dict[tuple[str, str], list[tuple[str, str]]] = {}
    for (logical_name, file_path), subfolder in zip(outputs, subfolders, strict=True):
        parent, slash, file_name = logical_name.rpartition("/")
        groups.setdefault((parent + slash, subfolder), []).append((file_name, file_path))

    # Try a single link for the whole port.
    all_links = [
        (parent + subfolder + file_name, file_path)
        for (parent, subfolder), files in groups.items()
        for file_name, file_path in files
    ]
    if port_folder := _folder_of(job_path, all_links):
        os.symlink(os.path.join(job_from_links, port_folder), path)
        return

    # Otherwise link each shard subfolder as a whole where possible, or else its files.
    for (parent, subfolder), files in groups.items():
        target_folder = _folder_of(job_path, files) if subfolder else ""
        if target_folder:
            links = [(parent + subfolder.removesuffix("/"), target_folder)]
        else:
            links = [(parent + subfolder + file_name, file_path) for file_name, file_path in files]
        first_link_name = links[0][0]
        storage.make_folders(os.path.dirname(os.path.join(path, first_link_name)))
        for link_name, target in links:
            up_to_links = "../" * (link_name.count("/") + 1)
            os.symlink(f"{up_to_links}{job_from_links}/{target}", os.path.join(path, link_name))


def _folder_of(job_path: str, outputs: Sequence[tuple[str, str]]) -> str:
    """Return the subfolder of a job that holds exactly these outputs, or "" if there is none."""
    roots = {_root_of(logical_name, path) for logical_name, path in outputs}
    root = roots.pop()
    has_common_root = bool(root) and not roots
    if not has_common_root:
        return ""
    present = set(_files_below(os.path.join(job_path, root), root))
    return root if present == {path for _, path in outputs} else ""


def _root_of(logical_name: str, path: str) -> str:
    """Return the folder below which the file ``path`` has the name ``logical_name``.

    The attempt's id in the file name is ignored. Returns an empty string if there is no such folder.

    >>> _root_of("en/00003.jsonl.zst", "data/documents/en/00003.1a2b-0.jsonl.zst")
    'data/documents'
    """
    logical_folder, _, logical_file = logical_name.rpartition("/")
    real_folder, _, real_file = path.rpartition("/")
    stem, dot, extension = logical_file.partition(".")
    matches_with_attempt_id = real_file.startswith(f"{stem}.") and real_file.endswith(dot + extension)
    if real_file != logical_file and not matches_with_attempt_id:
        return ""
    if logical_folder and not real_folder.endswith(f"/{logical_folder}"):
        return ""
    return real_folder.removesuffix(f"/{logical_folder}")


def _files_below(path: str, name: str) -> Iterator[str]:
    """Yield the paths of the files below ``path``, with ``path`` replaced by ``name``.

    Hidden files, which writers use as temporary files, are skipped.
    """
    for folder, _, files in os.walk(path):
        prefix = name + folder.removeprefix(path)
        yield from (f"{prefix}/{file}" for file in files if not file.startswith("."))


@contextlib.contextmanager
def _log_os_errors(path: str) -> Iterator[None]:
    """Log and suppress file system errors, since a run must not fail because it cannot create links."""
    try:
        yield
    except OSError as error:
        _log.warning("cannot update the links to the latest outputs in %s: %s", path, error)
