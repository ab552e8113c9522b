"""Answers sampled from a policy, as token ids with their log-probabilities: no text is tokenized again."""

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

import torch

from tokenmill.alignment.configs import SamplingOptions
from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.reinforcement.environments import EnvironmentConfig
from tokenmill.alignment.reinforcement.episodes import Episodes, Turn
from tokenmill.alignment.weights import merged_weights
from tokenmill.errors import ConfigError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import TextRequest
from tokenmill.inference.generation.offline import sample_requests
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
    generate = functools.partial(_generate, model, request, cache_tokens)
    return answer_prompts(generate, request, numbers, tokenizer, model.layout.model)


def answer_prompts(
    generate: Callable[[Sequence[Turn], int], list[list[Answer]]],
    request: SampleRequest,
    numbers: range,
    tokenizer: Tokenizer | None,
    ranks: Group,
) -> list[Example]:
    """Return the prompts with these numbers and their answers, on all ``ranks`` that share the model.

    ``generate`` samples a given number of continuations of each turn.
    """
    if not numbers:
        return []
    if request.environment:
        assert tokenizer is not None
        episodes = Episodes(request.environment, tokenizer, ranks, request.max_new_tokens)
        rows = {f"{request.name}/{number}": request.rows[number] for number in numbers}
        return episodes.run(rows, request.num_samples, request.seed, lambda turns: generate(turns, 1))
    turns = [Turn(f"{request.name}/{n}", request.prompts[n], request.max_new_tokens) for n in numbers]
    groups = generate(turns, request.num_samples)
    return [Example(tuple(turn.ids), answers) for turn, answers in zip(turns, groups, strict=True)]


def _generate(
    model: Transformer, request: SampleRequest, cache_tokens: int, turns: Sequence[Turn], num_samples: int
) -> list[list[Answer]]:
    requests = [
        TextRequest(
            name=turn.name,
            ids=tuple(turn.ids),
            max_new_tokens=turn.max_new_tokens,
            sampling=SamplingConfig(temperature=request.temperature, seed=request.seed),
            is_over=lambda ids: ids[-1] in request.stop_ids,
            num_top=0,
            score_temperature=request.temperature or 1.0,  # greedy answers have the model's own scores
        )
        for turn in turns
    ]
    seq_len = max(len(turn.ids) + turn.max_new_tokens for turn in turns)
    model.config.check_seq_len(seq_len, where="a prompt and max_new_tokens", fix="lower max_new_tokens")
    engine = _build_engine(model, seq_len)
    groups = dict(sample_requests(engine, requests, num_samples, cache_tokens=cache_tokens))
    return [
        [Answer(one.ids, logprobs=[score.logprob for score in one.scores]) for one in groups[index]]
        for index in range(len(turns))
    ]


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
    return [example for part in gather_objects(mine, writers) for example in part]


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
