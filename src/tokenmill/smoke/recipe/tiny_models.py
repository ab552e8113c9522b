"""Replace the pretrained models of a recipe that are too large for a smoke test.

A job that imports such a model becomes a ``tiny_model_job``. For an input that is a checkpoint already, a
``tiny_model_job`` is added, and the jobs read its output instead.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from tokenmill.alignment.planning.origins import sizes_at
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.jobs.job import Job, Recipe, Sharding
from tokenmill.run_folder.jobs.kinds import JobKind
from tokenmill.run_folder.jobs.ports import MODEL_INPUTS
from tokenmill.run_folder.reporting import units

_MAX_REAL_PARAMETERS = 30_000_000
"""A model up to this size runs with its real weights."""
_MAX_UNSHRINKABLE_PARAMETERS = 600_000_000
"""The largest model that runs with its real weights because transformers runs it, and it cannot shrink."""


@dataclass(kw_only=True)
class ModelReplacements:
    """A recipe's jobs after its large models were replaced."""

    jobs: dict[str, Job]
    """All jobs by name, including the added ones."""
    replaced: dict[str, str] = field(default_factory=dict)
    """The size of each replaced model in words, by the name of its recipe input."""
    skipped: dict[str, str] = field(default_factory=dict)
    """The reason why a job cannot run with a tiny model, by the job's name."""


def replace_large_models(recipe: Recipe, requests: Mapping[str, EstimateRequest]) -> ModelReplacements:
    """Return the jobs of a recipe with tiny models for its large ones. ``requests`` describes each job."""
    result = ModelReplacements(jobs={job.name: job for job in recipe.jobs})
    for job in recipe.jobs:
        for port, name in job.inputs.items():
            is_given_model = port in MODEL_INPUTS and name in recipe.inputs
            if not is_given_model or job.kind.role == "encoder_import":
                continue
            sizes = sizes_at(requests[job.name].origins.get(port))
            if sizes is not None:
                _replace_model(result, job.name, port, sizes)

    # An adapter from outside the recipe has the shapes of the real model.
    for job in recipe.jobs:
        has_given_adapter = bool(recipe.inputs.get(job.inputs.get("adapter", "")))
        if result.replaced and has_given_adapter and job.kind.role != "import":
            result.skipped[job.name] = "its adapter fits only the real model, which is too large"
    return result


def _replace_model(result: ModelReplacements, job_name: str, port: str, sizes: TransformerConfig) -> None:
    """Give the input ``port`` of a job a tiny model, if the model with these ``sizes`` is too large."""
    job = result.jobs[job_name]
    name = job.inputs[port]
    size = f"{units.si(sizes.num_parameters)} parameters"
    if sizes.transformers is not None:
        if sizes.num_parameters > _MAX_UNSHRINKABLE_PARAMETERS:
            result.skipped[job_name] = f"its model has {size}, and cannot shrink because transformers runs it"
        return
    if sizes.num_parameters <= _MAX_REAL_PARAMETERS:
        return
    result.replaced[name] = size
    if job.kind.is_built_in_for("import"):
        result.jobs[job_name] = replace(_build_job(job_name, name), config=job.config, after=job.after)
        return
    added = _build_job(f"tiny-{name}", name)
    result.jobs[added.name] = added
    result.jobs[job_name] = replace(job, inputs={**job.inputs, port: f"{added.name}.checkpoint"})


def _build_job(name: str, model_input: str) -> Job:
    from tokenmill.smoke.recipe.tiny_model_job import run  # deferred: it imports torch

    return Job(
        name=name,
        entry=f"{run.__module__}.{run.__name__}",
        inputs={"original": model_input},
        sharding=Sharding(mode="whole"),
        declared_kind=JobKind(role="conversion", is_built_in=True),
    )
