"""Store a LoRA model as an adapted checkpoint: its trained weights, and a reference to its base.

A job refers to a base only if the base is *pinned*, which means that it is the output of a complete job and
that ``gc`` knows of the reader. The job keeps one copy of any other base, such as a checkpoint that its
training will delete, or a folder that the user may overwrite. ``models.checkpoint.adapted`` has the format.
"""

from collections.abc import Mapping

from torch import Tensor

from tokenmill import storage
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.adapted import BaseWeights, name_stored, write_adapted_index
from tokenmill.models.checkpoint.sources import STAMPS_NAME
from tokenmill.models.checkpoint.tensor_files import Box, Checkpoint
from tokenmill.parallel.collectives import Group, barrier, gather_objects
from tokenmill.run_folder.files.bases import COPY_FOLDER, record_base
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, State, has_index, read_index
from tokenmill.run_folder.files.paths import is_job, parse_job_path
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_readers
from tokenmill.run_folder.reading import list_job_folders
from tokenmill.training.checkpointing.compact import share_shards
from tokenmill.training.checkpointing.importing import write_checkpoint
from tokenmill.training.checkpointing.masters import MASTER_PREFIX
from tokenmill.training.checkpointing.pretrained_config import ModelImportConfig
from tokenmill.training.checkpointing.tokenizer_files import write_tokenizer_files


def write_adapted(
    boxes: Mapping[str, Box],
    folder: str,
    state: State,
    base: BaseWeights,
    everyone: Group,
    tokenizer_files: Mapping[str, bytes] | None = None,
) -> None:
    """Write each rank's trained ``boxes`` as an adapted checkpoint. All ranks must call this."""
    if everyone.rank == 0:
        storage.remove(storage.join(folder, INDEX_NAME))
    barrier(everyone)
    stored = {name_stored(name): box for name, box in boxes.items()}
    shards = gather_objects(tensor_files.write_shard(folder, everyone.rank, stored), everyone)
    if everyone.rank == 0:
        write_adapted_index(
            folder, state, [*shards, *write_tokenizer_files(folder, tokenizer_files or {})], base
        )
    barrier(everyone)


def keep_base(task: Task, source: Checkpoint) -> str:
    """Return a folder that has the checkpoint ``source`` for as long as the job's results exist.

    The first call copies a checkpoint that is not pinned.
    """
    return _keep(task, source.stored, storage.join(task.progress_url, COPY_FOLDER))


def _keep(task: Task, base: Checkpoint, copy_folder: str) -> str:
    if has_index(copy_folder):
        return copy_folder
    sources = read_index(base.url).get("sources", {})
    is_on_hub = bool(sources) and all(storage.is_hub(url) and sha256 for url, sha256 in sources.items())
    is_small = is_on_hub or base.is_adapted
    writer = _find_output_writer(base.url) if is_on_hub or not sources else None
    if writer is not None and task.run_url:
        is_own = resolve_links(writer.run_url) == resolve_links(task.run_url)
        # A small checkpoint of another run is copied anyway. That run is then needed only if it holds the
        # weights of the first base, which are not on the Hub.
        if is_own or (not is_small and _knows_reader(writer.run_url, task.run_url)):
            return resolve_links(base.url).rpartition("/")[0]
    if is_small:
        _copy_files(task, base, copy_folder)
    else:
        _copy_weights(base, copy_folder)
    share_shards(task, tensor_files.open_folder(copy_folder))
    return copy_folder


def _find_output_writer(index_url: str) -> JobFolder | None:
    """Return the complete job that has a checkpoint as a lasting output, or None if there is no such job."""
    path = parse_job_path(resolve_links(index_url))
    if path is None or not is_job(path.job_url) or not path.inner.endswith(f"/{INDEX_NAME}"):
        return None
    writer = JobFolder(path.job_url)
    outputs = (writer.manifest() or {}).get("outputs", ())
    ports = {output["name"].partition("/")[0] for output in outputs if output["path"] == path.inner}
    return writer if ports.difference(writer.job.release) else None


def _knows_reader(run_url: str, reader_url: str) -> bool:
    """Return whether ``gc`` on a run finds the run at ``reader_url``, which needs a note in the former."""
    readers = (reader for folder in list_job_folders(run_url) for reader in find_readers(folder)[0])
    return resolve_links(reader_url) in map(resolve_links, readers)


def _copy_files(task: Task, base: Checkpoint, folder: str) -> None:
    """Copy a checkpoint whose weights are mostly on the Hub or in a base, and keep that base too."""
    files = base.files
    index_url = files.pop(INDEX_NAME)
    stamps_url = storage.join(resolve_links(index_url).rpartition("/")[0], STAMPS_NAME)
    if storage.exists(stamps_url):  # without the stamps, every reader would hash the model's files
        files[STAMPS_NAME] = stamps_url
    for name, url in files.items():
        storage.copy_atomic(url, storage.join(folder, name))
    if base.is_adapted:
        record_base(folder, _keep(task, base.base, storage.join(folder, COPY_FOLDER)), task.run_url)
    storage.copy_atomic(index_url, storage.join(folder, INDEX_NAME))


def _copy_weights(base: Checkpoint, folder: str) -> None:
    """Copy a checkpoint's weights and master weights, without the rest of its optimizer state."""

    def read(name: str) -> Tensor:
        base.limit_mapped_memory()
        return base.read(name)

    names = [name for name in base.names if name.startswith(("model.", MASTER_PREFIX))]
    weights = ((name, read(name)) for name in names)
    write_checkpoint(
        folder, weights, base.state, ModelImportConfig.shard_bytes, is_compact=True, carried_from=base
    )
    base.close()
