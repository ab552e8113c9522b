"""Check, before anything runs, the metric by which a sweep ranks its members.

Entries do not declare their metrics, and a user's code adds its own. So a name that looks wrong only gets a
warning, and the results show whether a job reports it.
"""

import difflib
import logging
from collections.abc import Collection, Mapping

from tokenmill.config.values import unknown
from tokenmill.errors import ConfigError
from tokenmill.recipes.sweep.section import SweepSection
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.ports import role_of_entry

_TRAINING_METRICS = (
    "loss",
    "heldout_loss",
    "gradient_norm",
    "learning_rate",
    "peak_memory_bytes",
    "train_steps",
)
USUAL_METRICS: Mapping[str, tuple[str, ...]] = {
    "pretraining": (
        *_TRAINING_METRICS,
        "tokens_per_second",
        "tokens_per_second_per_rank",
        "mfu",
        "train_tokens",
    ),
    "sft": (*_TRAINING_METRICS, "seconds"),
    "dpo": (*_TRAINING_METRICS, "seconds", "accuracy", "heldout_accuracy", "margin", "heldout_margin"),
    "reinforcement": (*_TRAINING_METRICS, "seconds", "reward", "heldout_reward", "kl", "entropy", "length"),
    "evaluation": (),
}
"""The metrics by which jobs of each role are usually ranked, apart from ``BENCHMARK.METRIC``."""
_TYPO_SIMILARITY = 0.8
_log = logging.getLogger("tokenmill.driver")


def check_metric(section: SweepSection, recipe: Recipe) -> None:
    """Warn about a metric that the swept jobs are unlikely to report.

    Raises:
        ConfigError: no job is swept, or the job in a metric ``JOB:NAME`` is not swept.
    """
    swept = recipe.sweep.jobs if recipe.sweep else {}
    entries = {swept[job.name].origin: job.entry for job in recipe.jobs if job.name in swept}
    if not entries:
        where = f"{section.place.source} {section.axes[0].origin}"
        raise ConfigError("no job depends on the sweep", where=where, fix="sweep a key that a job uses")
    name = section.metric
    if ":" in name:
        job, _, name = name.partition(":")
        if job not in entries:
            raise unknown("swept job", job, entries, section.place.at("metric"))
        entries = {job: entries[job]}
    if not name or "/" in name:  # custom losses and callbacks name their own metrics
        return
    roles = {role_of_entry(entry).name for entry in entries.values()}
    advice = _advise_on_score(name, roles) if "." in name else _advise(name, roles)
    if advice:
        _log.warning(
            "%s: the swept jobs (%s) may not report the metric %r, and then none is marked as the best; %s",
            section.place.at("metric"),
            ", ".join(entries),
            name,
            advice,
        )


def _advise(name: str, roles: Collection[str]) -> str:
    """Return advice on the name of a training metric or a counter, or "" if the name looks right."""
    usual = sorted({metric for role in roles for metric in USUAL_METRICS.get(role, ())})
    if name in usual:
        return ""
    hint = _hint_at_typo(name, usual)
    if hint or any(role not in USUAL_METRICS for role in roles):
        return hint
    if "evaluation" in roles:
        usual.append("BENCHMARK.METRIC")
    return f"the usual metrics are {', '.join(usual)}"


def _advise_on_score(name: str, roles: Collection[str]) -> str:
    """Return advice on a metric ``BENCHMARK.METRIC``, or "" if the name looks right."""
    # An entry without a role ("") may evaluate, and a pretraining job may evaluate its checkpoints.
    if not {"", "evaluation", "pretraining"} & set(roles):
        return "none of these jobs is an evaluation"
    from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS  # deferred: few recipes get here

    benchmark, _, metric = name.rpartition(".")
    return _hint_at_typo(benchmark, [*BENCHMARKS, "heldout"], f".{metric}") if ":" not in benchmark else ""


def _hint_at_typo(word: str, known: Collection[str], suffix: str = "") -> str:
    close = [] if word in known else difflib.get_close_matches(word, known, n=1, cutoff=_TYPO_SIMILARITY)
    return f"did you mean {close[0] + suffix!r}?" if close else ""
