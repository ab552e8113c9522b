"""Give a scoring job the workload of fastText if its classifier is a fastText model.

A *workload* is the estimate of time and memory by which a job is planned. The job's config does not say
whether its input ``scorer`` is fastText or an encoder, which is a thousand times slower. So
``recipes.loading`` calls this module once the recipe's inputs are known.
"""

from collections.abc import Collection
from dataclasses import replace

from tokenmill.config.values import Place, build
from tokenmill.run_folder.graph import source_of
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.ledger import input_files


def with_scorer_workloads(recipe: Recipe, keep: Collection[str], *, has_inputs: bool) -> Recipe:
    """Return the recipe with fastText's time and memory estimates in each job that scores with fastText.

    Args:
        recipe: a loaded recipe.
        keep: names of the jobs whose workload the user wrote.
        has_inputs: whether the files of the recipe's inputs may be listed.
    """
    jobs = [
        _with_fasttext_workload(job)
        if job.kind.role == "scoring" and job.name not in keep and _reads_fasttext(job, recipe, has_inputs)
        else job
        for job in recipe.jobs
    ]
    return replace(recipe, jobs=tuple(jobs))


def _reads_fasttext(job: Job, recipe: Recipe, has_inputs: bool) -> bool:
    """Return whether a job's input ``scorer`` is a fastText model, either given or trained here."""
    from tokenmill.data.trained.train_classifier import FILE_NAME  # deferred: it imports numpy

    source = job.inputs["scorer"]
    if source in recipe.inputs:
        given = source_of(recipe, source) if has_inputs else None
        files = input_files(given, source) if given else []
        return any(file.name.endswith(FILE_NAME) for file in files)
    trainer = next(other for other in recipe.jobs if other.name == source.partition(".")[0])
    # A job that trains a scorer uses fastText unless it is given an encoder as its input `model`.
    encoder = trainer.inputs.get("model", "")
    has_encoder = recipe.inputs.get(encoder, encoder)  # a recipe input with paths, or a job's output
    return trainer.kind.role == "scorer" and not has_encoder


def _with_fasttext_workload(job: Job) -> Job:
    from tokenmill.data.trained.train_scorer import ScorerConfig, fasttext_workload  # deferred, as above

    options = build(ScorerConfig, job.config, Place(job.name))
    return replace(job, workload=fasttext_workload(options))
