"""Read the scores in a run's evaluation results, with the benchmark setup and the scored weights.

The UI's table of experiments joins them with trained models through ``score_index``.
"""

import hashlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.api.evaluation_results import port_files, read_result
from tokenmill.cli.dashboard.score_labels import GivenNames, describe_setup
from tokenmill.evaluation.analysis.leaderboard import model_of
from tokenmill.evaluation.analysis.scorecard import rows_of
from tokenmill.evaluation.analysis.signal import LOWER_IS_BETTER
from tokenmill.operations.training_outline import RecordedGraph
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.files.paths import is_job, parse_job_path
from tokenmill.run_folder.jobs.sources import recorded_source
from tokenmill.run_folder.ledger import JobFolder

_WEIGHTS_PORTS = ("checkpoint", "checkpoints")
_SCORE_PORTS = ("details", "results")
_DIGEST_LENGTH = 8


@dataclass(frozen=True, kw_only=True)
class BenchmarkMeasure:
    """A benchmark, a metric and a setup. Only scores of the same measure can be compared."""

    benchmark: str
    metric: str
    setup: str
    """A short digest of the items and their prompts."""


@dataclass(frozen=True, kw_only=True)
class MeasuredScore:
    """One model's score on one ``BenchmarkMeasure``."""

    measure: BenchmarkMeasure
    value: float
    stderr: float | None
    num_items: int | None
    random_baseline: float | None
    """The score of random guessing, if it is known."""
    is_share: bool
    """Whether the score is shown as a percentage."""
    is_lower_better: bool
    is_primary: bool
    """Whether the score's metric is the first of its benchmark."""


@dataclass(frozen=True, kw_only=True)
class WeightsSource:
    """The job folder from which an evaluation has read weights."""

    run_url: str
    run_id: float | None
    """The creation time of that run, which identifies it. None on an object store and in older records."""
    folder_name: str
    port: str
    """The job's output that was read. Empty if the checkpoint was named by its step or its path."""


@dataclass(frozen=True, kw_only=True)
class StoredScores:
    """The scores in one evaluation result file, and the weights that they belong to."""

    job: str
    model: str
    """The model's name within its job."""
    label: str
    """The name that the user gave the model, or else the job's name followed by ``model``."""
    digest: str
    """The checksum of the scored checkpoint's index. Empty if the model was not a checkpoint."""
    step: int | None
    sources: Sequence[WeightsSource]
    scores: Sequence[MeasuredScore]


def read_stored_scores(
    record: Mapping[str, Any], graph: RecordedGraph, folders: Mapping[str, JobFolder]
) -> list[StoredScores]:
    """Return the evaluation results of a run, given its ``run.json`` as ``record``.

    Of a training job, only the results of the last step are returned.
    """
    given_names = GivenNames(record["recipe"], graph.kinds)
    scores_by_key: dict[object, StoredScores] = {}
    for job, kind in graph.kinds.items():
        folder = folders[job]
        if not kind.writes_scores or not is_job(folder.url) or "results" in released_ports(folder.url):
            continue
        all_files = sorted((url, digest) for digest, url in port_files(folder, "results").items())
        files = [(url, digest) for url, digest in all_files if url.endswith(".json")]
        if kind.is_training:
            files = files[-1:]
        sources = _find_sources(job, graph, folders, record["created"]) if files else ()
        for url, digest in files:
            result = read_result(url)
            name = given_names.find(job, result)
            # A job that merges a single shard has the same file as that shard's job, and replaces it here.
            scores_by_key[digest, sources, name] = StoredScores(
                job=job,
                model=model_of(result),
                label=name or f"{job} {model_of(result)}",
                digest=result["model"].get("digest") or "",
                step=result["model"].get("step"),
                sources=sources,
                scores=list(list_scores(result)),
            )
    return sorted(scores_by_key.values(), key=lambda stored: given_names.find_position(stored.label))


