"""Map the jobs of a recipe to their folders in a run, and record them in ``run.json``.

A job's *identity* is a hash of everything that determines its output: its entry function, options, inputs and
sharding. The job's folder is named after the identity, and the identities of its inputs are part of the hash.
So changing an option gives a new folder to that job and to the jobs that read its output, while the other
jobs keep their results. An *edit* is the digest of an input, a model or code that was modified in place. It
is hashed too (see ``references.edits``).

``lay_out`` computes the identities and writes nothing, so commands such as ``plan`` use it as well as the
driver. An existing job keeps its identity after its run was moved, and after an upgrade of tokenmill has
changed how the job is written. The driver then stores the jobs with ``write_run``.
"""

import contextlib
import functools
import hashlib
import os
import stat
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

import tokenmill
from tokenmill import storage
from tokenmill.config.values import build
from tokenmill.errors import ConfigError, IdentityError, TokenmillError
from tokenmill.migrations.entries import entry_in_digests
from tokenmill.run_folder.files.paths import (
    find_run,
    is_job,
    is_run,
    locate_job_folder,
    locate_run_file,
    split_job_url,
)
from tokenmill.run_folder.files.places import describe_place, replace_paths
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.jobs.option_files import find_option_files
from tokenmill.run_folder.jobs.ports import (
    RESUME_INPUT,
    TASKS_OPTION,
    declare_kind,
    is_built_in,
    writes_outside,
)
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import (
    find_original,
    folders_of,
    list_job_folders,
    read_run,
)
from tokenmill.run_folder.removals import list_input_urls
from tokenmill.storage.names import OBJECTS, PICKLES, RECORD_JSON, RUN_JSON

DIAGNOSTIC_OPTIONS = ("plain", "check_first_step")
"""Diagnostic options, which are not part of an alignment job's identity."""
_METRIC_OPTIONS = (TASKS_OPTION, "metric_items")
"""Options that choose the tasks which a fine-tuning measures. They are not part of its identity."""
_CONSENT_OPTIONS = (
    "allow_cut_off",
    "allow_uncleaned",
    "truncate",
    "evaluation.truncate",
    "server.allow_no_key",
)
"""Options of built-in jobs that only lift a refusal. Setting one must not discard the job's finished work."""
MODEL_PREFIX = "model:"
"""The prefix of the digest of a model, an adapter or a tokenizer."""
_FORMAT = 1
_RUN_STORES = ("s3", "s3a", "gs", "gcs", "memory")
"""The remote protocols that can hold a run, since they write a file whole and create it only once."""
_STARTUP_NAMES = (OBJECTS, PICKLES, "driver.json", "drivers", "jobs", "torchrun")
"""Files and folders that a driver or a torchrun rank creates before run.json.

A folder that has only these names is accepted as empty, since the process may have died in between.
"""


@dataclass(frozen=True, kw_only=True)
class Node:
    """A job of a run, with its identity, its folder and the sources of its inputs."""

    job: Job
    identity: str
    """The digest of everything that determines the job's output."""
    folder: JobFolder
    sources: Mapping[str, Source]
    parents: tuple[str, ...]
    """The names of the jobs that this job waits for."""
    edits: Mapping[str, str] = field(default_factory=dict)
    """The digests of code and models that were modified in place, which are part of the job's identity.

    They are stored here because they are not among the job's options or sources.
    """

    @property
    def folder_name(self) -> str:
        """The name of the job's folder, which stays the same in a copy of the run."""
        return _name_folder(self.job, self.identity)


