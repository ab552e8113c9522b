"""Answers sampled from a policy, as token ids with their log-probabilities: no text is tokenized again."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

import torch

from tokenmill.alignment.configs import SamplingOptions
from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.reinforcement.environments import EnvironmentConfig, max_added_tokens
from tokenmill.alignment.reinforcement.episodes import Episodes, check_failures, list_episodes
from tokenmill.alignment.reinforcement.multi_turn.episode_pool import Sampler, Turn
from tokenmill.alignment.weights import merged_weights
from tokenmill.errors import ConfigError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher, SequenceState, TextRequest
from tokenmill.inference.generation.offline import sample_requests
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.kernels.checking.fast_paths import turned_off
from tokenmill.models.dtypes import dtype_name
from tokenmill.models.parameters import fill_buffers
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.collectives import Group, alone, gather_objects
from tokenmill.parallel.parts import divide
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.parallel_config import ParallelConfig

__all__ = ["SampleRequest", "check_sampling", "sample", "with_answers"]

_STEPS_PER_POLL = 4
"""Forward passes between two checks for new turns, each of which is a collective of the model's ranks."""


@dataclass(frozen=True, kw_only=True)
class SampleRequest:
    """Answers that are wanted. There is no top-k or top-p: samples must follow the policy."""

    name: str
    """Seeds the draws, with ``seed`` and the numbers of prompt and answer."""
    seed: int
    prompts: Sequence[Sequence[int]]
    num_samples: int
    max_new_tokens: int
    temperature: float
    stop_ids: Sequence[int]
    environment: EnvironmentConfig | None = None
    """Makes an answer an episode of several turns."""
    rows: Sequence[Mapping[str, Any]] = ()
    """Columns of each prompt, for the environment."""

    @classmethod
    def of(
        cls,
        options: SamplingOptions,
        name: str,
        prompts: Sequence[Example],
        tokenizer: Tokenizer,
        environment: EnvironmentConfig | None = None,
    ) -> Self:
        """The request for some prompts."""
        return cls(
            name=name,
            seed=options.seed,
            prompts=[each.prompt for each in prompts],
            num_samples=options.num_samples,
            max_new_tokens=options.max_new_tokens,
            temperature=options.temperature,
            stop_ids=tokenizer.special.stop_ids,
            environment=environment,
            rows=[each.columns for each in prompts] if environment else (),
        )

    def list_turns(self, numbers: range) -> list[Turn]:
        """Return the prompts with these numbers as single turns."""
        return [Turn(f"{self.name}/{n}", self.prompts[n], self.max_new_tokens) for n in numbers]

    def find_max_tokens(self, number: int) -> int:
        """Return the greatest length of a sequence that answers a prompt."""
        return len(self.prompts[number]) + max_added_tokens(self.environment) + self.max_new_tokens

    def check_episodes(self, examples: Sequence[Example]) -> None:
        """Raise TrainingError if too many episodes of some examples have failed."""
        if self.environment:
            episodes = list_episodes(examples)
            check_failures(self.environment, episodes, len(episodes))


def can_sample(parallel: ParallelConfig) -> bool:
    """True if ranks that are divided so can sample."""
    return parallel.ep == parallel.chunks_per_rank == 1


def check_sampling(parallel: ParallelConfig, fix: str) -> None:
    """Refuse ranks that cannot sample; raises ConfigError."""
    if not can_sample(parallel):
        raise ConfigError(
            "expert parallel ranks and interleaved pipelines cannot sample answers",
            where="parallel",
            expected="ep 1 and chunks_per_rank 1",
            got=f"ep {parallel.ep}, chunks_per_rank {parallel.chunks_per_rank}",
            fix=fix,
        )


def sample_part(
    model: Transformer,
    request: SampleRequest,
    part: int,
    num_parts: int,
    *,
    cache_tokens: int = 0,
    tokenizer: Tokenizer | None = None,
) -> list[Example]:
    """A part of the prompts with their answers, which include the token that ended them.

    ``cache_tokens`` bounds the KV cache, unless one sequence is longer; 0: the engine's default. An
    environment needs the ``tokenizer``.
    """
    numbers = range(*divide(len(request.prompts), num_parts, part))
    if not numbers:
        return []
    if not request.environment:
        return _answer_once(model, request, request.list_turns(numbers), cache_tokens)
    lengths = [request.find_max_tokens(number) for number in numbers]
    seq_len = min(max(lengths), model.config.learned_positions or max(lengths))
    needed = request.num_samples * sum(length + PAGE_SIZE for length in lengths)
    cache_range = (seq_len + PAGE_SIZE, min(cache_tokens or needed, needed))
    with Batcher(_build_engine(model, seq_len), cache_range=cache_range) as batcher:
        sampler = _EngineSampler(batcher, request)
        return run_episodes(sampler, request, numbers, tokenizer, model.layout.model, seq_len)


