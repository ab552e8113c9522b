"""Run episodes: answers that span several turns, with tool calls or an agent.

``sampling`` uses this module when a job has an environment. Each episode runs as a function that asks the
policy for turns, and one loop samples the pending turns of all episodes together. Among the ranks that share
a model, only the first runs the episodes. It sends the turns and the results to the others.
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

_log = logging.getLogger("tokenmill.alignment")


def episodes_of(example: Example) -> Sequence[Episode | None]:
    """Return the episode of each of an example's answers. Each is None without an environment."""
    if COLUMN not in example.columns:
        return [None] * len(example.answers)
    return [Episode(**fields) for fields in example.columns[COLUMN]]


def list_episodes(examples: Sequence[Example]) -> list[Episode]:
    """Return the episodes of some examples; there are none without an environment."""
    return [episode for example in examples for episode in episodes_of(example) if episode]


def row_of(example: Example) -> Row:
    """Return the columns of the row that an example came from, without its episodes."""
    return {name: value for name, value in example.columns.items() if name != COLUMN}


def check_failures(config: EnvironmentConfig, episodes: Sequence[Episode], total: int) -> None:
    """Raise TrainingError, with the first cause, if too many of a batch's ``total`` episodes failed."""
    failed = [episode for episode in episodes if episode.failure]
    allowed = min(math.ceil(config.max_failed_share * total), total - 1)
    if not failed or len(failed) <= allowed:
        return
    failure = failed[0].failure
    prompt = f"prompt {failed[0].prompt[-1].get('content')!r:.80}"
    raise TrainingError(
        f"{len(failed)} of {total} episodes have failed; {failure['what']}",
        where=", ".join(filter(None, [failure.get("where"), prompt])),
        expected=f"at most {allowed} failures (set by environment.max_failed_share)",
        got=failure["got"],
        fix=failure["fix"],
    )


class Episodes:
    """Runs the episodes of an environment against the policy.

    Args:
        config: the environment.
        tokenizer: the policy's tokenizer.
        ranks: the ranks that share the model. They must all call ``serve`` together.
        max_new_tokens: the limit for all turns and tool results of an episode, or for one reply to an agent.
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
        """Like ``serve``, but for a whole batch, with a function that answers a list of turns at once."""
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
        """Run ``num_samples`` episodes for each row, and return one example per row.

        Args:
            rows: the columns of each row, by the row's name.
            num_samples: the number of episodes per row.
            seed: the seed of Python's ``random`` module.
            sampler: samples turns from the policy.
            max_tokens: for each row, the token limit of an agent's request plus its reply.
            total: the number of episodes in the whole batch, of which these may be only a part.

        Raises:
            TrainingError: these episodes alone exceed the batch's allowed failures, or the environment makes
                a prompt too long.
            ChatError: the chat template does not support tools.
        """
        config = self._config
        local_rows = rows if self._ranks.rank == 0 else {}
        with contextlib.ExitStack() as stack:
            builder = PlayBuilder(config, self._tokenizer, self._max_new_tokens, stack)
            plays = [
                builder.build(f"{name}/{number}", row, f"{seed}/{name}", max_tokens[name])
                for name, row in local_rows.items()
                for number in range(num_samples)
            ]
            with EpisodePool(plays, config.max_concurrent_episodes, is_lockstep=config.is_lockstep) as pool:
                self._sample(pool, sampler, total)
        results = [pool.results[number] for number in range(len(plays))]
        failures = [result.episode.failure for result in results if result.episode.failure]
        if failures:
            first = failures[0]
            cause = TrainingError(
                first["what"], where=first.get("where", ""), got=first["got"], fix=first["fix"]
            )
            _log.warning(
                "%d episodes failed, so their prompts are left out of this batch; %s", len(failures), cause
            )
        groups = [results[start : start + num_samples] for start in range(0, len(results), num_samples)]
        examples: list[Example] = self._shared(
            [join_group(group, self._tokenizer.end_id) for group in groups]
        )
        return examples

    def _sample(self, pool: EpisodePool, sampler: Sampler, total: int) -> None:
        """Sample turns on all ranks until the first rank has finished its last episode."""

        def check() -> None:
            check_failures(self._config, [result.episode for result in pool.results.values()], total)

        num_pending = 0
        while True:
            local_turns = [] if pool.is_done else pool.take(is_idle=not num_pending, check=check)
            is_done, new_turns = self._shared((pool.is_done, [tuple(turn) for turn in local_turns]))
            if is_done:
                return
            num_pending += len(new_turns)
            answers = sampler.advance([Turn(*fields) for fields in new_turns]) if num_pending else {}
            num_pending -= len(answers)
            if self._ranks.rank == 0:
                pool.deliver(answers)

    def _shared(self, value: Any) -> Any:
        """Return the first rank's ``value`` on all ranks."""
        return gather_objects(value, self._ranks)[0]


class _Batches:
    """A ``Sampler`` that completes all new turns in a single call."""

    def __init__(self, generate: Callable[[Sequence[Turn]], Sequence[Sequence[Answer]]]) -> None:
        self._generate = generate

    def advance(self, new: Sequence[Turn]) -> dict[str, Answer]:
        return {turn.name: answer for turn, [answer] in zip(new, self._generate(new), strict=True)}
