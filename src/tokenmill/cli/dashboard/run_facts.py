"""Read the models that a run has trained and the scores that it holds, for the UI's list of runs.

The catalog calls this module and caches the result.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.api.placement import redactor_of
from tokenmill.cli.dashboard.experiments.stored_scores import StoredScores, read_stored_scores
from tokenmill.cli.dashboard.experiments.trained_models import TrainedModel, read_trained_models
from tokenmill.errors import TokenmillError
from tokenmill.operations.training_outline import RecordedGraph
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import read_run
from tokenmill.storage.confinement import check_url

_UNREADABLE = (TokenmillError, OSError, LookupError, TypeError, ValueError, AttributeError)
"""The errors that missing or damaged files, or files of another program, can cause."""


@dataclass(frozen=True, kw_only=True)
class RunFacts:
    """The trained models and the stored scores of a run."""

    models: Sequence[TrainedModel] = ()
    results: Sequence[StoredScores] = ()
    problem: str = ""
    """The reason why some facts could not be read. Empty if all were."""


def read_facts(url: str) -> RunFacts:
    """Return a run's trained models and scores, as far as its files can be read."""
    facts = RunFacts()
    try:
        record = read_run(url)
        recipe = redactor_of(url).value(record["recipe"])
        folders = {row["name"]: JobFolder(storage.join(url, row["folder"])) for row in record["jobs"]}
        for folder in folders.values():
            check_url(folder.url)
        jobs = {job["name"]: job for job in recipe["jobs"]}
        graph = RecordedGraph(jobs=jobs, kinds=read_kinds(record), inputs=recipe["inputs"])
        facts = RunFacts(models=read_trained_models(url, record, graph, folders))
        return replace(facts, results=read_stored_scores(record, graph, folders))
    except _UNREADABLE as error:
        reason = error.what if isinstance(error, TokenmillError) else "a file is missing or damaged"
        return replace(facts, problem=f"not all columns could be read: {reason}")
