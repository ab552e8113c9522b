"""Warn when a built-in job requests more GPUs per task than a task can use.

``api.estimates`` runs this check when a run is planned.
"""

import math
import shlex

from tokenmill.run_folder.jobs.job import Job


def check_gpus_per_task(job: Job) -> list[str]:
    """Return a warning if the job's tasks would hold GPUs that they do not use.

    This is not an error, since the results are correct, and custom code may load a model onto another GPU.
    """
    asked = job.resources
    gpus = max((part.gpus for part in asked.parts), default=asked.gpus)
    usable = _count_usable_gpus(job)
    if gpus <= usable:
        return []
    problem = f"each task asks for {gpus} GPUs and uses {usable}, so {gpus - usable} would be idle"
    return [f"{problem}: {_describe_fix(job, int(usable))}"]


def _count_usable_gpus(job: Job) -> float:
    """Return how many GPUs one task can use, or infinity if a user's code or a server decides that."""
    if not job.kind.is_built_in or job.kind.role in ("script", "server"):
        return math.inf
    options = job.kind.select_options(job.config)
    if job.kind.role == "batch_generation":  # a task starts a server, or its own tensor parallel ranks
        return math.inf if options.get("server") else int(options.get("engine", {}).get("tp", 1))
    if job.kind.role == "sampler":
        rollouts = options["definition"].get("config", {}).get("rollouts", {})
        return math.inf if rollouts.get("sampler") == "vllm" else 1
    return 1


def _describe_fix(job: Job, usable: int) -> str:
    asked = job.resources
    total_gpus = round(max(1, asked.tasks) * asked.mean_gpus)
    key = f"jobs.{job.name}.resources"
    if asked.parts:
        return f"in {key}.parts, give each part gpus: 1 and one rank for each GPU"
    if job.kind.role == "batch_generation":
        return (
            f"--set jobs.{job.name}.config.engine.tp={asked.gpus} shards the model over them; "
            f"else --set {key}.gpus={usable}"
        )
    override = shlex.quote(f"{key}+={{tasks: {total_gpus}, gpus: 1}}")
    return (
        f"to use {total_gpus} GPUs, write --gpus {total_gpus} instead, or for this job alone --set {override}"
    )
