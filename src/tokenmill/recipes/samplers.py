"""Add a job of vLLM servers for each reinforcement learning job with ``rollouts.sampler: vllm``.

``recipes.stages`` runs this pass. The servers run as an array job at the same time as the trainer, and
generate its rollouts.
"""

import copy
from collections.abc import Mapping
from typing import Any

from tokenmill.errors import ConfigError
from tokenmill.recipes.draft import JobValues, RecipeDraft

_ENTRY = "tokenmill.alignment.reinforcement.rollouts.run"
SAMPLER_JOB = "rollouts"


def add_sampler_jobs(draft: RecipeDraft) -> RecipeDraft:
    """Add the array job of vLLM servers for each trainer that needs one, or complete an existing one.

    A new job is named ``rollouts``. It is named ``TRAINER-rollouts`` if that name is taken, or if there are
    several such trainers.

    Raises:
        ConfigError: another job has the name ``TRAINER-rollouts``.
    """
    trainers = [
        name for name in draft.jobs if _read_job_value(draft, name, "config", "rollouts", "sampler") == "vllm"
    ]
    for trainer in trainers:
        name = _find_sampler_job(draft, trainer)
        if name is None:
            can_use_short_name = len(trainers) == 1 and SAMPLER_JOB not in draft.jobs
            name = SAMPLER_JOB if can_use_short_name else f"{trainer}-{SAMPLER_JOB}"
            if name in draft.jobs:
                raise ConfigError(
                    f"the name that the vLLM servers of {trainer} need is already taken by another job",
                    where=str(draft.place.at("jobs").at(name)),
                    fix="rename that job",
                )
            draft = draft.with_job(name, _new_sampler_job(draft, trainer))
        draft = draft.with_job(name, _with_defaults(draft, name, trainer))
    return draft


def _read_job_value(draft: RecipeDraft, *keys: str) -> Any:
    """Return the value at a path of keys below ``jobs``, or None if it is not written."""
    value: Any = draft.jobs
    for key in keys:
        value = value.get(key) if isinstance(value, Mapping) else None
    return value


def _find_sampler_job(draft: RecipeDraft, trainer: str) -> str | None:
    """Return the name of the recipe's job of servers for ``trainer``, or None if there is none."""
    for name in draft.jobs:
        if _read_job_value(draft, name, "config", "trainer") == trainer and _read_job_value(
            draft, name, "config", "definition"
        ):
            return name
    return None


def _new_sampler_job(draft: RecipeDraft, trainer: str) -> JobValues:
    return {
        "entry": _ENTRY,
        "inputs": dict(draft.inputs_of(trainer)),
        "config": {"trainer": trainer, "definition": copy.deepcopy(draft.jobs[trainer])},
    }


def _with_defaults(draft: RecipeDraft, name: str, trainer: str) -> JobValues:
    """Fill in the defaults of a job of vLLM servers.

    The job gets ``rollouts.num_parts`` servers with one GPU each, and the trainer's ``after`` and time limit.
    """
    job = dict(draft.jobs[name])
    num_parts = _read_job_value(draft, trainer, "config", "rollouts", "num_parts") or 1
    job.setdefault("sharding", {"mode": "count", "count": num_parts})
    if after := _read_job_value(draft, trainer, "after"):
        job.setdefault("after", after)
    resources = {"gpus": 1}
    if seconds := _read_job_value(draft, trainer, "resources", "time_seconds"):
        resources["time_seconds"] = seconds
    written = job.get("resources", {})
    if isinstance(written, Mapping):
        job["resources"] = {**resources, **written}
    return job
