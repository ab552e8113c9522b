"""Sample answers from a policy with tokenmill's inference engine.

The answers are kept as token ids with their log-probabilities, so no text is tokenized again. ``sample`` runs
on the training ranks, and ``sample_part`` is also used by the tasks of ``rollouts``.
"""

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
from tokenmill.alignment.weights import share_weights
from tokenmill.errors import ConfigError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.offline import sample_requests
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.generation.sequences import SequenceState, TextRequest
from tokenmill.kernels.checking.fast_paths import turned_off
from tokenmill.models.dtypes import dtype_name
from tokenmill.models.parameters import fill_buffers
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.collectives import Group, alone, gather_objects
from tokenmill.parallel.parts import divide
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.parallel_config import ParallelConfig

_STEPS_PER_POLL = 4
"""Forward passes between two polls for new turns. Each poll is a collective of the model's ranks."""


@dataclass(frozen=True, kw_only=True)
class SampleRequest:
    """A request for answers to some prompts.

    There is no top-k or top-p, because the samples must follow the policy's own distribution.
    """

    name: str
    """The request's name. It seeds the sampling, together with ``seed`` and the prompt and answer index."""
    seed: int
    prompts: Sequence[Sequence[int]]
    num_samples: int
    max_new_tokens: int
    temperature: float
    stop_ids: Sequence[int]
    environment: EnvironmentConfig | None = None
    """If set, each answer is an episode of several turns in this environment."""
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
        """Build the request for the given prompts from a job's sampling options."""
        return cls(
            name=name,
            seed=options.seed,
            prompts=[example.prompt for example in prompts],
            num_samples=options.num_samples,
            max_new_tokens=options.max_new_tokens,
            temperature=options.temperature,
            stop_ids=tokenizer.special.stop_ids,
            environment=environment,
            rows=[example.columns for example in prompts] if environment else (),
        )

    def list_turns(self, numbers: range) -> list[Turn]:
        """Return the prompts with these numbers as single turns."""
        return [Turn(f"{self.name}/{n}", self.prompts[n], self.max_new_tokens) for n in numbers]

    def find_max_tokens(self, number: int) -> int:
        """Return the maximum length of the prompt ``number`` plus its answer."""
        return len(self.prompts[number]) + max_added_tokens(self.environment) + self.max_new_tokens

    def check_episodes(self, examples: Sequence[Example]) -> None:
        """Raise TrainingError if too many episodes of some examples have failed."""
        if self.environment:
            episodes = list_episodes(examples)
            check_failures(self.environment, episodes, len(episodes))


def can_sample(parallel: ParallelConfig) -> bool:
    """Return whether a model with this parallelism can sample answers."""
    return parallel.ep == parallel.chunks_per_rank == 1


def check_sampling(parallel: ParallelConfig, fix: str) -> None:
    """Raise ConfigError if a model with this parallelism cannot sample answers."""
    if not can_sample(parallel):
        raise ConfigError(
            "answers cannot be sampled with expert parallelism or an interleaved pipeline",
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
    """Sample the answers to one of ``num_parts`` parts of a request's prompts.

    Each answer includes the token that ended it. ``cache_tokens`` limits the KV cache, unless a single
    sequence is longer, and 0 means the engine's default. ``tokenizer`` is required if the request has an
    environment.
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
    """Run the episodes of the prompts ``numbers``, and return them on all ``ranks`` that share the model.

    ``seq_len`` is the maximum sequence length of the sampler.
    """
    assert tokenizer is not None
    assert request.environment is not None
    episodes = Episodes(request.environment, tokenizer, ranks, request.max_new_tokens)
    rows = {f"{request.name}/{n}": request.rows[n] for n in numbers}
    max_tokens = {f"{request.name}/{n}": min(request.find_max_tokens(n), seq_len) for n in numbers}
    total = len(request.prompts) * request.num_samples
    return episodes.serve(rows, request.num_samples, request.seed, sampler, max_tokens, total)


class _EngineSampler:
    """Samples turns with continuous batching. The prefix cache avoids prefilling earlier turns again."""

    def __init__(self, batcher: Batcher, request: SampleRequest) -> None:
        self._batcher = batcher
        self._request = request
        self._names: dict[SequenceState, str] = {}

    def advance(self, new: Sequence[Turn]) -> dict[str, Answer]:
        for turn in new:
            _check_length(self._batcher.engine.model, turn)
            # Name the turn as ``sample_requests`` names the first sample of a request.
            text = _build_request(self._request, turn._replace(name=f"{turn.name}/0"))
            self._names[self._batcher.add(text)] = turn.name
        for _ in range(_STEPS_PER_POLL):
            finished = [sequence for sequence in self._batcher.step() if sequence.finish_reason]
            if finished:
                return {self._names.pop(sequence): _read_answer(sequence) for sequence in finished}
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
        Example(tuple(turn.ids), [_read_answer(sequence) for sequence in groups[index]])
        for index, turn in enumerate(turns)
    ]


def _check_length(model: Transformer, turn: Turn) -> None:
    seq_len = len(turn.ids) + turn.max_new_tokens
    fix = "lower max_new_tokens"
    prompt_tokens = model.config.learned_positions - turn.max_new_tokens
    if prompt_tokens > 0:
        fix += f", or leave out the long prompts: --max-length {prompt_tokens}"
    model.config.check_seq_len(seq_len, where="a prompt and max_new_tokens", fix=fix)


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
    """Sample answers to all prompts of a request, and return them on all ranks.

    Data and context parallel ranks split the prompts between them. The engine uses the trained weights in
    place. Adapters are merged into a temporary copy, except those of experts in NF4.
    """
    samplers = policy.layout.data
    engine = build_policy_engine(policy)
    with turned_off(policy.sampler_check.run(engine, policy.layout.everyone)):
        local_examples = sample_part(
            engine.model,
            request,
            samplers.rank,
            samplers.size,
            cache_tokens=policy.cache_tokens,
            tokenizer=tokenizer,
        )
    examples = [example for part in gather_objects(local_examples, samplers) for example in part]
    request.check_episodes(examples)
    return examples


def build_policy_engine(policy: ExampleModel) -> Engine:
    """Return an inference engine with the policy's current weights. All ranks must call this."""
    [chunk] = policy.chunks
    layout = replace(policy.layout, cp=alone(policy.device), sequence_parallel=False)
    with torch.device("meta"):
        view = Transformer(replace(policy.config, num_mtp_layers=0), layout, chunk.chunk)
    if chunk.head is None:
        view.head = None
    fill_buffers(view, policy.device)
    share_weights(chunk, view)
    return _build_engine(view)


def _build_engine(model: Transformer, seq_len: int = 0) -> Engine:
    """Build an engine without its own first-step check.

    An engine is built for every request, but the job runs the check only once.
    """
    weight = next(model.parameters())
    config = EngineConfig(device=str(weight.device), dtype=dtype_name(weight.dtype), seq_len=seq_len)
    return Engine(model, replace(config, check_first_step=False))


def with_answers(prompts: Sequence[Example], sampled: Sequence[Example]) -> list[Example]:
    """Add the prompts' columns to the sampled examples.

    The sampled examples keep their own prompt tokens, which an environment may have changed.
    """
    return [
        replace(example, columns={**prompt.columns, **example.columns})
        for prompt, example in zip(prompts, sampled, strict=True)
    ]