def lay_out(recipe: Recipe, run_url: str) -> dict[str, Node]:
    """Return the node of each job of a recipe by name, in topological order. Nothing is written."""
    run = read_run(run_url) if is_run(run_url) else {}
    first_paths = run.get("first_paths", {})
    trusted = _find_trusted_identities(run, run_url)
    nodes: dict[str, Node] = {}
    identities: dict[str, str] = {}
    for job in recipe.in_order():
        edits = _select_edits(recipe, job, first_paths)
        identify = functools.partial(
            _identify,
            # The digests of edits are hashed like inputs.
            input_identities=edits | _identify_inputs(recipe, job, identities, first_paths),
            first_paths=first_paths,
            trusted=trusted.get(job.name, {}),
        )
        sources = _find_sources(recipe, job, nodes)
        # If the run already has this job, restore the values that it started with, so that it keeps
        # its folder.
        resolved = _with_earlier_branch(job, identify, run_url)
        if resolved.branched_from:  # the branch is past the checkpoint of this input, which may be deleted
            sources.pop(RESUME_INPUT, None)
        identity = identify(resolved)
        identities[job.name] = identity
        folder = JobFolder(locate_job_folder(run_url, _name_folder(job, identity)))
        resolved = _with_recorded_division(resolved, folder)
        nodes[job.name] = Node(
            job=resolved,
            identity=identity,
            folder=folder,
            sources=sources,
            parents=recipe.parents(job),
            edits=edits,
        )
    return nodes


def _find_sources(recipe: Recipe, job: Job, nodes: Mapping[str, Node]) -> dict[str, Source]:
    """Return the source of each input of a job, given the nodes of the jobs before it."""
    sources = {}
    for name, reference in job.inputs.items():
        parent, _, port = reference.partition(".")
        if parent in nodes:
            sources[name] = Source(folder=nodes[parent].folder.url, port=port)
        elif source := source_of(recipe, reference):  # an optional input that was not given has no source
            sources[name] = source
    return sources


def _identify_inputs(
    recipe: Recipe, job: Job, identities: Mapping[str, str], first_paths: Mapping[str, str]
) -> dict[str, str]:
    """Return the text that represents each input in a job's identity, given its parents' ``identities``."""
    texts = {}
    for name, reference in job.inputs.items():
        parent, _, port = reference.partition(".")
        if parent in identities:
            texts[name] = f"{identities[parent]}.{port}"
        else:
            texts[name] = "\n".join(_list_identity_parts(recipe, reference, first_paths))
    return texts


def _find_trusted_identities(run: Mapping[str, Any], run_url: str) -> dict[str, dict[str, str]]:
    """Return the recorded identities that differ from the hashes of their jobs, by job name and by hash.

    A migration may change a stored job's options, and with them its hash. The job's identity is trusted: a
    job with the same hash gets that identity, and so the folder with the finished work. ``write_run`` stores
    the result, so the folder is also found after the user has changed an option and changed it back.

    Args:
        run: the content of run.json, or an empty mapping for a new run.
        run_url: the run's folder.
    """
    trusted = {name: dict(by_hash) for name, by_hash in run.get("trusted_identities", {}).items()}
    if "recipe" not in run or run.get("tokenmill") == tokenmill.__version__:
        return trusted
    recipe = build(Recipe, run["recipe"], locate_run_file(run_url))
    kinds = read_kinds(run)
    first_paths = run.get("first_paths", {})
    identities = {row["name"]: row["identity"] for row in run["jobs"]}
    folder_names = {_name_folder(job, identities[job.name]) for job in recipe.jobs}
    for recorded_job in recipe.jobs:
        job = replace(recorded_job, declared_kind=kinds[recorded_job.name])
        identity = identities[job.name]
        edits = _select_edits(recipe, job, first_paths)
        input_identities = edits | _identify_inputs(recipe, job, identities, first_paths)
        digest = _identify(job, input_identities, first_paths, trusted={})
        folder_url = locate_job_folder(run_url, _name_folder(job, identity))
        if digest != identity and not _reads_replaced_job(folder_url, job, folder_names):
            trusted.setdefault(job.name, {})[digest] = identity
    return trusted


def _reads_replaced_job(folder_url: str, job: Job, current_folder_names: Collection[str]) -> bool:
    """Return whether a job has read a folder of a parent that has since been replaced by another.

    This can happen to a job that ``write_run`` has kept in the run, although the recipe lacked it.
    """
    with contextlib.suppress(TokenmillError):  # `verify` reports a damaged record
        sources = JobFolder(folder_url).record["sources"]
        urls = [source["folder"] for name, source in sources.items() if "." in job.inputs.get(name, "")]
        return any(split_job_url(url).folder_name not in current_folder_names for url in urls if url)
    return False


