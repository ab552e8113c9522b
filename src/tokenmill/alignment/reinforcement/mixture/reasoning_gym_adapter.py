"""The ``reasoning_gym`` kind of environment in a reinforcement-learning mixture.

reasoning-gym (arXiv:2505.24760) generates problems procedurally, and scores answers with its own verifiers.
The job in ``mixture.tasks`` calls this adapter to list the problems, and the training job calls it to play
episodes. Generation and scoring run in a child process (see ``reasoning_gym_process``).
"""

import asyncio
import contextlib
import functools
import importlib.metadata
import inspect
import json
import logging
import re
import sys
from collections.abc import AsyncIterator, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self

from tokenmill.alignment.reinforcement.mixture.members import (
    KEY_COLUMN,
    NUMBER_COLUMN,
    LibraryAdapter,
    hash_task,
)
from tokenmill.alignment.reinforcement.mixture.policy_client import ask_policy, open_client
from tokenmill.alignment.reinforcement.mixture.reasoning_gym_process import (
    EXTRA,
    DatasetProcess,
    import_library,
)
from tokenmill.alignment.reinforcement.multi_turn.agents import AgentEndpoint, AgentFunction
from tokenmill.config.values import check_range, plain, unknown
from tokenmill.errors import ConfigError, TrainingError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import NUM_SMOKE_TASKS

# Matches calls that evaluate text: the built-in eval and exec, and SymPy's parse_expr and sympify.
_RUNS_CODE = re.compile(r"(?<![\w.])(eval|exec)\(|\b(parse_expr|sympify)\(")
_NEVER_RUN_ANSWERS = {
    "0.1.25": (
        "reasoning_gym.arithmetic.basic_arithmetic",
        "reasoning_gym.arithmetic.bitwise_arithmetic",
        "reasoning_gym.algorithmic.number_sorting",
        "reasoning_gym.logic.propositional_logic",
    )
}
"""Modules that match ``_RUNS_CODE`` but do not run the model's answers, by release of reasoning-gym.

They evaluate only text that they generated themselves, or define a parser with a matching name.
"""
_log = logging.getLogger("tokenmill.alignment")


