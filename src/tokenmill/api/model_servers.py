"""Handle a served model that may have been replaced since a job queried it.

``api.driving`` calls ``follow_served_models`` after it has compared the run's files. A job that starts again
gets the next ``endpoint.revision``, and so a new folder. The earlier results stay in theirs.

    the server shows that the model is   an evaluation   any other job, or with resume
    the same                             is kept         is kept
    another                              starts again    is refused
    nothing, and the run is unfinished   is refused      continues
    nothing, and the run is complete     starts again    is refused, but resume keeps it

``--keep-old-inputs`` and ``--use-new-inputs`` replace each refusal and each new start.
"""

from collections.abc import Callable, Mapping

from tokenmill.executors.references.edits import EditOptions
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.jobs.job import Job, Recipe


def follow_served_models(
    recipe: Recipe, run_dir: str, report: Callable[[str], None], options: EditOptions
) -> Recipe:
    """Return the recipe in which no job keeps answers of a model that its server may have replaced.

    ``report`` is called with a message for each job that starts again or keeps such answers.

    Raises:
        InputChangedError: the user has to choose between the stored answers and new ones.
    """
    names = [job.name for job in recipe.in_order() if _uses_running_server(job)]
    if not names or not is_run(run_dir):
        return recipe
    from tokenmill.api.model_server_comparison import ServerComparison  # deferred: the client imports numpy

    comparison = ServerComparison(recipe, run_dir, report, options)
    for name in names:
        comparison.follow(name)
    return comparison.recipe


def _uses_running_server(job: Job) -> bool:
    """Return whether a job queries a server that it does not start itself."""
    has_endpoint = isinstance(job.config.get("endpoint"), Mapping)
    return job.kind.is_built_in and has_endpoint and not job.config.get("server")
