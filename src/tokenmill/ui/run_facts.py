"""The facts of a run beside its state: verdict, held-out loss, scores, base model, size and options.

A list may have thousands of runs, so this reads a few small files of each, and only the end of a curve.
"""

import json
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill import storage
from tokenmill.api.evaluation_results import read_result
from tokenmill.api.placement import redactor_of
from tokenmill.checkpoint.index import INDEX_NAME, read_index
from tokenmill.config.differences import flatten, join_keys
from tokenmill.errors import TokenmillError
from tokenmill.evaluation.analysis.scorecard import benchmarks_of, primary_score
from tokenmill.operations.curves.curve_files import read_last_value
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.files.paths import find_run
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import read_run
from tokenmill.storage.confinement import check_url
from tokenmill.ui.score_labels import format_value, is_share, name_models
from tokenmill.ui.verdicts import read_verdict

__all__: list[str] = []

_UNREADABLE = (TokenmillError, OSError, LookupError, TypeError, ValueError, AttributeError)
"""Errors of files that are missing, damaged, or written by another program."""
_HUB_MODEL = re.compile(r"hf://([^/]+/[^/@]+)|.*/models--(.+?)--([^/]+)/snapshots/")


@dataclass(frozen=True, kw_only=True)
class RunFacts:
    """The facts of a run; those that it does not have are empty."""

    verdict: Sequence[str] = ()
    """The first words of the last tuning's verdict, and those of its warning."""
    verdict_of: str = ""
    """The job of this verdict, if other jobs have one too."""
    heldout_loss: float | None = None
    """The last one of the last training."""
    scores: Mapping[str, float] = field(default_factory=dict)
    """Benchmark -> primary score, of the model that was evaluated last."""
    score_texts: Mapping[str, str] = field(default_factory=dict)
    """The same as they are shown."""
    scored_by: str = ""
    """The model or else the job of these scores, if other jobs have scored other models."""
    base_model: str = ""
    source_runs: Sequence[str] = ()
    """The folders from which its models come, without the job and the port of a run."""
    num_parameters: int | None = None
    options: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """The values of ``inputs`` and of each job's config as text, by their dotted keys."""
    problem: str = ""
    """The reason why facts are missing; else empty."""


def read_facts(url: str) -> RunFacts:
    """Return the facts of a run, as far as its files can be read."""
    facts = RunFacts()
    try:
        record = read_run(url)
        recipe = redactor_of(url).value(record["recipe"])
        facts = RunFacts(base_model=_find_base_model(recipe), options=_read_options(recipe, record))
        models = (url for name, urls in recipe["inputs"].items() if _is_model(name) for url in urls)
        facts = replace(facts, source_runs=[(find_run(url) or url).rstrip("/") for url in models])
        folders = {row["name"]: JobFolder(storage.join(url, row["folder"])) for row in record["jobs"]}
        for folder in folders.values():
            check_url(folder.url)
        gangs = [folders[job["name"]] for job in reversed(recipe["jobs"]) if job.get("layout") == "gang"]
        facts = _add_verdict(facts, gangs)
        losses = (read_last_value(folder.url, "heldout_loss") for folder in gangs)
        facts = replace(facts, heldout_loss=next((loss for loss in losses if loss is not None), None))
        facts = replace(facts, num_parameters=next(filter(None, map(_count_parameters, gangs)), None))
        kinds = read_kinds(record)
        names = [name for name, kind in kinds.items() if kind.writes_scores]
        return _add_scores(facts, {name: folders[name] for name in names}, name_models(recipe, kinds))
    except _UNREADABLE as error:
        what = error.what if isinstance(error, TokenmillError) else "a file is missing or damaged"
        return replace(facts, problem=f"not all columns could be read: {what}")


def find_differences(runs: Sequence[RunFacts]) -> list[tuple[str, str]]:
    """Return job and key of each option that differs between those runs that have the job."""
    differing = []
    for group in dict.fromkeys(group for run in runs for group in run.options):
        present = [run.options[group] for run in runs if group in run.options]
        keys = sorted({key for options in present for key in options})
        differing += [(group, key) for key in keys if len({options.get(key) for options in present}) > 1]
    return differing


def format_options(values: Mapping[str, Any]) -> dict[str, str]:
    """Return nested options as text, by their dotted keys."""
    options = flatten(values, enters_list=lambda items: any(isinstance(item, Mapping) for item in items))
    return {
        join_keys(keys): value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
        for keys, value in options
    }


