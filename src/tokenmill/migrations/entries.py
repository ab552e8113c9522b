"""The built-in entry functions that have moved, whose old names are in stored runs and in users' recipes."""

from collections.abc import Mapping
from typing import Any

_RENAMED = {
    "alignment.dpo.run": "alignment.preferences.dpo.run",
    "alignment.on_policy.run": "alignment.reinforcement.on_policy.run",
    "alignment.pairs.run": "alignment.preferences.pairs.run",
    "alignment.reference.run": "alignment.preferences.reference.run",
    "alignment.reward_model.run": "alignment.preferences.reward_model.run",
    "alignment.rollouts.run": "alignment.reinforcement.rollouts.run",
    "data.prompts.run_prompts": "data.selection.prompts.run_prompts",
    "data.topic_jobs.run_filter": "data.selection.topic_jobs.run_filter",
    "data.topic_jobs.run_topics": "data.selection.topic_jobs.run_topics",
    "data.train_classifier.run": "data.trained.train_classifier.run",
    "data.train_kenlm.run": "data.trained.train_kenlm.run",
    "data.train_unigram.run": "data.trained.train_unigram.run",
    "evaluation.compare.run": "evaluation.analysis.compare.run",
    "evaluation.history.run": "evaluation.analysis.history.run",
    "evaluation.leaderboard.run": "evaluation.analysis.leaderboard.run",
    "evaluation.pairs.run": "evaluation.analysis.pairs.run",
    "evaluation.publish.run": "evaluation.analysis.publish.run",
    "evaluation.ratings.run": "evaluation.analysis.ratings.run",
    "evaluation.signal.run": "evaluation.analysis.signal.run",
    "evaluation.tables.run": "evaluation.analysis.tables.run",
    "evaluation.voting.run": "evaluation.analysis.voting.run",
    "evaluation.weights.run": "evaluation.analysis.weights.run",
    "inference.batch.run": "inference.batch.job.run",
    "inference.gptq.run": "inference.quantization.gptq.run",
    "inference.medusa_training.run": "inference.speculative.medusa_training.run",
    "training.pretrained.run_export": "training.checkpointing.pretrained.run_export",
    "training.pretrained.run_import": "training.checkpointing.pretrained.run_import",
    "training.sizing.run": "training.planning.sizing.run",
    "training.sizing.run_vocabulary": "training.planning.sizing.run_vocabulary",
}
"""The current name of each entry by its old name, both below ``tokenmill``.

If an entry moves again, update its rows, and add one for the name that it had last below them.
"""
_CURRENT_NAMES = {f"tokenmill.{old}": f"tokenmill.{new}" for old, new in _RENAMED.items()}
_FIRST_NAMES = {new: old for old, new in reversed(_CURRENT_NAMES.items())}
_REMOVED = {"tokenmill.evaluation.follow.run": "tokenmill evaluate TRAINING --follow --tasks NAME"}
"""The command that replaces each removed entry."""


def explain_removal(entry: str) -> str:
    """Return what replaces an entry that was removed, or an empty string for any other entry."""
    return _REMOVED.get(entry, "")


def drop_removed_jobs(recipe: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recorded recipe without the jobs of removed entries, unless another job needs them."""
    needed = {
        reference.partition(".")[0]
        for job in recipe["jobs"]
        for reference in (*job.get("inputs", {}).values(), *job.get("after", ()))
    }
    jobs = [job for job in recipe["jobs"] if job["entry"] not in _REMOVED or job["name"] in needed]
    return {**recipe, "jobs": jobs}


def current_entry(entry: str) -> str:
    """Return today's dotted name of an entry function. Any other name is returned unchanged."""
    return _CURRENT_NAMES.get(entry, entry)


def entry_in_digests(entry: str) -> str:
    """Return the name under which an entry is hashed into job identities, which is its first name.

    So a move does not hide the job folders that a run has kept from earlier options.

    >>> entry_in_digests("tokenmill.inference.batch.job.run")
    'tokenmill.inference.batch.run'
    """
    return _FIRST_NAMES.get(current_entry(entry), entry)


def list_old_entries() -> dict[str, str]:
    """Return today's name of each entry that has moved, by its old name."""
    return dict(_CURRENT_NAMES)


def rename_entries(jobs: Mapping[str, Mapping[str, Any]]) -> dict[str, Mapping[str, Any]]:
    """Return the unchecked jobs of a recipe file, with today's name of each entry."""
    return {
        name: rename_entry(dict(job)) if isinstance(job.get("entry"), str) else job
        for name, job in jobs.items()
    }


def rename_entry(definition: dict[str, Any]) -> dict[str, Any]:
    """Return a job's definition with today's name of its entry."""
    return definition | {"entry": current_entry(definition["entry"])}