def _select_edits(recipe: Recipe, job: Job, first_paths: Mapping[str, str]) -> dict[str, str]:
    """Return the digests of in-place edits to a job's models, option files, code and ancestors' code.

    Jobs that it waits for without reading their output count too, since a script passes on its results
    outside the run folder.
    """
    if not recipe.edits:
        return {}
    ancestors = {job.name, job.partner}
    # Walking the graph backwards collects all ancestors in one pass.
    for other in reversed(recipe.in_order()):
        if other.name in ancestors:
            ancestors.update(recipe.parents(other))
    edits = {key: recipe.edits[key] for key in sorted(map(code_key, ancestors)) if key in recipe.edits}
    for name, reference in job.inputs.items():
        parts = _list_identity_parts(recipe, reference, first_paths) if reference in recipe.inputs else []
        if parts and parts[-1].startswith(MODEL_PREFIX):
            edits[MODEL_PREFIX + name] = parts[-1]
    for path in find_option_files(job):
        key = content_key([replace_paths(path, first_paths)])
        if key in recipe.edits:
            edits[key] = recipe.edits[key]
    return edits


def _with_earlier_branch(job: Job, identify: Callable[[Job], str], run_url: str) -> Job:
    """Return the job as the branch that ``resume`` created with the same options, if there is one.

    A branch continues from a checkpoint in another job folder. The user's command does not name that
    checkpoint, so without this lookup the same options would train again from step 1.
    """
    if job.branched_from or not (job.kind.is_training or job.partner) or not is_run(run_url):
        return job
    matches = []
    for folder in list_job_folders(run_url, job.name):
        with contextlib.suppress(TokenmillError):  # `verify` reports a damaged record
            branch = replace(job, branched_from=folder.record["job"].get("branched_from", ""))
            if _name_folder(job, identify(branch)) == folder.folder_name:
                matches.append((folder.url, branch))
    current_urls = {folder.url for folder in folders_of(run_url).values()} if matches else ()

    # Prefer the run's current folder, then a folder that is not a branch, then the latest branch point.
    def rank(match: tuple[str, Job]) -> tuple[bool, bool, int]:
        url, branch = match
        return (
            url in current_urls,
            not branch.branched_from,
            int(branch.branched_from.rpartition("@")[2] or 0),
        )

    return max(matches, key=rank)[1] if matches else job


def _with_recorded_division(job: Job, folder: JobFolder) -> Job:
    """Return the job with the ``Division`` (its rule for splitting work into shards) that it started with.

    A repair or a repetition then writes the same files. A job that was recorded without a division keeps
    its shards too.
    """
    if not job.declared_kind or not job.declared_kind.division:
        return job
    with contextlib.suppress(TokenmillError):  # `verify` reports a damaged record
        url = folder.url
        if not is_job(url):  # a new job of a repetition uses the division of its original
            original = find_original(folder.run_url)
            if original:
                url = locate_job_folder(original, folder.folder_name)
        if is_job(url):
            division = JobFolder(url).job.kind.division
            return replace(job, declared_kind=replace(job.declared_kind, division=division))
    return job


def _identify(
    job: Job, input_identities: Mapping[str, str], first_paths: Mapping[str, str], trusted: Mapping[str, str]
) -> str:
    """Return a job's identity, using the original path of each input that has moved with the run.

    ``first_paths`` maps the current path of such an input to its original path. ``trusted`` maps a hash to
    the identity that the run has recorded for it.
    """
    if first_paths and job.kind.role == "publication":
        # Map the paths in both directions. Publishing from a copied run into the original's folder is a
        # different job than publishing into the copy's folder.
        first_paths = {**{first: path for path, first in first_paths.items()}, **first_paths}
    if first_paths:
        job = replace(job, config=replace_paths(job.config, first_paths))
    digest = identity_of(job, input_identities)
    return trusted.get(digest, digest)


