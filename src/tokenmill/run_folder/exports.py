"""Remember which weights of a run ``tokenmill export`` has exported, so that their history can be followed.

An export gets published, so it holds no local path. The record is a file in the user's cache instead, named
after a digest of the exported weights. It therefore also applies to a copy of the export in another folder.

    ~/.cache/tokenmill/exports/DIGEST.json    {"version": 1, "source": FOLDER_OF_THE_WEIGHTS, "run_id": ...}
"""

import contextlib
import hashlib
import os
from collections.abc import Iterable

from tokenmill import storage
from tokenmill.base.jit.folders import user_cache
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.files.places import read_run_id
from tokenmill.run_folder.lineage import find_writer

_VERSION = 1
_WEIGHT_SUFFIXES = (".safetensors", ".gguf")
_NUM_BLOCKS = 1024
_BLOCK_BYTES = 1024


def record_export(files: Iterable[str], source: str) -> None:
    """Record that the weights among ``files`` were exported from ``source``, a path in a job's folder.

    Nothing is recorded for a source outside the runs, or if the cache cannot be written.
    """
    writer = find_writer(source)
    with contextlib.suppress(TokenmillError, OSError):
        record_url = _locate_record(files)
        if writer and record_url:
            record = {"version": _VERSION, "source": source, "run_id": read_run_id(writer.run_url)}
            storage.write_atomic(record_url, storage.dump_json(record))


def find_export_source(files: Iterable[str]) -> str:
    """Return the path in a job's folder from which the weights among ``files`` were exported.

    The result is empty if there is no record, or if that job is gone.
    """
    with contextlib.suppress(TokenmillError, OSError, LookupError, TypeError):  # or the record is damaged
        record_url = _locate_record(files)
        if not record_url or not storage.exists(record_url):
            return ""
        record = storage.read_json(record_url)
        writer = find_writer(record["source"]) if record["version"] == _VERSION else None
        # Another run may have taken the place of the one that was exported.
        if writer and is_job(writer.job_url) and read_run_id(writer.run_url) == record["run_id"]:
            return str(record["source"])
    return ""


def _locate_record(files: Iterable[str]) -> str:
    """Return the path of the record for the weights among ``files``, or "" unless they are local files."""
    urls = sorted(url for url in files if url.endswith(_WEIGHT_SUFFIXES))
    if not urls or not all(map(storage.is_local, urls)):
        return ""
    # Hashing all weights would take minutes, and any training changes some of these evenly spaced blocks.
    digest = hashlib.sha256()
    for url in urls:
        with storage.local_path(url).open("rb", buffering=0) as file:
            num_bytes = os.fstat(file.fileno()).st_size
            digest.update(num_bytes.to_bytes(8, "little"))
            for start in range(0, num_bytes, max(_BLOCK_BYTES, num_bytes // _NUM_BLOCKS)):
                file.seek(start)
                digest.update(file.read(_BLOCK_BYTES))
    return str(user_cache() / "exports" / f"{digest.hexdigest()}.json")
