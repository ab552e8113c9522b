"""Generate from a list of prompts that is known in advance, for evaluation, jobs and rollouts.

    prompts ──a request per sample──▶ Batcher ──▶ each prompt's samples, as they finish

Thanks to prefix caching, a prompt is prefilled once for all its samples, and a shared prefix once for all its
prompts. If a model is sharded, all its ranks make the same calls and get the same results.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from tokenmill.errors import ConfigError
from tokenmill.inference.engine_protocol import EngineLike
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.decoding import Generated, Prompt, StoppingCriteria
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.generation.sequences import SequenceState, TextRequest
from tokenmill.inference.requests import by_prefix


def generate_texts(
    engine: EngineLike,
    prompts: Sequence[Prompt],
    *,
    limits: StoppingCriteria,
    sampling: SamplingConfig,
    num_samples: int = 1,
) -> Iterator[tuple[int, tuple[Generated, ...]]]:
    """Yield each prompt's index and its ``num_samples`` continuations as they finish.

    A sequence that fills the context ends there.

    Raises:
        ConfigError: a value is out of range.
        InputError: a prompt is empty, too long, or holds an id outside the vocabulary.
    """
    sampling.check()
    if not 0 < limits.max_new_tokens < engine.seq_len:
        raise ConfigError(
            "the number of new tokens is out of range",
            where="max_new_tokens",
            expected=f"from 1 to {engine.seq_len - 1}",
            got=str(limits.max_new_tokens),
        )
    # Queue prompts with the same prefix together, so that the prefix is still cached when they run.
    order = [index for _, indices in by_prefix([prompt.prefix for prompt in prompts]) for index in indices]
    requests = [
        TextRequest(
            name=prompt.name,
            ids=prompt.ids,
            max_new_tokens=max(min(limits.max_new_tokens, limits.max_positions - len(prompt.ids)), 1),
            sampling=sampling,
            stop_ids=limits.stop_ids if limits.stop_id is None else (limits.stop_id, *limits.stop_ids),
            is_over=limits.is_over,
        )
        for prompt in (prompts[index] for index in order)
    ]
    for index, samples in sample_requests(engine, requests, num_samples):
        texts = (Generated(ids=tuple(sample.ids), finish_reason=sample.finish_reason) for sample in samples)
        yield order[index], tuple(texts)


def sample_requests(
    engine: EngineLike, requests: Sequence[TextRequest], num_samples: int, *, cache_tokens: int = 0
) -> Iterator[tuple[int, list[SequenceState]]]:
    """Yield each request's index and its samples as they finish. Sample k is named ``NAME/k``.

    A KV cache is allocated for this call and freed at the end. It is always large enough for the longest
    sequence. Beyond that, it is no larger than all sequences need together, and no larger than
    ``cache_tokens`` (0 means the engine's size). Raises the errors of ``Batcher.check``.
    """
    if num_samples < 1:
        raise ConfigError(
            "nothing to generate", where="num_samples", expected="1 or more", got=str(num_samples)
        )
    if not requests:
        return
    for request in requests:
        engine.check_prompt(request.name, request.ids)
    lengths = [
        min(len(request.ids) + request.max_new_tokens, engine.seq_len) + PAGE_SIZE for request in requests
    ]
    total_tokens = num_samples * sum(lengths)
    max_cache_tokens = min(cache_tokens or total_tokens, total_tokens)
    with Batcher(engine, cache_range=(max(lengths), max_cache_tokens)) as batcher:
        groups = [
            [batcher.add(replace(request, name=f"{request.name}/{sample}")) for sample in range(num_samples)]
            for request in requests
        ]
        yield from _finish(batcher, groups)


def _finish(
    batcher: Batcher, groups: Sequence[list[SequenceState]]
) -> Iterator[tuple[int, list[SequenceState]]]:
    """Yield each group with its index once all its sequences have finished."""
    group_index_of = {sequence: index for index, group in enumerate(groups) for sequence in group}
    num_pending = [len(group) for group in groups]
    while group_index_of:
        finished = [sequence for sequence in batcher.step() if sequence.finish_reason]
        for sequence in finished:
            sequence.state = None  # this view would keep the hidden states of its whole step alive
            index = group_index_of.pop(sequence)
            num_pending[index] -= 1
            if not num_pending[index]:
                yield index, groups[index]