def _name_folder(job: Job, identity: str) -> str:
    return f"{job.name}-{identity[:10]}"


def source_of(recipe: Recipe, name: str) -> Source | None:
    """Return the source of a recipe input, or None if the input was not given."""
    values = recipe.inputs[name]
    results = list(dict.fromkeys(recipe.results[path] for path in values if path in recipe.results))
    paths = tuple(storage.absolute(path) for path in values if path not in recipe.results)
    path_source = Source(paths=paths) if paths else None
    if not results:
        return path_source
    parts = [Source(folder=result.folder, port=result.port) for result in results]
    return Source(parts=(*parts, *([path_source] if path_source else [])))


def content_key(paths: Sequence[str]) -> str:
    """Return the key under which a run records the content of an input with these absolute paths."""
    return "\n".join(paths)


def code_key(job: str) -> str:
    """Return the key under which a run records an edit of a job's code."""
    return f"code:{job}"


def _list_identity_parts(recipe: Recipe, name: str, first_paths: Mapping[str, str]) -> list[str]:
    """Return the strings that represent a recipe input in a job's identity.

    These are the original paths of its files, the identities of results from other runs, and finally the
    digest of the input's content if it was edited.
    """
    parts = []
    paths = []
    for text in recipe.inputs[name]:
        if result := recipe.results.get(text):
            parts.append(f"{result.identity}.{result.port}")
        else:
            paths.append(replace_paths(storage.absolute(text), first_paths))
            parts.append(paths[-1])
    key = content_key(paths)
    return [*parts, recipe.edits[key]] if key in recipe.edits else parts


def identity_of(job: Job, input_identities: Mapping[str, str]) -> str:
    """Return the hexadecimal digest of everything that determines a job's output.

    Args:
        job: the job.
        input_identities: for every input name the identity of the producing job and port, or the
            absolute URL of a recipe input.
    """
    # The number of ranks in a gang changes floating-point rounding, and so the output.
    ranks = job.resources.tasks if job.layout == "gang" else 0
    options = select_identifying_options(job.entry, job.config)
    value = {
        "entry": entry_in_digests(job.entry),
        "config": {key: _normalize_for_hash(value) for key, value in options.items()},
        "inputs": dict(input_identities),
        "layout": job.layout,
        "ranks": ranks,
        "sharding": {key: value for key, value in vars(job.sharding).items() if key != "sample" or value},
    }
    if job.branched_from:
        value["branched_from"] = job.branched_from
    return hashlib.sha256(storage.dump_json(value)).hexdigest()


def select_identifying_options(entry: str, config: Mapping[str, Any]) -> dict[str, object]:
    """Return the options of a job that are part of its identity."""
    # The entry's declared role cannot decide this, since an identity must not depend on an import.
    is_alignment = entry.startswith("tokenmill.alignment.")
    ignored = (*DIAGNOSTIC_OPTIONS, *_METRIC_OPTIONS) if is_alignment else ()
    options = {key: value for key, value in config.items() if key not in ignored}
    for name in list_consents(entry, config):
        section, _, key = name.rpartition(".")
        if section:
            options[section] = {other: value for other, value in options[section].items() if other != key}
        else:
            del options[key]
    return options


def list_consents(entry: str, config: Mapping[str, object]) -> list[str]:
    """Return the dotted names of a job's options that lift a refusal, and leave its result as it is."""
    if not is_built_in(entry):
        return []
    names = []
    for name in _CONSENT_OPTIONS:
        if name == "allow_cut_off" and config.get("column") == "text":
            continue  # here the option decides which documents the corpus has
        section, _, key = name.rpartition(".")
        options = config.get(section) if section else config
        if isinstance(options, Mapping) and options.get(key) is True:
            names.append(name)
    return names


