"""Generated problems of reasoning-gym (arXiv:2505.24760), scored by their own verifiers."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from tokenmill.alignment.reinforcement.mixture.members import (
    KEY_COLUMN,
    NUMBER_COLUMN,
    LibraryAdapter,
    hash_task,
)
from tokenmill.alignment.reinforcement.mixture.policy_client import ask_policy, open_client
from tokenmill.alignment.reinforcement.multi_turn.agents import AgentEndpoint, AgentFunction
from tokenmill.errors import ConfigError
from tokenmill.native import optional
from tokenmill.values import check_range, unknown

__all__: list[str] = []

_EXTRA = "reasoning-gym"


@dataclass(frozen=True, kw_only=True)
class ReasoningGymAdapter(LibraryAdapter):
    """A data set of reasoning-gym: one question, one answer."""

    kind: Literal["reasoning_gym"] = "reasoning_gym"
    dataset: str
    """Its name, such as ``chain_sum``."""
    options: Mapping[str, Any] = field(default_factory=dict)
    """Its options, such as ``{max_digits: 2}``."""
    num_tasks: int = 2000
    """Problems that are generated."""
    seed: int = 0
    """Seed of the problems."""
    system_prompt: str = "default"
    """Name of one of the library's system prompts, which ask for the answer in ``<answer>`` tags. Empty:
    there is none, and the whole reply is the answer."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, "num_tasks", above=0, finite=True)
        if self.options.keys() & {"seed", "size"}:
            raise ConfigError(
                "the seed and the size are no options of the data set",
                where="options",
                fix="write seed and num_tasks beside dataset",
            )

    def _default_name(self) -> str:
        return self.dataset

    def check(self) -> None:
        """As ``LibraryAdapter.check``."""
        self._create_dataset()
        prompts = _import("utils").SYSTEM_PROMPTS
        if self.system_prompt and self.system_prompt not in prompts:
            raise unknown("system prompt", self.system_prompt, prompts, f"environment {self.label}")

    def _create_dataset(self) -> Any:
        factory = _import("factory")
        if self.dataset not in factory.DATASETS:
            raise unknown("data set", self.dataset, sorted(factory.DATASETS), f"environment {self.label}")
        try:
            return factory.create_dataset(self.dataset, seed=self.seed, size=self.num_tasks, **self.options)
        except (AssertionError, TypeError, ValueError) as error:
            known = factory.DATASETS[self.dataset][1].__dataclass_fields__.keys() - {"seed", "size"}
            raise self._refuse_options(error, f"its options are {', '.join(sorted(known))}") from error

    def list_tasks(self) -> Iterator[dict[str, Any]]:
        """As ``LibraryAdapter.list_tasks``."""
        dataset = self._create_dataset()
        opening = []
        if self.system_prompt:
            opening = [{"role": "system", "content": _import("utils").SYSTEM_PROMPTS[self.system_prompt]}]
        for number in range(self.num_tasks):
            entry = dataset[number]
            yield {
                "prompt": [*opening, {"role": "user", "content": entry["question"]}],
                "answer": entry["answer"] or "",
                KEY_COLUMN: hash_task(entry["question"]),
            }

    @contextlib.asynccontextmanager
    async def open(self) -> AsyncIterator[AgentFunction]:
        """As ``LibraryAdapter.open``."""
        dataset = self._create_dataset()
        # Some generators seed the module random, or keep state in their data set.
        generating = asyncio.Lock()

        async def play(row: dict[str, Any], endpoint: AgentEndpoint) -> float:
            # The entry is made again, since JSON would change the types in its metadata.
            async with generating:
                entry = await asyncio.to_thread(dataset.__getitem__, row[NUMBER_COLUMN])
            self._check_same_task(row, hash_task(entry["question"]))
            reply = (await ask_policy(client, endpoint, row["prompt"]))["content"] or ""
            answer = _import("utils").extract_answer(reply) if self.system_prompt else reply.strip()
            return float(await asyncio.to_thread(dataset.score_answer, answer, entry))

        async with open_client(_EXTRA) as client:
            yield play


def _import(module: str) -> Any:
    return optional(f"reasoning_gym.{module}", "an environment of reasoning-gym", _EXTRA)
