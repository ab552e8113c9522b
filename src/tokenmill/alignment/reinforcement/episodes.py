"""Answers of several turns. Every episode is a function that drives the policy, and one loop samples for all.

Of the ranks that share a model the first one runs the episodes, and the others get its turns and results.
"""

import contextlib
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.reinforcement.environments import EnvironmentConfig
from tokenmill.alignment.reinforcement.multi_turn.episode_pool import EpisodePool, Sampler, Turn
from tokenmill.alignment.reinforcement.multi_turn.plays import PlayBuilder
from tokenmill.alignment.reinforcement.multi_turn.trajectories import COLUMN, Episode, Row, join_group
from tokenmill.errors import TrainingError
from tokenmill.parallel.collectives import Group, gather_objects
from tokenmill.tokens.tokenizer import Tokenizer

__all__ = ["Episode", "Episodes", "Turn", "episodes_of", "row_of"]

_log = logging.getLogger("tokenmill.alignment")


def episodes_of(example: Example) -> Sequence[Episode | None]:
    """For each answer its episode; None without an environment."""
    if COLUMN not in example.columns:
        return [None] * len(example.answers)
    return [Episode(**each) for each in example.columns[COLUMN]]


def list_episodes(examples: Sequence[Example]) -> list[Episode]:
    """Return the episodes of some examples; there are none without an environment."""
    return [each for example in examples for each in episodes_of(example) if each]


def row_of(example: Example) -> Row:
    """Columns of an example's row."""
    return {name: value for name, value in example.columns.items() if name != COLUMN}


def check_failures(config: EnvironmentConfig, episodes: Sequence[Episode], total: int) -> None:
    """Raise TrainingError with the first cause if too many have failed of a batch of ``total`` episodes."""
    failed = [each for each in episodes if each.failure]
    allowed = min(math.ceil(config.max_failed_share * total), total - 1)
    if not failed or len(failed) <= allowed:
        return
    failure = failed[0].failure
    prompt = f"prompt {failed[0].prompt[-1].get('content')!r:.80}"
    raise TrainingError(
        f"{len(failed)} of {total} episodes have failed; {failure['what']}",
        where=", ".join(filter(None, [failure.get("where"), prompt])),
        expected=f"at most {allowed} failures, by environment.max_failed_share",
        got=failure["got"],
        fix=failure["fix"],
    )


class Episodes:
    """Runs episodes.

    Args:
        config: the environment.
        tokenizer: that of the policy.
        ranks: those that share the model; they call ``serve`` alike.
        max_new_tokens: limit of all turns and results of an episode with tools, or of one reply to an agent.
    """

    def __init__(
        self, config: EnvironmentConfig, tokenizer: Tokenizer, ranks: Group, max_new_tokens: int
    ) -> None:
        self._config = config
        self._tokenizer = tokenizer
        self._ranks = ranks
        self._max_new_tokens = max_new_tokens

    def run(
        self,
        rows: Mapping[str, Row],
        num_samples: int,
        seed: int,
        generate: Callable[[Sequence[Turn]], Sequence[Sequence[Answer]]],
    ) -> list[Example]:
        """As ``serve``, for a whole batch and a function that gives one answer for each of some turns."""
        max_tokens = dict.fromkeys(rows, self._config.max_added_tokens + self._max_new_tokens)
        return self.serve(rows, num_samples, seed, _Batches(generate), max_tokens, len(rows) * num_samples)

    def serve(
        self,
        rows: Mapping[str, Row],
        num_samples: int,
        seed: int,
        sampler: Sampler,
        max_tokens: Mapping[str, int],
        total: int,
    ) -> list[Example]:
        """Return an example for each row, given by its name.

        Args:
            rows: their columns.
            num_samples: episodes of each.
            seed: of the module ``random``.
            sampler: the policy.
            max_tokens: for each row the limit of an agent's request with its reply.
            total: episodes of the whole batch, of which these may be a part.

        Raises:
            TrainingError: these episodes alone fail too often, or the environment makes a prompt too long.
            ChatError: the chat template has no tools.
        """
        config = self._config
        own = rows if self._ranks.rank == 0 else {}
        with contextlib.ExitStack() as stack:
            builder = PlayBuilder(config, self._tokenizer, self._max_new_tokens, stack)
            plays = [
                builder.build(f"{name}/{number}", row, f"{seed}/{name}", max_tokens[name])
                for name, row in own.items()
                for number in range(num_samples)
            ]
            with EpisodePool(plays, config.max_concurrent_episodes, is_lockstep=config.is_lockstep) as pool:
                self._sample(pool, sampler, total)
        found = [pool.results[number] for number in range(len(plays))]
        if failures := [each.episode.failure for each in found if each.episode.failure]:
            first = failures[0]
            cause = TrainingError(
                first["what"], where=first.get("where", ""), got=first["got"], fix=first["fix"]
            )
            _log.warning(
                "%d episodes are left out, with the others of their prompts; %s", len(failures), cause
            )
        groups = [found[start : start + num_samples] for start in range(0, len(found), num_samples)]
        examples: list[Example] = self._shared([join_group(each, self._tokenizer.end_id) for each in groups])
        return examples

    def _sample(self, pool: EpisodePool, sampler: Sampler, total: int) -> None:
        """The sampling loop, which ends with the last episode of the first rank."""

        def check() -> None:
            check_failures(self._config, [each.episode for each in pool.results.values()], total)

        num_open = 0
        while True:
            own = [] if pool.is_done else pool.take(is_idle=not num_open, check=check)
            is_done, new = self._shared((pool.is_done, [tuple(turn) for turn in own]))
            if is_done:
                return
            num_open += len(new)
            answers = sampler.advance([Turn(*each) for each in new]) if num_open else {}
            num_open -= len(answers)
            if self._ranks.rank == 0:
                pool.deliver(answers)

    def _shared(self, value: Any) -> Any:
        return gather_objects(value, self._ranks)[0]


class _Batches:
    """A sampler that completes its turns at once."""

    def __init__(self, generate: Callable[[Sequence[Turn]], Sequence[Sequence[Answer]]]) -> None:
        self._generate = generate

    def advance(self, new: Sequence[Turn]) -> dict[str, Answer]:
        return {turn.name: answer for turn, [answer] in zip(new, self._generate(new), strict=True)}
