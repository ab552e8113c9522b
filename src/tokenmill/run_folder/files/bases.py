"""Find the *base* of an adapted checkpoint: the checkpoint that has the weights which LoRA left frozen.

The index of an adapted checkpoint identifies its base by a digest of the weights. ``base.json`` next to the
index says where the base is. That file is not part of the checkpoint, so the same training gives identical
bytes in any folder. A base may be an adapted checkpoint too.

This module does not import torch, so ``gc`` and ``verify`` can use it.
"""

import contextlib
import hashlib
from collections.abc import Iterator, Mapping
from typing import Any

from tokenmill import storage
from tokenmill.errors import InputError, TokenmillError
from tokenmill.run_folder.files.checkpoint_index import BASE_KEY, INDEX_NAME, read_index
from tokenmill.run_folder.files.paths import list_folder_names, locate_job_folder, parse_job_path
from tokenmill.run_folder.files.places import Relocator, describe_place, resolve_links

LOCATION_NAME = "base.json"
COPY_FOLDER = "base"
"""The subfolder of a job's ``progress`` with its copy of a base. The base of that copy is below it again."""
_MODEL_FOLDERS = ("result", "imported", "step-", "merged-")
"""The starts of the names of the folders in which a job may store an adapted checkpoint."""


def digest_weights(index: Mapping[str, Any]) -> str:
    """Return a digest of the weights of a checkpoint, which does not depend on where they are."""
    own_checksums = [sha256 for name, sha256 in index["files"].items() if name.endswith(".safetensors")]
    checksums = sorted([*own_checksums, *index.get("sources", {}).values()])
    base = index.get(BASE_KEY, {})
    return hashlib.sha256(storage.dump_json([checksums, base.get("sha256"), base.get("scale")])).hexdigest()


def record_base(folder: str, base_folder: str, run_url: str) -> None:
    """Record where the base of the checkpoint in ``folder`` is. The checkpoint belongs to ``run_url``."""
    # Both paths are real paths. Otherwise a run below a symbolic link would take its own base for another
    # run's, and a copy of the run would read the original.
    base_folder = resolve_links(base_folder)
    writer = parse_job_path(base_folder)
    place = describe_place(run_url and resolve_links(run_url), [writer.run_url] if writer else [])
    location = storage.dump_json({"folder": base_folder, "place": place}, indent=1)
    url = storage.join(folder, LOCATION_NAME)
    if not storage.exists(url) or storage.read_bytes(url) != location:
        storage.write_atomic(url, location)


def refresh_bases(run_url: str) -> None:
    """Record where the bases of a local run's checkpoints are now, so that the runs can be moved again."""
    if not storage.is_local(run_url):
        return
    for name in list_folder_names(run_url):
        job_url = resolve_links(locate_job_folder(run_url, name))
        # A base that is missing is reported by the code that reads it.
        with contextlib.suppress(TokenmillError, OSError):
            copies = [url for url in list_job_bases(job_url) if url.startswith(f"{job_url}/")]
            for folder in [*list_adapted(job_url), *copies]:
                _refresh_base(folder, run_url)


def _refresh_base(folder: str, run_url: str) -> None:
    index_url = storage.join(folder, INDEX_NAME)
    if record := read_index(index_url).get(BASE_KEY):
        record_base(folder, find_base_folder(index_url, record), run_url)


def find_base_folder(index_url: str, record: Mapping[str, Any]) -> str:
    """Return the folder of an adapted checkpoint's base, given the ``record`` of the base in its index.

    Raises:
        InputError: the base is gone, or its folder has other weights now.
    """
    folder = resolve_links(index_url).rpartition("/")[0]
    candidates = _list_candidates(folder)
    got = "no such checkpoint" if candidates else f"no readable {LOCATION_NAME}, which says where it is"
    for candidate in candidates:
        with contextlib.suppress(InputError):  # there is no checkpoint in this folder
            if digest_weights(read_index(storage.join(candidate, INDEX_NAME))) == record["sha256"]:
                return candidate
            got = "a checkpoint with other weights"
    repair = f"copy {LOCATION_NAME} into it from the result of any LoRA run on the same base model"
    if candidates:
        repair = f"restore the base's folder, or {repair}"
    raise InputError(
        "the base model of this LoRA model is missing",
        where=folder,
        expected=" in ".join([record["name"] or "the model that it was trained on", *candidates[-1:]]),
        got=got,
        fix=f"this folder has only adapters, so {repair}. For a model that needs no other folder, use "
        "tokenmill export RUN FOLDER before you delete or move its base",
    )


def list_base_folders(folder: str) -> Iterator[str]:
    """Yield the folders in which a checkpoint's base, and the bases of that base, may be.

    No index is read, so a base is listed even if it is damaged or missing.
    """
    found: set[str] = set()
    pending = [folder]
    while pending:
        new_folders = set(_list_candidates(resolve_links(pending.pop()))) - found
        found |= new_folders
        pending += new_folders
        yield from sorted(new_folders)


def list_adapted(job_url: str) -> list[str]:
    """Return the folders of a job's adapted checkpoints."""
    folders = []
    for root in (storage.join(job_url, "progress"), storage.join(job_url, "progress", "kept")):
        names = [name for name in storage.list_names(root) if name.startswith(_MODEL_FOLDERS)]
        folders += [storage.join(root, name) for name in names]
    return [
        folder
        for folder in folders
        if all(storage.exists(storage.join(folder, name)) for name in (LOCATION_NAME, INDEX_NAME))
    ]


def list_job_bases(job_url: str) -> list[str]:
    """Return the folders of all bases without which a job's checkpoints cannot be read."""
    return sorted({base for folder in list_adapted(job_url) for base in list_base_folders(folder)})


def _list_candidates(folder: str) -> list[str]:
    """Return where a checkpoint's base is if runs were moved or copied, and then where it was recorded."""
    try:
        location = storage.read_json(storage.join(folder, LOCATION_NAME))
        recorded = str(location["folder"])
        writer = parse_job_path(folder)
        moved = Relocator(writer.run_url, location["place"]).locate(recorded) if writer else recorded
    except (TokenmillError, OSError, LookupError, TypeError):
        return []
    return list(dict.fromkeys([moved, recorded]))