def _normalize_for_hash(value: object) -> object:
    """Normalize a config value for hashing into a job's identity.

    If the value is the definition of another job, its entry gets the name that it has in digests, and options
    outside the identity are dropped. Any other value is returned unchanged.
    """
    if not isinstance(value, Mapping):
        return value
    entry = value.get("entry")
    if not isinstance(entry, str):
        return value
    definition = {**value, "entry": entry_in_digests(entry)}
    config = value.get("config")
    if isinstance(config, Mapping):
        definition["config"] = select_identifying_options(entry, config)
    return definition


def refuse_foreign(recipe: Recipe, run_url: str) -> None:
    """Raise an error if a folder cannot be used as the run folder of a recipe. Nothing is written.

    Raises:
        IdentityError: the folder holds a run of another recipe, or files that are not a run.
        ConfigError: the folder's storage is not known to support creating a file only once.
    """
    refuse_foreign_folder(run_url)
    existing_name = read_run(run_url)["name"] if is_run(run_url) else recipe.name
    if existing_name != recipe.name:
        raise IdentityError(
            "the run folder holds a run of another recipe",
            where=run_url,
            expected=recipe.name,
            got=existing_name,
            fix="choose another --run-dir",
        )


def refuse_unwritable_folder(run_url: str) -> None:
    """Raise ``ConfigError`` if a run folder on a file system cannot be created or written."""
    if not storage.is_local(run_url):
        return
    path = storage.local_path(run_url)
    nearest = next(candidate for candidate in (path, *path.parents) if os.path.lexists(candidate))
    if not os.path.isdir(nearest):
        reason = f"{nearest} is not a folder"
    elif not os.access(nearest, os.W_OK | os.X_OK):
        reason = f"you cannot write into {nearest}"
    elif not os.statvfs(nearest).f_blocks and not nearest.stat().st_mode & stat.S_IWUSR:
        reason = f"{nearest} is on a file system that stores no files"  # such as /proc, even for root
    else:
        return
    raise ConfigError(
        "the run folder cannot be written", where=run_url, got=reason, fix="choose another --run-dir"
    )


def refuse_foreign_folder(run_url: str) -> None:
    """Raise an error if a folder cannot be used as the run folder of any recipe.

    Raises:
        IdentityError: the folder holds files that are not a run.
        ConfigError: the folder's storage is not known to support creating a file only once.
    """
    protocol = run_url.partition("://")[0]
    if not storage.is_local(run_url) and protocol not in _RUN_STORES:
        raise ConfigError(
            f"{protocol}:// cannot hold a run: this storage is not known to support atomic writes and "
            "exclusive file creation",
            where=run_url,
            expected="a path, s3:// or gs://",
            fix="choose another --run-dir; the inputs can stay on this storage",
        )
    if is_run(run_url):
        return
    names = [name for name in storage.list_names(run_url) if name not in _STARTUP_NAMES]
    if names and RECORD_JSON not in names:  # a new run writes its record before run.json
        raise IdentityError(
            "the folder is not empty and is not a run folder",
            where=run_url,
            expected=f"an empty folder, or one with {RUN_JSON}",
            got=", ".join(names[:5]),
            fix="choose another --run-dir",
        )


def _with_kind(node: Node) -> Node:
    """Return the node with its job's ``declared_kind`` filled in from the job's entry.

    Jobs that were loaded from a recipe already have a kind, and are returned unchanged.
    """
    job = node.job
    if job.declared_kind:
        return node
    kind = declare_kind(job.entry, job.config, None)
    job = replace(job, declared_kind=replace(kind, writes_outside=writes_outside(job.entry, job.config)))
    return replace(node, job=_with_recorded_division(job, node.folder))