def run_episodes(
    sampler: Sampler,
    request: SampleRequest,
    numbers: range,
    tokenizer: Tokenizer | None,
    ranks: Group,
    seq_len: int,
) -> list[Example]:
    """Return the episodes of the prompts with these numbers, on all ``ranks`` that share the model.

    ``seq_len`` is the length of the sampler's longest sequence.
    """
    assert tokenizer is not None
    assert request.environment is not None
    episodes = Episodes(request.environment, tokenizer, ranks, request.max_new_tokens)
    rows = {f"{request.name}/{n}": request.rows[n] for n in numbers}
    max_tokens = {f"{request.name}/{n}": min(request.find_max_tokens(n), seq_len) for n in numbers}
    total = len(request.prompts) * request.num_samples
    return episodes.serve(rows, request.num_samples, request.seed, sampler, max_tokens, total)


class _EngineSampler:
    """Turns in continuous batching; the prefix cache spares a turn the prefill of the earlier ones."""

    def __init__(self, batcher: Batcher, request: SampleRequest) -> None:
        self._batcher = batcher
        self._request = request
        self._names: dict[SequenceState, str] = {}

    def advance(self, new: Sequence[Turn]) -> dict[str, Answer]:
        for turn in new:
            _check_length(self._batcher.engine.model, turn)
            # It is the turn's first and only sample, as ``sample_requests`` names it.
            text = _build_request(self._request, turn._replace(name=f"{turn.name}/0"))
            self._names[self._batcher.add(text)] = turn.name
        for _ in range(_STEPS_PER_POLL):
            if finished := [each for each in self._batcher.step() if each.finish_reason]:
                return {self._names.pop(each): _read_answer(each) for each in finished}
        return {}


def _answer_once(
    model: Transformer, request: SampleRequest, turns: Sequence[Turn], cache_tokens: int
) -> list[Example]:
    longest = max(turns, key=lambda turn: len(turn.ids))
    _check_length(model, longest)
    engine = _build_engine(model, len(longest.ids) + longest.max_new_tokens)
    requests = [_build_request(request, turn) for turn in turns]
    groups = dict(sample_requests(engine, requests, request.num_samples, cache_tokens=cache_tokens))
    return [
        Example(tuple(turn.ids), [_read_answer(each) for each in groups[index]])
        for index, turn in enumerate(turns)
    ]


def _check_length(model: Transformer, turn: Turn) -> None:
    seq_len = len(turn.ids) + turn.max_new_tokens
    model.config.check_seq_len(seq_len, where="a prompt and max_new_tokens", fix="lower max_new_tokens")


def _build_request(request: SampleRequest, turn: Turn) -> TextRequest:
    return TextRequest(
        name=turn.name,
        ids=tuple(turn.ids),
        max_new_tokens=turn.max_new_tokens,
        sampling=SamplingConfig(temperature=request.temperature, seed=request.seed),
        is_over=lambda ids: ids[-1] in request.stop_ids,
        num_top=0,
        score_temperature=request.temperature or 1.0,  # greedy answers have the model's own scores
    )


def _read_answer(sequence: SequenceState) -> Answer:
    return Answer(sequence.ids, logprobs=[score.logprob for score in sequence.scores])


def sample(policy: ExampleModel, request: SampleRequest, tokenizer: Tokenizer | None = None) -> list[Example]:
    """All prompts with their answers, on all ranks; data and context parallel ranks divide the prompts.

    The engine reads the memory of the weights that learn. Adapters are merged into a copy for the time.
    """
    writers = policy.layout.data
    engine = build_policy_engine(policy)
    with turned_off(policy.sampler_check.run(engine, policy.layout.everyone)):
        mine = sample_part(
            engine.model,
            request,
            writers.rank,
            writers.size,
            cache_tokens=policy.cache_tokens,
            tokenizer=tokenizer,
        )
    examples = [example for part in gather_objects(mine, writers) for example in part]
    request.check_episodes(examples)
    return examples


def build_policy_engine(policy: ExampleModel) -> Engine:
    """Return an engine with the present weights of a policy. A collective."""
    [chunk] = policy.chunks
    layout = replace(policy.layout, cp=alone(policy.device), sequence_parallel=False)
    with torch.device("meta"):
        view = Transformer(policy.config, layout, chunk.chunk)
    if chunk.head is None:
        view.head = None
    fill_buffers(view, policy.device)
    view.load_state_dict({name: values for name, values, _ in merged_weights(chunk)}, assign=True)
    return _build_engine(view)


def _build_engine(model: Transformer, seq_len: int = 0) -> Engine:
    """Build an engine without a check of its own: there is one for each request, and a job checks once."""
    weight = next(model.parameters())
    config = EngineConfig(device=str(weight.device), dtype=dtype_name(weight.dtype), seq_len=seq_len)
    return Engine(model, replace(config, check_first_step=False))


def with_answers(prompts: Sequence[Example], sampled: Sequence[Example]) -> list[Example]:
    """Prompts with their columns and their sampled answers; an environment has prompts of its own."""
    return [
        replace(each, columns={**prompt.columns, **each.columns})
        for prompt, each in zip(prompts, sampled, strict=True)
    ]
