"""The first lines of a report: the method, the model and the data of the run's training jobs."""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.operations.training_outline import RecordedGraph
from tokenmill.run_folder.jobs.kinds import read_kind
from tokenmill.run_folder.reporting.markup import Html, join, tag

_MAX_NAMES = 6


def experiment_html(report: Mapping[str, Any]) -> Html:
    """Render a list of the training methods, models and data of a run. It is empty if nothing is trained."""
    jobs = {job["name"]: job for job in report["jobs"]}
    kinds = {name: read_kind(job.get("kind"), job["entry"], job["config"]) for name, job in jobs.items()}
    graph = RecordedGraph(jobs=jobs, kinds=kinds, inputs=report["run"]["inputs"])
    outlines = [graph.outline(name) for name in jobs if kinds[name].is_training]
    if not outlines:
        return Html()
    # A later stage starts from the model of an earlier one, which the list of methods already says.
    first_stages = [outline for outline in outlines if not outline.is_later_stage]
    facts = {
        "method": [outline.method for outline in outlines],
        "model": [outline.model or "new weights" for outline in first_stages],
        "data": [url for outline in outlines for url in outline.data],
        "validation data": [url for outline in outlines for url in outline.eval_data],
    }
    rows = (join(tag("dt", title), _list_names(names)) for title, names in facts.items() if names)
    return tag("dl.experiment", *rows)


def _list_names(names: Sequence[str]) -> Html:
    """Render the first few distinct names, with local paths shortened to their base names."""
    distinct_names = list(dict.fromkeys(names))
    shown = [name.rstrip("/").rpartition("/")[2] if name.startswith("/") else name for name in distinct_names]
    if len(shown) > _MAX_NAMES:
        shown[_MAX_NAMES:] = [f"and {len(shown) - _MAX_NAMES:,} more"]
    return tag("dd", ", ".join(shown))
