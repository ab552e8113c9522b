"""The limit on prompts without a reward, for reinforcement learning and for the final comparison."""

from tokenmill.errors import TrainingError

_MIN_COUNTED_PROMPTS = 100
"""``max_unscored_share`` refers to at least this many prompts, so that a few early ones end no job."""


def check_unscored(num_unscored: int, num_prompts: int, max_share: float, *, where: str) -> None:
    """Raise TrainingError if so many prompts lack a reward that the others may not represent the data."""
    if num_unscored > max_share * max(num_prompts, _MIN_COUNTED_PROMPTS):
        raise TrainingError(
            "too many prompts are left out, since one of their answers has no reward",
            where=where,
            expected=f"at most max_unscored_share = {max_share:g} of the prompts",
            got=f"{num_unscored:,} of {num_prompts:,}",
            fix="look for rows without an answer, reward functions that all return None, and failed "
            "episodes or a judge's refusals in the job's log; or continue with the other prompts: "
            "--set jobs.JOB.config.max_unscored_share=1",
        )
