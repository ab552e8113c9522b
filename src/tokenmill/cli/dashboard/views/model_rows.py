"""The rows of the table of experiments: one for each training job of each run."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tokenmill.cli.dashboard.experiments.score_index import FoundScore, ScoreIndex
from tokenmill.cli.dashboard.experiments.stored_scores import BenchmarkMeasure
from tokenmill.cli.dashboard.experiments.trained_models import TrainedModel
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.run_facts import RunFacts
from tokenmill.cli.dashboard.views.run_columns import RunRow
from tokenmill.operations.runs.listing import RunSummary

_METHOD_FLAGS = ("lora", "qlora")
"""Flags that the column ``method`` already shows."""


@dataclass(frozen=True, kw_only=True)
class ModelRow(RunRow):
    """A row of the table of experiments: a trained model, with its scores from all listed runs."""

    model: TrainedModel
    options: Mapping[str, str]
    metrics: Mapping[str, float]
    scores: Mapping[BenchmarkMeasure, Sequence[FoundScore]]


def build_model_rows(name: str, run: RunSummary, facts: RunFacts, index: ScoreIndex) -> list[ModelRow]:
    """Return a row for each model of a run."""
    has_several_models = len(facts.models) > 1
    # `run` is more recent than the cached `facts`, but its loss and reward are only those of the last
    # training job that has started. So they are used only if the run has a single model.
    newest = {} if has_several_models else {"loss": run.loss, "reward": run.reward}
    newest_metrics = {metric: value for metric, value in newest.items() if value is not None}
    return [
        ModelRow(
            name=f"{name}:{model.job}" if has_several_models else name,
            run_name=name,
            run=run,
            facts=facts,
            state=(model.state if has_several_models else "") or run.state,
            # A job that has no curves yet cannot be chosen in the view of curves.
            address=Query().address(
                run=name, job=model.origin if has_several_models and model.metrics else ""
            ),
            model=model,
            options=_collect_options(model),
            metrics={**model.metrics, **newest_metrics},
            scores=index.find(model.weights),
        )
        for model in facts.models
    ]


def _collect_options(model: TrainedModel) -> dict[str, str]:
    """Return all options of a model as text, with its method, its starting model and its data."""
    outline = model.outline
    options = {name: value for name, value in model.options.items() if name not in _METHOD_FLAGS}
    options |= outline.other_models
    options["method"] = outline.method
    options["model"] = outline.model or "new weights"
    options["data"] = ", ".join(outline.data)
    options["eval-data"] = ", ".join(outline.eval_data) or "none"
    if model.num_parameters:
        options["parameters"] = str(model.num_parameters)
    return options