def _describe_places(recipe: Recipe, run_url: str, previous_run: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of run.json that are needed to resolve its paths after the run was moved."""
    values = {"first_paths": previous_run.get("first_paths"), "repeats": find_original(run_url)}
    other_runs = [*map(find_run, list_input_urls(recipe)), str(values["repeats"])]
    return {key: value for key, value in values.items() if value} | {
        "place": describe_place(run_url, other_runs)
    }


def _describe_contents(recipe: Recipe, previous_run: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of run.json that let the next command detect edited inputs."""
    if recipe.contents is None:
        keys = ("first_contents", "earlier_contents", "file_stamps", "slurm_job")
        return {key: previous_run.get(key) for key in keys}
    return {
        "first_contents": recipe.contents.first,
        "earlier_contents": recipe.contents.earlier,
        "file_stamps": recipe.contents.stamps,
        "slurm_job": recipe.contents.slurm_job,
    }


def _merge_job_rows(old: Sequence[Any], new: Sequence[Any], kept: Collection[str]) -> list[Any]:
    """Merge the ``new`` job rows with the ``old`` rows of the jobs named in ``kept``.

    A job that is in both lists keeps its old position, so that it stays before the jobs that depend on it.
    """
    names = {*kept, *(row["name"] for row in new)}
    return list({row["name"]: row for row in (*old, *new) if row["name"] in names}.values())


def write_run(recipe: Recipe, run_url: str, nodes: Mapping[str, Node], kept: Collection[str] = ()) -> None:
    """Write ``run.json`` and the definition of each job into the run folder.

    Jobs that the run has but the recipe lacks are dropped from ``run.json``, unless ``kept`` names them.

    Raises:
        IdentityError: the folder holds a run of another recipe, or files that are not a run.
    """
    refuse_foreign(recipe, run_url)
    url = locate_run_file(run_url)
    previous_run: dict[str, Any] = read_run(run_url) if storage.exists(url) else {"created": time.time()}
    trusted = _find_trusted_identities(previous_run, run_url)  # before the jobs' records are rewritten
    nodes = {name: _with_kind(node) for name, node in nodes.items()}
    for node in nodes.values():
        node.folder.write_job(node.job, node.identity, node.sources, node.edits)
    rows = [
        {
            "name": node.job.name,
            "identity": node.identity,
            "folder": locate_job_folder("", node.folder_name),
            "kind": asdict(node.job.kind),
            "parents": list(node.parents),
        }
        for node in nodes.values()
    ]
    recorded = asdict(recipe) | {"jobs": [nodes[job.name].job.recorded() for job in recipe.jobs]}
    if kept:
        rows = _merge_job_rows(previous_run["jobs"], rows, kept)
        recorded["jobs"] = _merge_job_rows(previous_run["recipe"]["jobs"], recorded["jobs"], kept)
    if recipe.budget is None:
        del recorded["budget"]
    if not recipe.edits:
        del recorded["edits"]
    # The following values are stored outside the key "recipe", since they outlast the command that gave them.
    # A value that the recipe leaves unset is taken from the previous run.json.
    hardware = recorded.pop("hardware") or previous_run.get("hardware")
    site_hardware = recorded.pop("site_hardware")
    if site_hardware is None:
        site_hardware = previous_run.get("site_hardware")
    sweep: Any = recorded.pop("sweep") or previous_run.get("sweep")
    tracking = recorded.pop("tracking")
    if tracking is None:
        tracking = previous_run.get("tracking")
    del recorded["contents"]
    del recorded["choices"]
    del recorded["webhooks"]
    webhooks = sorted({*recipe.webhooks, *previous_run.get("webhooks", ())})
    run_json = {
        "format": _FORMAT,
        "name": recipe.name,
        "tokenmill": tokenmill.__version__,
        "created": previous_run["created"],
        "recipe": recorded,
        "jobs": rows,
        **_describe_places(recipe, run_url, previous_run),
        **{key: digests for key, digests in _describe_contents(recipe, previous_run).items() if digests},
        **({"trusted_identities": trusted} if trusted else {}),
        **({"hardware": hardware} if hardware else {}),
        **({"site_hardware": site_hardware} if site_hardware else {}),
        **({"tracking": tracking} if tracking else {}),
        **({"webhooks": webhooks} if webhooks else {}),
        **({"sweep": sweep} if sweep and sweep["jobs"].keys() <= nodes.keys() else {}),
    }
    storage.write_atomic(url, storage.dump_json(run_json, indent=1))
