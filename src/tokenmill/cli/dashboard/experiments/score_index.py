"""Find the scores of a trained model among the evaluation results of all runs.

Scores are not matched by path, since a folder holds other weights after its run is trained again. A score is
the model's own if the scored checkpoint has the checksum of the model's final checkpoint. Otherwise the run
and job folder that the evaluation recorded show where the score belongs. Such a score gets a *mark*, such as
"step 500" or "superseded", which the table shows next to it.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from tokenmill.cli.dashboard.experiments.stored_scores import (
    BenchmarkMeasure,
    MeasuredScore,
    StoredScores,
    WeightsSource,
)
from tokenmill.cli.dashboard.experiments.trained_models import TrainedWeights
from tokenmill.cli.dashboard.query import Query

_SUPERSEDED = "superseded"
_EARLIER = "earlier evaluation"
_RESULT_PORTS = ("", "checkpoint", "checkpoints")


@dataclass(frozen=True, kw_only=True)
class RunScores:
    """An evaluation result file, with the run that holds it."""

    run: str
    """The run's name in the list."""
    stored: StoredScores


@dataclass(frozen=True, kw_only=True)
class FoundScore:
    """A score to show in a model's row."""

    score: MeasuredScore
    origin: RunScores
    mark: str
    """Empty for a score of the model's final weights. Otherwise a label such as "step 500"."""

    @property
    def address(self) -> str:
        """The URL of the page with the items behind the score."""
        stored = self.origin.stored
        task = self.score.measure.benchmark
        return Query().address(
            run=self.origin.run, view="items", job=stored.job, model=stored.model, task=task
        )


class ScoreIndex:
    """An index of all runs' evaluation results by the weights that they scored.

    The results must be given oldest first.
    """

    def __init__(self, results: Iterable[RunScores]) -> None:
        self._results = list(results)
        self._by_digest: dict[str, list[int]] = defaultdict(list)
        self._by_folder: dict[str, list[int]] = defaultdict(list)
        for position, result in enumerate(self._results):
            if result.stored.digest:
                self._by_digest[result.stored.digest].append(position)
            for source in result.stored.sources:
                self._by_folder[source.folder_name].append(position)

    def find(self, weights: TrainedWeights) -> dict[BenchmarkMeasure, list[FoundScore]]:
        """Return a model's scores for each benchmark, metric and setup.

        If the final weights have a score, it comes first. The others follow from newest to oldest.
        """
        positions = set(self._by_digest.get(weights.digest, ()))
        for name in weights.all_folder_names:
            positions.update(self._by_folder.get(name, ()))
        scores_by_measure: dict[BenchmarkMeasure, list[FoundScore]] = defaultdict(list)
        for position in sorted(positions, reverse=True):
            result = self._results[position]
            mark = _mark_result(result.stored, weights)
            if mark is None:
                continue
            for score in result.stored.scores:
                _add_score(
                    scores_by_measure[score.measure], FoundScore(score=score, origin=result, mark=mark)
                )
        return dict(scores_by_measure)


def _add_score(known: list[FoundScore], older: FoundScore) -> None:
    """Add an older score to the scores ``known`` for the same benchmark, unless it repeats one of them."""
    if any((newer.mark, newer.score.value) == (older.mark, older.score.value) for newer in known):
        return
    if older.mark:
        known.append(older)
    elif known and not known[0].mark:  # the same weights were evaluated with other options
        known.append(FoundScore(score=older.score, origin=older.origin, mark=_EARLIER))
    else:
        known.insert(0, older)


def _mark_result(stored: StoredScores, weights: TrainedWeights) -> str | None:
    """Return the label with which an evaluation result is shown for a model, such as "step 500".

    The label is empty for the model's final weights. Returns None if the result is not this model's.
    """
    if stored.digest and stored.digest == weights.digest:
        return ""
    sources = [source for source in stored.sources if _is_of_job(source, weights)]
    # A job that scores the checkpoints of several training jobs does not record which result is whose.
    if not sources or len(sources) < len(stored.sources):
        return None
    current_sources = [source for source in sources if _is_in_history(source, stored.step, weights)]
    if current_sources:
        return _mark_current_result(stored, current_sources[0].port, weights)
    is_final_result = sources[0].port == "checkpoint" or stored.step is None
    return _SUPERSEDED if is_final_result else f"{_SUPERSEDED} step {stored.step:,}"


def _mark_current_result(stored: StoredScores, port: str, weights: TrainedWeights) -> str:
    """Return the label of a result whose weights belong to the model's current training history.

    The label is empty for the model's final weights.
    """
    if port not in _RESULT_PORTS:  # such as the moving average
        return port
    if stored.step is None:
        return "" if port else "other step"
    if stored.step != weights.result_step:
        return f"step {stored.step:,}"
    # The final checkpoint's checksum has changed since the evaluation, so the job was deleted and run again.
    is_rewritten = port == "checkpoint" and stored.digest and weights.digest
    return _SUPERSEDED if is_rewritten else ""


def _is_of_job(source: WeightsSource, weights: TrainedWeights) -> bool:
    """Return whether scored weights came from one of the job folders that trained a model."""
    if source.folder_name not in weights.all_folder_names:
        return False
    if source.run_id is None:
        return source.run_url == weights.run_url
    return source.run_id == weights.run_id


def _is_in_history(source: WeightsSource, step: int | None, weights: TrainedWeights) -> bool:
    """Return whether a folder's weights at ``step`` are part of the model's current training history."""
    if source.folder_name == weights.folder_name:
        return True
    if step is None or source.folder_name not in weights.steps_by_folder:
        return False
    first_step, last_step = weights.steps_by_folder[source.folder_name]
    return first_step <= step <= last_step
