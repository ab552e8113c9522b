"""A recipe laid out in a run folder: every job gets its identity, its folder and its sources."""

import hashlib
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

import tokenmill
from tokenmill import moved, storage
from tokenmill.errors import ConfigError, IdentityError
from tokenmill.executors.job import Job, Recipe
from tokenmill.executors.ledger import JobFolder
from tokenmill.executors.record.files import is_job, is_run, locate_run_file
from tokenmill.executors.run_state import read_run
from tokenmill.executors.sources import Source
from tokenmill.object_store.run_names import RUN_JSON

__all__ = ["Node", "lay_out", "refuse_foreign", "source_of", "write_run"]

_FORMAT = 1
_RUN_STORES = ("s3", "s3a", "gs", "gcs", "memory")
_OWN = ("driver.json", "drivers", "jobs", "torchrun")
"""Names that a driver or a torchrun rank creates before run.json; it may have died in between."""


@dataclass(frozen=True, kw_only=True)
class Node:
    """A job of a run and its folder."""

    job: Job
    identity: str
    """Digest of everything that determines its output."""
    folder: JobFolder
    sources: Mapping[str, Source]
    parents: tuple[str, ...]
    """Jobs it waits for."""


def lay_out(recipe: Recipe, run_url: str) -> dict[str, Node]:
    """Nodes of a recipe in order of the graph; nothing is written."""
    nodes: dict[str, Node] = {}
    is_open = any(not (job.sharding.target_bytes and job.sharding.count) for job in recipe.jobs)
    begun_folders = storage.list_names(storage.join(run_url, "jobs")) if is_open else []
    for job in recipe.in_order():
        sources: dict[str, Source] = {}
        identities: dict[str, str] = {}
        for name, reference in job.inputs.items():
            parent, _, port = reference.partition(".")
            if parent in nodes:
                sources[name] = Source(folder=nodes[parent].folder.url, port=port)
                identities[name] = f"{nodes[parent].identity}.{port}"
            else:
                # an optional input that was not given has no source
                sources |= {name: source} if (source := source_of(recipe, reference)) else {}
                identities[name] = "\n".join(_identities(recipe, reference))
        begun = _as_begun(_as_cut(job, identities, run_url, begun_folders), identities, run_url)
        identity = identity_of(begun, identities)
        folder = _folder(run_url, job, identity)
        nodes[job.name] = Node(
            job=begun, identity=identity, folder=folder, sources=sources, parents=recipe.parents(job)
        )
    return nodes


def _folder(run_url: str, job: Job, identity: str) -> JobFolder:
    return JobFolder(storage.join(run_url, "jobs", f"{job.name}-{identity[:10]}"))


def _as_cut(job: Job, input_identities: Mapping[str, str], run_url: str, folders: Sequence[str]) -> Job:
    """The job with the sizes of shards that an earlier release began it with, if its recipe names none."""
    sharding = job.sharding
    own = _folder(run_url, job, identity_of(job, input_identities)).url.rpartition("/")[2]
    if (sharding.target_bytes and sharding.count) or own in folders:
        return job
    for name in folders:
        folder = JobFolder(storage.join(run_url, "jobs", name))
        if name.rpartition("-")[0] != job.name or not is_job(folder.url):
            continue
        if folder.job.workload is not None:  # a user set the sizes, which must not outlast their --set
            continue
        sizes = {
            key: getattr(sharding, key) or getattr(folder.job.sharding, key)
            for key in ("target_bytes", "count")
        }
        former = replace(job, sharding=replace(sharding, **sizes), workload=None, sized=())
        if (
            identity_of(_as_begun(former, input_identities, run_url), input_identities)
            == folder.record["identity"]
        ):
            return former
    return job


def _as_begun(job: Job, input_identities: Mapping[str, str], run_url: str) -> Job:
    """The job with the defaults of an earlier release, if that release began it in this run."""
    if not job.former_config:
        return job
    former = replace(job, config=job.former_config)
    folder = _folder(run_url, job, identity_of(former, input_identities))
    if not is_job(folder.url):
        return job
    # an empty former_config marks values that a user set, which must not outlast their --set; but no user of
    # a release without ``sized`` can have set an option that came with it
    has_only_new_options = all(job.config.get(key) == value for key, value in job.former_config.items())
    is_earlier = folder.job.former_config != {} or (
        has_only_new_options and "sized" not in folder.record["job"]
    )
    return former if is_earlier else job


def source_of(recipe: Recipe, name: str) -> Source | None:
    """Source of a recipe input; None if the input was not given."""
    values = recipe.inputs[name]
    results = list(dict.fromkeys(recipe.results[path] for path in values if path in recipe.results))
    paths = tuple(storage.absolute(path) for path in values if path not in recipe.results)
    path_source = Source(paths=paths) if paths else None
    if not results:
        return path_source
    parts = [Source(folder=result.folder, port=result.port) for result in results]
    return Source(parts=(*parts, *([path_source] if path_source else [])))