def _read_options(recipe: Mapping[str, Any], record: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """Return the options by job; those of a sweep have the values of all its members."""
    copies = (record.get("sweep") or {}).get("jobs", {})
    values: dict[str, dict[str, dict[str, None]]] = {}
    kinds = read_kinds(record)
    for job in recipe["jobs"]:
        if kinds[job["name"]].is_built_in_for(
            "leaderboard"
        ):  # its options only repeat the names of the models
            continue
        origin = copies.get(job["name"], {}).get("origin", job["name"])
        group = values.setdefault(f"jobs.{origin}.config", {})
        for key, value in format_options(job["config"]).items():
            group.setdefault(key, {})[value] = None
    groups = {name: {key: ", ".join(each) for key, each in group.items()} for name, group in values.items()}
    inputs = {name: ", ".join(urls) for name, urls in recipe["inputs"].items() if not _is_model(name)}
    inputs = {name: urls for name, urls in inputs.items() if not name.startswith("tokenizer-")}  # of a model
    return groups | {"inputs": inputs}


def _is_model(input_name: str) -> bool:
    return input_name == "model" or input_name.startswith("model-")


def _find_base_model(recipe: Mapping[str, Any]) -> str:
    urls = [urls[0] for name, urls in recipe["inputs"].items() if urls and _is_model(name)]
    endpoints = (job["config"].get("endpoint") for job in recipe["jobs"])
    served = [str(each.get("model")) for each in endpoints if isinstance(each, Mapping)]
    return ", ".join(dict.fromkeys([*map(_name_model, urls), *served]))


def _name_model(url: str) -> str:
    """Return the name of a model on the Hub, of the run that has made it, or of its folder or file.

    >>> _name_model("hf://team/small@abc"), _name_model("/runs/sft:train.checkpoint")
    ('team/small', 'sft')
    """
    if match := _HUB_MODEL.match(url):
        return match[1] or f"{match[2]}/{match[3]}"
    return (find_run(url) or url).rstrip("/").rpartition("/")[2]


def _list_outputs(folder: JobFolder, port: str) -> Iterator[tuple[str, str]]:
    """Yield name and URL of the files of a complete job's port, unless they were released."""
    manifest = folder.manifest()
    if manifest is not None and port not in released_ports(folder.url):
        outputs = (each for each in manifest["outputs"] if each["name"].startswith(f"{port}/"))
        yield from sorted((each["name"], folder.at(each["path"])) for each in outputs)


def _count_parameters(folder: JobFolder) -> int:
    """Return the size of the model in a training's result, or else in its newest checkpoint; 0: unknown."""
    urls = [url for name, url in _list_outputs(folder, "checkpoint") if name.endswith(INDEX_NAME)]
    if not urls and (newest := TrainingHistory(folder).newest):
        urls = [storage.join(newest.url, INDEX_NAME)]
    tensors = read_index(urls[0])["tensors"] if urls else {}
    return sum(math.prod(each["shape"]) for name, each in tensors.items() if name.startswith("model."))


def _add_verdict(facts: RunFacts, trainings: Sequence[JobFolder]) -> RunFacts:
    """Add the verdict of the first of these jobs that has one."""
    manifests = filter(None, (folder.manifest() for folder in trainings))
    verdicts = ((each["name"], sentences) for each in manifests if (sentences := read_verdict(each)))
    job, sentences = next(verdicts, ("", []))
    words = [sentence.partition(":")[0] for sentence in sentences]
    return replace(facts, verdict=words, verdict_of=job if next(verdicts, None) else "")


def _add_scores(facts: RunFacts, folders: Mapping[str, JobFolder], models: Mapping[str, str]) -> RunFacts:
    files = {
        name: [url for file, url in _list_outputs(folder, "results") if file.endswith(".json")]
        for name, folder in folders.items()
    }
    scored = [name for name, urls in files.items() if urls]
    if not scored:
        return facts
    order = list(models.values())
    scored.sort(key=lambda name: order.index(models[name]) if name in models else -1)
    result = read_result(files[scored[-1]][-1])
    entries = {**result["tasks"], **result["groups"]}
    primary = {name: primary_score(entries[name]) for name in benchmarks_of(result)}
    scores = {name: score["value"] for name, score in primary.items() if score and score["value"] is not None}
    # The job that merges the shards of another has the same model.
    num_merges = sum(name.startswith(("results", "lm-eval")) for name in scored)
    has_others = num_merges > 1 or len(scored) > 1 + num_merges
    texts = {name: format_value(value, in_percent=is_share(result, name)) for name, value in scores.items()}
    model = models.get(scored[-1], scored[-1])
    is_ambiguous = sum(name.startswith("results") and models.get(name) == model for name in scored) > 1
    label = scored[-1] if is_ambiguous else model  # the members of a sweep share their model's name
    return replace(facts, scores=scores, score_texts=texts, scored_by=label if has_others else "")
