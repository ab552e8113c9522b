"""Limits with which the jobs of an lm-eval evaluation use only a part of a folder of requests."""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Self

from tokenmill.config.values import added, check_range
from tokenmill.evaluation.harness.folder import GENERATE, HarnessItem, HarnessRequest
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import NUM_SMOKE_ITEMS, NUM_SMOKE_NEW_TOKENS, lower_limit


@dataclass(frozen=True, kw_only=True)
class RequestLimits:
    """The limits of both jobs.

    ``HarnessConfig`` has similar options, but is in no job's config: it acts when the requests are written.
    """

    max_items: int = added(0)
    """Use only the first N items of each task. 0 uses all items. Give both jobs the same value."""
    max_new_tokens: int = added(0)
    """Maximum number of tokens in an answer. 0 keeps the requests' limits. Give both jobs the same value."""

    def __post_init__(self) -> None:
        check_range(self, "max_items", "max_new_tokens", at_least=0)

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for short answers to a few items of each task."""
        return replace(
            self,
            max_items=lower_limit(self.max_items, NUM_SMOKE_ITEMS),
            max_new_tokens=lower_limit(self.max_new_tokens, NUM_SMOKE_NEW_TOKENS),
        )

    def limit_items(self, items: Iterable[HarnessItem]) -> Iterator[HarnessItem]:
        """Yield the first items of each task, with the lowered limit in their generation requests."""
        counts = Counter[str]()
        for item in items:
            counts[item.task] += 1
            if not self.max_items or counts[item.task] <= self.max_items:
                yield replace(item, requests=[self._limit_request(request) for request in item.requests])

    def _limit_request(self, request: HarnessRequest) -> HarnessRequest:
        if not self.max_new_tokens or request["type"] != GENERATE:
            return request
        limit = min(request["options"]["max_new_tokens"], self.max_new_tokens)
        return {**request, "options": {**request["options"], "max_new_tokens": limit, "is_limit_fixed": True}}