def _identities(recipe: Recipe, name: str) -> list[str]:
    """Parts of an input that enter a job's identity: absolute paths, and identities of results."""
    results = recipe.results
    return [
        f"{results[path].identity}.{results[path].port}" if path in results else storage.absolute(path)
        for path in recipe.inputs[name]
    ]


def identity_of(job: Job, input_identities: Mapping[str, str]) -> str:
    """Hexadecimal digest of everything that determines a job's output.

    Args:
        job: the job.
        input_identities: for every input name the identity of the producing job and port, or the
            absolute URL of a recipe input.
    """
    ranks = job.resources.tasks if job.layout == "gang" else 0  # a gang's size changes rounding
    value = {
        "entry": moved.first_name(job.entry),
        "config": {key: _as_first_released(value) for key, value in job.config.items()},
        "inputs": dict(input_identities),
        "layout": job.layout,
        "ranks": ranks,
        "sharding": {key: value for key, value in vars(job.sharding).items() if key != "sample" or value},
    }
    return hashlib.sha256(storage.dump_json(value)).hexdigest()


def _as_first_released(value: object) -> object:
    """A config's value; if it is the definition of another job, with the first name of that job's entry."""
    if isinstance(value, Mapping) and isinstance(entry := value.get("entry"), str):
        return {**value, "entry": moved.first_name(entry)}
    return value


def refuse_foreign(recipe: Recipe, run_url: str) -> None:
    """Refuse a folder that cannot be, or become, a run of a recipe; nothing is written.

    Raises:
        IdentityError: it holds a run of another recipe, or something that is no run.
        ConfigError: its store is not known to create a file only once.
    """
    if not storage.is_local(run_url) and (protocol := run_url.partition("://")[0]) not in _RUN_STORES:
        raise ConfigError(
            f"{protocol}:// cannot hold a run: it is not known to write files whole, and only once",
            where=run_url,
            expected="a path, s3:// or gs://",
            fix="choose another --run-dir; inputs may stay there",
        )
    if is_run(run_url):
        old = read_run(run_url)["name"]
        if old != recipe.name:
            raise IdentityError(
                "the run folder holds a run of another recipe",
                where=run_url,
                expected=recipe.name,
                got=old,
                fix="choose another --run-dir",
            )
    elif names := [name for name in storage.list_names(run_url) if name not in _OWN]:
        raise IdentityError(
            "the folder is not empty and holds no run",
            where=run_url,
            expected=f"an empty folder, or one with {RUN_JSON}",
            got=", ".join(names[:5]),
            fix="choose another --run-dir",
        )


def _as_spelled(node: Node) -> Node:
    """Return a node with the name of its entry that its folder records, if the entry has moved since.

    Queued tasks and controllers run the frozen code of the release that began the job, which knows only that.
    """
    first_name = moved.first_name(node.job.entry)
    if first_name == node.job.entry or not is_job(node.folder.url):
        return node
    recorded = node.folder.job.entry
    is_same = moved.first_name(recorded) == first_name
    return replace(node, job=replace(node.job, entry=recorded)) if is_same else node


def write_run(recipe: Recipe, run_url: str, nodes: Mapping[str, Node]) -> None:
    """Record the run and its jobs.

    Raises:
        IdentityError: the folder holds a run of another recipe, or something that is no run.
    """
    refuse_foreign(recipe, run_url)
    url = locate_run_file(run_url)
    before: dict[str, Any] = read_run(run_url) if storage.exists(url) else {"created": time.time()}
    nodes = {name: _as_spelled(node) for name, node in nodes.items()}
    for node in nodes.values():
        node.folder.write_job(node.job, node.identity, node.sources)
    rows = [
        {
            "name": node.job.name,
            "identity": node.identity,
            "folder": f"jobs/{node.job.name}-{node.identity[:10]}",
            "parents": list(node.parents),
        }
        for node in nodes.values()
    ]
    recorded = asdict(recipe) | {"jobs": [nodes[job.name].job.recorded() for job in recipe.jobs]}
    if recipe.budget is None:  # earlier releases refuse the key
        del recorded["budget"]
    # These are stored beside the recipe, where queued tasks and controllers of earlier releases ignore them.
    hardware = recorded.pop("hardware") or before.get("hardware")
    sweep: Any = recorded.pop("sweep") or before.get("sweep")
    if (tracking := recorded.pop("tracking")) is None:
        tracking = before.get("tracking")
    del recorded["webhooks"]
    webhooks = sorted({*recipe.webhooks, *before.get("webhooks", ())})
    value = {
        "format": _FORMAT,
        "name": recipe.name,
        "tokenmill": tokenmill.__version__,
        "created": before["created"],
        "recipe": recorded,
        "jobs": rows,
        **({"hardware": hardware} if hardware else {}),
        **({"tracking": tracking} if tracking else {}),
        **({"webhooks": webhooks} if webhooks else {}),
        **({"sweep": sweep} if sweep and sweep["jobs"].keys() <= nodes.keys() else {}),
    }
    storage.write_atomic(url, storage.dump_json(value, indent=1))
