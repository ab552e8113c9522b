"""Find the result that a user means by naming a run folder: its model, its tokenizer or its token shards.

    tokenizer ─▶ tokens ─▶ merge ─▶ train ─▶ examples ─▶ sft
                   │         │                  │         └── the model: the last one that the run makes
                   │         │                  └── the tokenizer: the nearest one before that model
                   │         └── the token shards: the last ones that the run makes
                   └── the held-out shards: the nearest ones before the token shards

Recipes and commands both use this module. It reads only the run's records, and imports no job's code. A job
need not be complete to be chosen: an unfinished run must be read at its checkpoints or be refused, and must
never silently give the result of an earlier job.
"""

import contextlib
import shlex
from collections.abc import Collection, Mapping, Sequence

from tokenmill import storage
from tokenmill.errors import InputError, NetworkError, StorageError
from tokenmill.executors.references.other_runs import results_of
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME
from tokenmill.run_folder.files.paths import (
    is_job,
    is_run,
    list_folder_names,
    parse_job_path,
    parse_result_name,
)
from tokenmill.run_folder.history import locate_output
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_writer, list_ancestors
from tokenmill.run_folder.listing.options import split_options
from tokenmill.run_folder.originals import find_inherited_tokenizer
from tokenmill.run_folder.reading import find_folder_by_name, folders_of, refuse_swept

_RUN_STORES = ("s3://", "s3a://", "gs://", "gcs://", "memory://")
_SHARD_ROLES = ("tokens", "tokens_merge", "tokens_import", "")
"""The roles of jobs that may write token shards. An index or an export has tokens in another format."""


def is_run_folder(path: str) -> bool:
    """Return whether a path is the folder of a run. No request is sent to a web server."""
    if path and "*" not in path and (storage.is_local(path) or path.startswith(_RUN_STORES)):
        with contextlib.suppress(StorageError, NetworkError):  # listing the input later reports the error
            return is_run(path) and bool(list_folder_names(path))
    return False


def open_result(text: str) -> tuple[JobFolder, str] | None:
    """Return the job folder and the port that ``RUN:job.port`` names, or None for any other text."""
    named = parse_result_name(split_options(text)[0])
    if named is None or not is_run_folder(named.run_url):
        return None
    run_url = storage.absolute(named.run_url)
    folder = folders_of(run_url).get(named.job) or find_folder_by_name(run_url, named.job)
    return (folder, named.port) if folder else None


def name_final_weights(run: str, ports: Sequence[str], where: str) -> str:
    """Return ``RUN:job.port`` of a run's last weights, or "" if the run has none.

    The port is the first of ``ports`` that the job has. If a full model is wanted and the last training job
    wrote only an adapter, the result is that adapter.

    Raises:
        InputError: the run ends in several models.
    """
    folders = folders_of(run)
    if "checkpoint" not in ports:
        return _choose_last(run, find_model_jobs(folders, ports), "models", where)
    ports_by_job = find_model_jobs(folders, (*ports, "adapter"))
    last_job = list(ports_by_job)[-1] if ports_by_job else ""
    if last_job and locate_lone_adapter(folders[last_job]):
        ports_by_job[last_job] = "adapter"
    elif last_job and ports_by_job[last_job] == "adapter":
        # This is the adapter of a reward model, which is not a language model.
        return ""
    else:
        ports_by_job = find_model_jobs(folders, ports)
    return _choose_last(run, ports_by_job, "models", where)


def locate_lone_adapter(folder: JobFolder) -> str:
    """Return the folder of a complete job's adapter if the job wrote no full model, or else "".

    The job's model is then that adapter on its base model.
    """
    ports = {result.partition(".")[2] for result in results_of([folder])}
    has_only_adapter = "adapter" in ports and not ports & {"checkpoint", "reward_model"}
    return locate_output(folder, "adapter") if has_only_adapter else ""


def find_model_jobs(folders: Mapping[str, JobFolder], ports: Sequence[str]) -> dict[str, str]:
    """Return the jobs whose weights may be a run's model, each with its port, in dependency order.

    The last of them has the run's model, for recipes and commands alike. An import job counts only if the run
    makes no weights itself, since an imported model may be a teacher or a baseline in a benchmark.
    """
    found = _find_writers(folders, ports, "weights")
    trained = {name: port for name, port in found.items() if folders[name].job.kind.role != "import"}
    return trained or found


def find_shards(run: str, where: str) -> str:
    """Return ``RUN:job.port`` of a run's last token shards for training, or "" if there are none.

    Raises:
        InputError: the run ends in several sets of token shards.
    """
    folders = {
        name: folder for name, folder in folders_of(run).items() if folder.job.kind.role in _SHARD_ROLES
    }
    found = _find_writers(folders, ("train", "tokens"), "tokens")
    return _choose_last(run, found, "sets of token shards", where)