def list_scores(result: Mapping[str, Any]) -> Iterator[MeasuredScore]:
    """Yield the scores that the terminal's table shows, without their mean."""
    entries = {**result["tasks"], **result["groups"]}
    seen_benchmarks = set()
    for row in rows_of({"": result}):
        estimate = row.scores.get("")
        if row.benchmark not in entries or estimate is None or not isinstance(estimate.value, int | float):
            continue
        setup = hashlib.sha256(repr(describe_setup(result, row.benchmark)).encode()).hexdigest()
        lower_is_better = (*LOWER_IS_BETTER, *entries[row.benchmark].get("lower_is_better", ()))
        yield MeasuredScore(
            measure=BenchmarkMeasure(
                benchmark=row.benchmark, metric=row.metric, setup=setup[:_DIGEST_LENGTH]
            ),
            value=estimate.value,
            stderr=estimate.stderr,
            num_items=row.num_items,
            random_baseline=row.random_baseline,
            is_share=row.is_share,
            is_lower_better=row.is_lower_better or row.metric in lower_is_better,
            is_primary=row.benchmark not in seen_benchmarks,
        )
        seen_benchmarks.add(row.benchmark)


def title_measures(measures: Collection[BenchmarkMeasure]) -> dict[BenchmarkMeasure, str]:
    """Return a title for each measure, in the order of the benchmarks' names.

    If a benchmark was run with different items or prompts, its titles get a number, as in "name (2)".
    """
    setups: dict[str, list[str]] = {}
    for benchmark, setup in sorted({(measure.benchmark, measure.setup) for measure in measures}):
        setups.setdefault(benchmark, []).append(setup)
    titles = {}
    for measure in sorted(measures, key=lambda measure: (measure.benchmark, measure.setup)):
        titles[measure] = measure.benchmark
        if len(setups[measure.benchmark]) > 1:
            titles[measure] += f" ({setups[measure.benchmark].index(measure.setup) + 1})"
    return titles


def find_best(scores: Sequence[MeasuredScore]) -> float | None:
    """Return the best value among scores of one measure, or None if they do not differ."""
    values = {score.value for score in scores}
    if len(values) < 2:
        return None
    return min(values) if scores[0].is_lower_better else max(values)


def _find_sources(
    job: str, graph: RecordedGraph, folders: Mapping[str, JobFolder], run_id: float
) -> tuple[WeightsSource, ...]:
    """Return the job folders whose weights a job has scored, also through the jobs whose scores it merges."""
    folder = folders[job]
    if graph.kinds[job].is_training:
        return (
            WeightsSource(run_url=folder.run_url, run_id=run_id, folder_name=folder.folder_name, port=""),
        )
    inputs = graph.jobs[job]["inputs"]
    weights_port = next((port for port in _WEIGHTS_PORTS if port in inputs), None)
    if weights_port:
        return tuple(_read_sources(folder, weights_port, run_id))
    # The job reads no weights, so follow the first job whose scores it merges.
    outputs = (source.partition(".") for source in inputs.values())
    parents = [parent for parent, _, output in outputs if output in _SCORE_PORTS and parent in graph.jobs]
    return _find_sources(parents[0], graph, folders, run_id) if parents else ()


def _read_sources(folder: JobFolder, port: str, run_id: float) -> Iterator[WeightsSource]:
    """Yield the job folders that a job has recorded for one of its inputs."""
    # The record's ``place`` has the URL of the job's own run (``home``), and the ids of other runs by URL.
    place = folder.record.get("place") or {}
    run_ids = {**place.get("runs", {}), place.get("home"): run_id}
    source = recorded_source(folder.record["sources"][port])
    for part in (source, *source.parts):
        for path in filter(None, map(parse_job_path, (part.folder, *part.paths))):
            yield WeightsSource(
                run_url=folder.relocator.locate_run(path.run_url),
                run_id=run_ids.get(path.run_url),
                folder_name=path.folder_name,
                port=part.port,
            )