@dataclass(frozen=True, kw_only=True)
class ReasoningGymAdapter(LibraryAdapter):
    """A data set of reasoning-gym. Each episode is one question and one answer."""

    kind: Literal["reasoning_gym"] = "reasoning_gym"
    dataset: str
    """Name of the data set in reasoning-gym, such as ``chain_sum``."""
    options: Mapping[str, Any] = field(default_factory=dict)
    """Options of the data set, such as ``{max_digits: 2}``."""
    num_tasks: int = 2000
    """Number of problems to generate."""
    seed: int = 0
    """Random seed from which the problems are generated."""
    system_prompt: str = "default"
    """Name of one of reasoning-gym's system prompts, which ask for the answer in ``<answer>`` tags.

    If empty, no system prompt is used and the whole reply counts as the answer.
    """
    allow_code: bool = False
    """Accept a data set whose verifier may evaluate the answer as Python, with the job's permissions."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, "num_tasks", above=0, finite=True)
        if self.options.keys() & {"seed", "size"}:
            raise ConfigError(
                "seed and size cannot be set among the options of the data set",
                where="options",
                fix="set `seed` and `num_tasks` next to `dataset`, not inside `options`",
            )

    def _default_name(self) -> str:
        return self.dataset

    def check(self) -> None:
        """Raise a TokenmillError if reasoning-gym is missing or rejects this configuration.

        A data set whose verifier may run the model's answers is refused unless ``allow_code`` is set.
        """
        factory = import_library("factory")
        where = f"environment {self.label}"
        if self.dataset not in factory.DATASETS:
            raise unknown("data set", self.dataset, sorted(factory.DATASETS), where)
        _, config_class = factory.DATASETS[self.dataset]
        try:
            dataset = factory.create_dataset(**self._arguments())
        except (AssertionError, TypeError, ValueError) as error:
            known = config_class.__dataclass_fields__.keys() - {"seed", "size"}
            raise self._refuse_options(error, f"its options are {', '.join(sorted(known))}") from error
        prompts = import_library("utils").SYSTEM_PROMPTS
        if self.system_prompt and self.system_prompt not in prompts:
            raise unknown("system prompt", self.system_prompt, prompts, where)
        if not self.allow_code and _may_run_code(dataset):
            raise ConfigError(
                f"the verifier of {self.dataset} may run the model's answers as Python, without a sandbox",
                where=where,
                fix="if it is safe for this job to run arbitrary code (in a container), add allow_code: true",
            )

    def _arguments(self) -> dict[str, Any]:
        """Return the keyword arguments for reasoning-gym's ``create_dataset``."""
        return {"name": self.dataset, "seed": self.seed, "size": self.num_tasks, **plain(self.options)}

    def list_tasks(self) -> Iterator[dict[str, Any]]:
        """Yield a row with the prompt, the reference answer and the key of each generated problem."""
        system_messages = []
        if self.system_prompt:
            system_messages = [
                {"role": "system", "content": import_library("utils").SYSTEM_PROMPTS[self.system_prompt]}
            ]
        process = _find_process(json.dumps(self._arguments()))
        for number in range(self.num_tasks):
            entry = process.ask({"number": number})
            yield {
                "prompt": [*system_messages, {"role": "user", "content": entry["question"]}],
                "answer": entry["answer"] or "",
                KEY_COLUMN: hash_task(entry["question"]),
            }

    @contextlib.asynccontextmanager
    async def open(self) -> AsyncIterator[AgentFunction]:
        """Start the data set's child process, and yield the function that plays one episode."""
        process = _find_process(json.dumps(self._arguments()))
        extract_answer = import_library("utils").extract_answer
        errors: list[str] = []

        async def ask(**request: Any) -> dict[str, Any]:
            return await asyncio.wrap_future(thread.submit(process.ask, request))

        async def play(row: dict[str, Any], endpoint: AgentEndpoint) -> float:
            # The entry is generated again, since JSON would change the types in its metadata.
            entry = await ask(number=row[NUMBER_COLUMN])
            self._check_same_task(row, hash_task(entry["question"]))
            reply = (await ask_policy(client, endpoint, row["prompt"]))["content"] or ""
            answer = extract_answer(reply) if self.system_prompt else reply.strip()
            result = await ask(number=row[NUMBER_COLUMN], answer=answer)
            if "error" in result:
                # Verifiers raise for malformed answers, which are wrong. One that also fails for the right
                # answer says nothing about this one.
                if entry["answer"] is not None:
                    self._check_verifier(await ask(number=row[NUMBER_COLUMN], answer=entry["answer"]))
                errors.append(f"{result['error']} for {answer!r:.80}")
            return float(result["score"])

        # Requests to the child process block, so they run in a thread outside the event loop.
        thread = ThreadPoolExecutor(1)
        try:
            # Start the child now, so that its startup does not count towards an episode's time limit.
            await ask(number=0)
            async with open_client(EXTRA) as client:
                yield play
        finally:
            thread.shutdown(wait=False, cancel_futures=True)
        if errors:
            _log.info(
                "%s: %d answers are malformed and earn 0, such as %s", self.label, len(errors), errors[0]
            )

    def _check_verifier(self, result: Mapping[str, Any]) -> None:
        """Raise TrainingError, which fails the episode, if the right answer's ``result`` is an error."""
        if "error" in result:
            raise TrainingError(
                f"the verifier of {self.label} fails even for the right answer",
                got=result["error"],
                fix="change the data set's options, or choose another data set",
            )

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for few problems."""
        return replace(self, num_tasks=min(self.num_tasks, NUM_SMOKE_TASKS))


@functools.cache
def _find_process(arguments: str) -> DatasetProcess:
    """Return the child process for the JSON-encoded ``arguments`` of a data set.

    The process is reused across batches, because importing reasoning-gym takes seconds.
    """
    return DatasetProcess(json.loads(arguments))


def _may_run_code(dataset: Any) -> bool:
    """Return whether the source of a data set's module has a call that may evaluate text as code.

    For a composite data set, the modules of its parts are searched too.
    """
    parts = [dataset, *getattr(dataset, "datasets", {}).values()]
    harmless = _NEVER_RUN_ANSWERS.get(importlib.metadata.version("reasoning-gym"), ())
    modules = {type(part).__module__ for part in parts}.difference(harmless)
    return any(_RUNS_CODE.search(inspect.getsource(sys.modules[name])) for name in modules)
