"""Infer the kind of a job that has not recorded one.

A job's *kind* includes its *role*, which says what its entry function does, such as "sft" or "tokenizer".
``run_folder.jobs.kinds`` calls this module for jobs from before 0.6.0, and for jobs whose entry declares no
role.
"""

import fnmatch
import functools
from collections.abc import Mapping
from typing import Any

from tokenmill.migrations.entries import current_entry

_ROLES = {
    "alignment.adapter_models.run_import": "import",
    "alignment.adapters.run_merge": "conversion",
    "alignment.preferences.dpo.run": "dpo",
    "alignment.preferences.reference.run": "reference",
    "alignment.prepare.run": "examples",
    "alignment.reinforcement.on_policy.run": "reinforcement",
    "alignment.sft.run": "sft",
    "data.text_index.run_index": "text_index",
    "data.tokenize.run": "tokens",
    "data.tokenize.run_import": "tokenizer_import",
    "data.tokenize.run_train": "tokenizer",
    "data.trained.encoder_files.run_import": "encoder_import",
    "evaluation.analysis.leaderboard.run": "leaderboard",
    "evaluation.in_training.run": "pretraining",
    "evaluation.runner.run": "evaluation",
    "evaluation.stored_answers.run": "evaluation",
    "inference.quantization.gptq.run": "conversion",
    "inference.writing.run": "generation",
    "mapping.script.run": "script",
    "tokens.megatron.run_import": "tokens_import",
    "tokens.merge.run": "tokens_merge",
    "training.checkpointing.new_tokens.run": "new_tokens",
    "training.checkpointing.pretrained.run_export": "export",
    "training.checkpointing.pretrained.run_import": "import",
    "training.continued.run": "pretraining",
    "training.on_the_fly.run": "pretraining",
    "training.planning.sizing.run": "size",
    "training.trainer.run": "pretraining",
    "alignment.comparison.run": "comparison",
    "alignment.preferences.pairs.run": "pairs",
    "alignment.preferences.reward_model.run": "reward_model",
    "alignment.reinforcement.mixture.tasks.run": "task_rows",
    "alignment.reinforcement.rollouts.run": "sampler",
    "data.pipeline.run": "pipeline",
    "data.concatenate.run": "concatenation",
    "data.code.grouping.*": "documents",
    "data.fineweb2.*": "documents",
    "data.selection.buckets.run_select": "documents",
    "data.selection.prompts.*": "documents",
    "data.selection.rephrase.*": "documents",
    "data.selection.topic_jobs.run_filter": "documents",
    "data.trained.ratings.*": "documents",
    "data.consent.robots_jobs.run_records": "robots_records",
    "data.dataset_folder.run": "dataset",
    "data.dataset_folder.run_folder": "publication",
    "data.publishing.jobs.run_schema": "dataset_survey",
    "data.publishing.jobs.run_survey": "dataset_survey",
    "data.publishing.jobs.*": "publication",
    "data.decontaminate_jobs.run_index": "benchmark_index",
    "data.decontaminate_jobs.run_filter": "decontamination",
    "data.dedup.*.run_filter": "dedup_filter",
    "data.dedup.minhash.run_signatures": "minhash",
    "data.dedup.*.run_buckets": "dedup_buckets",
    "data.dedup.*": "dedup_tables",
    "data.fetch.run": "fetch",
    "data.inspect.*": "inspection",
    "data.stats.*": "inspection",
    "data.trained.train_scorer.run_score": "scoring",
    "data.trained.train_scorer.run": "scorer",
    "data.trained.*": "data_model",
    "data.selection.topic_jobs.run_topics": "data_model",
    "data.selection.buckets.*": "tables",
    "data.url_jobs.*": "tables",
    "data.decontaminate_jobs.run_counts": "tables",
    "data.consent.*": "tables",
    "doctor.*": "check",
    "evaluation.follow.run": "checkpoint_evaluation",
    "evaluation.following.run": "following",
    "evaluation.harness.*": "evaluation_part",
    "evaluation.runner.run_merge": "score_merge",
    "evaluation.analysis.pairs.*": "evaluation_part",
    "evaluation.analysis.tables.*": "evaluation_part",
    "evaluation.analysis.voting.*": "evaluation_part",
    "evaluation.analysis.right_answers.*": "evaluation_part",
    "evaluation.selection.job.run": "sample_selection",
    "evaluation.*": "analysis",
    "api.training_search.*": "analysis",
    "inference.batch.job.run": "batch_generation",
    "inference.speculative.*": "draft_heads",
    "serving.job.run": "server",
    "smoke.recipe.tiny_model_job.run": "conversion",
    "tokens.megatron.run_export": "tokens_export",
    "tokens.merge.*": "tokens_order",
    "training.checkpointing.average.run": "average",
    "training.*": "experiment",
}
"""The role of each built-in entry. The first matching pattern wins."""
_PARTNER_FIELDS = {"sampler": "trainer", "checkpoint_evaluation": "folder"}
"""For roles that run together with another job, the config key that refers to that job."""


def guess_kind(entry: str, config: Mapping[str, Any]) -> dict[str, Any]:
    """Infer the fields of a ``JobKind`` from the name of a job's entry and the keys of its config."""
    is_built_in = entry.startswith("tokenmill.")
    role = _guess_role(entry) if is_built_in else ""
    if not role and {"trainer", "definition"} <= config.keys():
        role = "sampler"
    elif not role and {"folder", "last_step"} <= config.keys():
        role = "checkpoint_evaluation"
    return {
        "role": role,
        "is_built_in": is_built_in,
        "config_at": "trainer" if isinstance(config.get("trainer"), Mapping) else "",
        "partner_at": _PARTNER_FIELDS.get(role, ""),
    }


@functools.cache
def _guess_role(entry: str) -> str:
    name = current_entry(entry).removeprefix("tokenmill.")
    return next((role for pattern, role in _ROLES.items() if fnmatch.fnmatchcase(name, pattern)), "")
