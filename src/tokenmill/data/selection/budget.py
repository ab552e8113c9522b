"""Choose the number of copies for each quality bucket, so that they fill a token budget.

``buckets.run_plan`` calls this module. Dolma 3 maps the quality percentile to copies by a rising curve, with
at most seven copies and none for the lowest 40 % (Olmo 3, arXiv 2512.13961). The curve here is this project's
own: a ramp of fixed slope, which is shifted by bisection until the budget is met. A small budget therefore
takes only the best buckets.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from tokenmill.config.values import added, check_range, unknown
from tokenmill.data.selection.upsample import MAX_COPIES, CopiesStep, check_steps
from tokenmill.errors import ConfigError

_MAX_BUCKETS = 1000
_BISECTIONS = 100
_SLACK = 1e-6
"""Tolerance for rounding errors in a sum of shares."""


@dataclass(frozen=True, kw_only=True)
class BucketPlanConfig:
    """Options of the job that chooses the quality buckets and how often each is repeated."""

    num_buckets: int = 20
    """Number of equal-sized buckets in each group. Bucket 0 has the worst documents."""
    equal_in: Literal["tokens", "documents"] = "tokens"
    """Whether the buckets have equal numbers of tokens or of documents."""
    drop_share: float = 0.0
    """Share of the worst data to drop. It must amount to a whole number of buckets."""
    budget_tokens: int = 0
    """Number of tokens to write, including copies.

    With 0 there is no budget, and each bucket is written once, or as often as ``copies`` says.
    """
    max_copies: int = 7
    """Maximum number of times that a document is written."""
    copies: tuple[float, ...] = ()
    """Number of copies for each bucket, from worst to best. A budget scales these numbers.

    If it is empty and there is a budget, the copies rise linearly with the bucket.
    """
    steps: tuple[CopiesStep, ...] = added(())
    """Copies by thresholds on the score itself, such as ``cluster_size``, instead of by percentile.

    A budget scales the copies. Documents below the first step are dropped.
    """
    group_shares: Mapping[str, float] | None = added(None)
    """The share of the written tokens for each value of the score's ``group_key``, such as a topic.

    Unlisted groups divide the remaining share in proportion to their size. Without a budget, the total is as
    large as it can be without extra copies.
    """

    def __post_init__(self) -> None:
        check_range(self, "num_buckets", at_least=1, at_most=_MAX_BUCKETS)
        check_range(self, "drop_share", at_least=0, below=1)
        check_range(self, "budget_tokens", at_least=0)
        check_range(self, "max_copies", at_least=1, at_most=MAX_COPIES)
        num_dropped_buckets = self.drop_share * self.num_buckets
        # A budget scales the copies, so they may then be larger than ``max_copies``.
        limit = MAX_COPIES if self.budget_tokens else self.max_copies
        shares = (self.group_shares or {}).values()
        # For each field, whether it is valid, and what is expected of it.
        checks = {
            "drop_share": (
                abs(num_dropped_buckets - round(num_dropped_buckets)) < 1e-9,
                f"a multiple of 1 / num_buckets (1/{self.num_buckets}), below 1",
            ),
            "copies": (
                len(self.copies) in (0, self.num_buckets) and all(0 <= n <= limit for n in self.copies),
                f"{self.num_buckets} numbers (num_buckets) from 0 to {limit} (max_copies), or none",
            ),
            "group_shares": (
                all(share >= 0 for share in shares) and sum(shares) <= 1 + _SLACK,
                "shares of 0 or more that add up to at most 1",
            ),
        }
        if self.steps:  # the steps replace the percentile buckets, and so two of the checks
            check_steps(self.steps, "steps")
            checks["drop_share"] = (not self.drop_share, "0 if `steps` is set; give a step 0 copies instead")
            checks["copies"] = (not self.copies, "an empty list if `steps` is set")
            most_copies = max(step.copies for step in self.steps)
            checks["steps"] = (0 < most_copies <= limit, f"copies of at most {limit} (max_copies), not all 0")
        for name, (is_valid, expected) in checks.items():
            if not is_valid:
                got = str(getattr(self, name))
                raise ConfigError(f"{name} is out of range", where=name, expected=expected, got=got)


def copies_by_bucket(tokens: NDArray[np.float64], config: BucketPlanConfig, job: str) -> NDArray[np.float64]:
    """Return the mean number of copies for each bucket, given each bucket's number of tokens.

    >>> config = BucketPlanConfig(num_buckets=4, max_copies=4, budget_tokens=300)
    >>> copies_by_bucket(np.full(4, 100.0), config, "plan").round(6).tolist()
    [0.0, 0.0, 1.0, 2.0]

    Raises:
        ConfigError: the corpus is too small for the budget. The suggested fix names ``job``.
    """
    ranks, weights = _ranks_and_weights(config)
    if not config.budget_tokens:
        return weights
    copy_limits = np.where(weights > 0, float(config.max_copies), 0.0)
    available = round(float(tokens @ copy_limits))
    if config.budget_tokens > available:
        raise ConfigError(
            "the corpus has too few tokens to fill the token budget",
            where=f"{job}: budget_tokens",
            expected=f"at most {available:,} tokens: {tokens[weights > 0].sum():,.0f} in the buckets that "
            f"are kept, each used up to {config.max_copies} times",
            got=f"{config.budget_tokens:,}",
            fix=f"--set jobs.{job}.config.budget_tokens={available}, or a larger max_copies, a smaller "
            "drop_share, or more documents",
        )

    def curve(level: float) -> NDArray[np.float64]:
        """Return the copies per bucket, rising from none at level 0 to the maximum at level 1."""
        if config.copies or config.steps:  # scale the configured copies
            shape = level * weights / weights[weights > 0].min()
        else:  # shift a ramp that rises with the bucket's rank
            shape = ranks / ranks[-1] + 2 * level - 1
        return np.asarray(np.clip(shape * config.max_copies, 0, copy_limits), np.float64)

    # Bisect for the lowest level that meets the budget.
    low = 0.0
    high = 1.0
    for _ in range(_BISECTIONS):
        middle = (low + high) / 2
        if tokens @ curve(middle) < config.budget_tokens:
            low = middle
        else:
            high = middle
    return curve(high)


def _ranks_and_weights(config: BucketPlanConfig) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
    """Return each bucket's rank, and its number of copies if there were no budget.

    The worst bucket that is kept has rank 1, and dropped buckets have lower ranks.
    """
    if config.steps:
        return np.arange(len(config.steps) + 1), np.array([0.0, *(step.copies for step in config.steps)])
    ranks = np.arange(config.num_buckets) - round(config.drop_share * config.num_buckets) + 1
    return ranks, np.array(config.copies or [1.0] * config.num_buckets) * (ranks > 0)


def copies_by_group(
    tokens: Mapping[str, NDArray[np.float64]], config: BucketPlanConfig, job: str
) -> dict[str, NDArray[np.float64]]:
    """Return the mean number of copies for each bucket of each group.

    All groups get the same copies unless ``group_shares`` is set.

    >>> config = BucketPlanConfig(num_buckets=1, budget_tokens=400, group_shares={"a": 0.75})
    >>> found = copies_by_group({"a": np.array([100.0]), "b": np.array([200.0])}, config, "plan")
    >>> {name: copies.round(6).item() for name, copies in found.items()}
    {'a': 3.0, 'b': 0.5}

    Raises:
        ConfigError: the shares name an unknown group, or a group is too small for its share of the budget.
    """
    if not config.group_shares:
        total_tokens = np.sum(list(tokens.values()), axis=0)
        return dict.fromkeys(tokens, copies_by_bucket(total_tokens, config, job))
    _, weights = _ranks_and_weights(config)
    is_kept = weights > 0
    shares = _all_shares(tokens, config.group_shares, f"jobs.{job}.config.group_shares")
    copy_limits = is_kept * float(config.max_copies) if config.budget_tokens else weights

    # For each group, find the largest total budget of which it can still fill its share. The scarcest group
    # limits the budget, and sets it if none is configured.
    max_budgets = {name: float(tokens[name] @ copy_limits) / share for name, share in shares.items() if share}
    scarcest = min(max_budgets, key=max_budgets.__getitem__)
    max_budget = max_budgets[scarcest]
    budget = config.budget_tokens or max(1.0, max_budget)
    if budget > max_budget * (1 + 1e-12):
        kept_tokens = float(tokens[scarcest] @ is_kept)
        raise ConfigError(
            "a group has too few tokens for its share of the budget",
            where=f"jobs.{job}.config.group_shares, {scarcest or '(none)'}",
            expected=f"{budget * shares[scarcest]:,.0f} tokens: {shares[scarcest]:.1%} of the budget",
            got=f"{kept_tokens:,.0f} in the buckets that are kept, each used up to {config.max_copies} times",
            fix=f"--set jobs.{job}.config.budget_tokens={int(max_budget)}, or a smaller share, or a "
            "larger max_copies",
        )

    # Fill each group's part of the budget on its own.
    if not config.budget_tokens:  # allow no more copies than the config has asked for
        config = replace(config, max_copies=max(1, int(np.ceil(copy_limits.max()))))
    copies = {}
    for name, share in shares.items():
        group_budget = int(budget * share)
        if group_budget:
            copies[name] = copies_by_bucket(tokens[name], replace(config, budget_tokens=group_budget), job)
        else:
            copies[name] = 0 * weights
    return copies


def _all_shares(
    tokens: Mapping[str, NDArray[np.float64]], wanted: Mapping[str, float], where: str
) -> dict[str, float]:
    """Return the share of every group. Unlisted groups divide the remainder in proportion to their size."""
    # YAML parses a topic's number as an int.
    listed_shares = {str(name): share for name, share in wanted.items()}
    for name in listed_shares:
        if name not in tokens:
            raise unknown("group", name, filter(None, tokens), f"{where}, values of score.group_key")
    unlisted_sizes = {
        name: float(group_tokens.sum()) for name, group_tokens in tokens.items() if name not in listed_shares
    }
    listed_total = sum(listed_shares.values())
    remaining_share = 1 - listed_total if listed_total < 1 - _SLACK else 0.0
    if remaining_share and not unlisted_sizes:
        raise ConfigError(
            "the shares of all groups do not add up to 1",
            where=where,
            expected="1",
            got=f"{1 - remaining_share:g}",
            fix="omit one group from the list, so that it gets the remaining share",
        )
    unlisted_total = sum(unlisted_sizes.values())
    return listed_shares | {
        name: remaining_share * size / unlisted_total for name, size in unlisted_sizes.items()
    }