def find_heldout(shards: str) -> list[str]:
    """Return the held-out shards that were set aside from the token shards ``RUN:job.port``."""
    result = open_result(shards)
    pending = []
    if result:
        start_folder, start_port = result
        if start_port != "heldout":
            pending.append(start_folder)
    found = []
    for folder in pending:  # a breadth-first walk up the jobs that the shards came from
        if "heldout" in _list_ports(folder):
            found.append(_name_result(folder, "heldout"))
        else:
            parts = [part for source in folder.sources.values() for part in source.results]
            parents = [(JobFolder(part.folder), part.port) for part in parts if is_job(part.folder)]
            pending += [parent for parent, port in parents if parent.job.kind.find_content(port) == "tokens"]
    return list(filter(None, dict.fromkeys(found)))


def find_tokenizer_of_run(run: str, where: str) -> str:
    """Return the last tokenizer that a run made, or else the one that it read, or else "".

    Raises:
        InputError: the run ends in several tokenizers.
    """
    folders = folders_of(run)
    with contextlib.suppress(InputError):  # several models may still share one tokenizer
        if tokenizer := find_tokenizer(name_final_weights(run, ("checkpoint",), where)):
            return tokenizer
    made = _choose_last(run, _find_writers(folders, ("tokenizer",), "tokenizer"), "tokenizers", where)
    return made or find_tokenizer(f"{run}:{list(folders)[-1]}")


def find_tokenizer(model: str) -> str:
    """Return the tokenizer of ``RUN:job.port`` or of a checkpoint folder, spelled as a recipe input.

    Returns "" if the tokenizer is unknown.
    """
    result = open_result(model)
    path = find_inherited_tokenizer(result[0]) if result else _find_tokenizer_of_folder(model)
    writer = parse_job_path(path)
    if writer is None or not is_job(writer.job_url):
        return path
    return _name_result(JobFolder(writer.job_url), writer.port) or path


def _find_tokenizer_of_folder(text: str) -> str:
    """Return the tokenizer of the job that has saved a checkpoint, or else the copy in the checkpoint."""
    is_listable = text and "*" not in text and (storage.is_local(text) or text.startswith(_RUN_STORES))
    names = storage.list_names(storage.absolute(text)) if is_listable else []
    if INDEX_NAME not in names:
        return ""
    writer = find_writer(storage.join(storage.absolute(text), INDEX_NAME))
    inherited = find_inherited_tokenizer(JobFolder(writer.job_url)) if writer else ""
    return inherited or (storage.absolute(text) if "tokenizer.json" in names else "")


def ends_in_imported_tokenizer(run: str) -> bool:
    """Return whether a run's last tokenizer came with an import, and so may belong to another model."""
    for name, folder in reversed(folders_of(run).items()):
        if f"{name}.tokenizer" in results_of([folder]):
            return folder.job.kind.role == "import"
    return False


def _name_result(folder: JobFolder, port: str) -> str:
    """Return a job folder's output as ``RUN:job.port``.

    Returns "" if the run has replaced this job since, because the name then means other files.
    """
    text = f"{folder.run_url}:{folder.job.name}.{port}"
    current = open_result(text)
    return text if current and current[0].folder_name == folder.folder_name else ""


def _list_ports(folder: JobFolder) -> list[str]:
    """Return the ports that a job has written, or those that it will write."""
    if folder.manifest() is not None:
        return [result.partition(".")[2] for result in results_of([folder])]
    kind = folder.job.kind
    if kind.contents:
        return list(kind.contents)
    # The job has recorded no ports, so its role says what it may write.
    return ["checkpoint"] if kind.is_training or not kind.role else ["tokens"]


def _find_writers(folders: Mapping[str, JobFolder], ports: Sequence[str], content: str) -> dict[str, str]:
    """Return, by job name, the first of ``ports`` in which each job has this kind of content."""
    found: dict[str, str] = {}
    for name, folder in folders.items():
        job_ports = _list_ports(folder)
        # An unfinished adapter job counts as making a model. Otherwise the untrained model would be taken for
        # the run's result.
        if folder.job.kind.is_training and "adapter" in job_ports and folder.manifest() is None:
            job_ports.append("checkpoint")
        for port in ports:
            if port in job_ports and folder.job.kind.find_content(port) in (content, "unknown"):
                found.setdefault(name, port)
    return found


def list_last_jobs(folders: Mapping[str, JobFolder], names: Collection[str]) -> list[str]:
    """Return the jobs in ``names`` that are not an ancestor of another job in ``names``."""
    earlier = {ancestor.folder_name for ancestor in list_ancestors(folders[name] for name in names)}
    return [name for name in names if folders[name].folder_name not in earlier]


def _choose_last(run: str, ports: Mapping[str, str], what: str, where: str) -> str:
    """Return ``RUN:job.port`` of the one job in ``ports`` that no other job there descends from.

    Returns "" if ``ports`` is empty, and raises InputError if there are several such jobs.
    """
    last = list_last_jobs(folders_of(run), ports)
    results = [f"{run}:{name}.{ports[name]}" for name in last]
    if len(results) > 1:
        refuse_swept(run, last[-1], ports[last[-1]])
        raise InputError(
            f"the run has several final {what}, so the choice is ambiguous",
            where=where,
            got=run,
            fix=f"instead, name one of: {', '.join(map(shlex.quote, results))}",
        )
    return results[0] if results else ""
