"""Extra measurements of a model before and after fine-tuning, for the verdict.

The training methods and the ``Assessor`` use these functions to compute the loss of single rows and to
generate greedy answers within the memory that training leaves free. The functions that run the model are
collective operations, and none of them changes the model.
"""

import logging
import zlib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace

import torch
from torch import Tensor

from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.model import ExampleModel, Loss, Terms
from tokenmill.alignment.planning.memory import needed_cache_tokens, peaks_of
from tokenmill.alignment.planning.work import Sampled
from tokenmill.alignment.reinforcement.sampling import (
    SampleRequest,
    build_policy_engine,
    can_sample,
    sample_part,
)
from tokenmill.alignment.session import Session
from tokenmill.alignment.verdict.general_texts import GENERAL_TEXTS
from tokenmill.alignment.verdict.scores import Scores, finite_values, has_question, number_questions
from tokenmill.kernels.checking.fast_paths import FAST_PATHS, turned_off
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.parallel_model import evaluation_mode

_log = logging.getLogger("tokenmill.alignment")

_MAX_BATCH_ROWS = 64
_MAX_UNPLANNED_TOKENS = 4096
"""Size in tokens of a batch's KV cache on CPUs, where the job has no memory plan."""
_MAX_COPY_SHARE = 0.25
"""Largest share of a CPU job's memory that a copy of the weights may take for sampling.

Such a job has no memory plan that says how much is free.
"""
_MIN_DECODER_PARAMETERS = 50_000_000
_MAX_TEXT_TOKENS = 64
_MAX_QUESTION_CHARACTERS = 300


def run_by_row(
    model: ExampleModel, examples: Sequence[Example], loss: Loss
) -> tuple[dict[str, float], dict[str, list[float]]]:
    """Evaluate ``loss`` without training, and return each term's sum and each example's part of that sum."""

    # ``model.run`` returns only sums, so every term is reported again under a name with the example's index.
    def numbered(number: int, outputs: Sequence[Tensor]) -> Terms:
        terms = loss(number, outputs)
        return {**terms, **{f"{name}#{number}": value for name, value in terms.items()}}

    with evaluation_mode(model.chunks):
        totals = model.run(examples, numbered, learn=False)
    sums = {name: value for name, value in totals.items() if "#" not in name}
    shares = {name: [totals.get(f"{name}#{number}", 0.0) for number in range(len(examples))] for name in sums}
    return sums, shares


def score_likelihood(model: ExampleModel, examples: Sequence[Example]) -> Scores:
    """Return the loss of each example's answer, in nats per token."""
    counts = [example.answers[0].num_scored for example in examples]
    role = model.role
    model.role = replace(role, temperature=1.0)
    try:
        _, rows = run_by_row(
            model, examples, lambda index, logprobs: {"loss": -logprobs[0].sum() / counts[index]}
        )
    finally:
        model.role = role
    return Scores(
        values={"loss": finite_values(rows["loss"])},
        metric="loss",
        weights=[float(count) for count in counts],
        questions=number_questions(examples),
    )


def list_general_examples(tokenizer: Tokenizer, max_tokens: int) -> list[Example]:
    """Return the built-in general texts as examples, truncated to fit ``max_tokens``.

    Returns an empty list if the tokenizer cannot encode English, as with a tokenizer for proteins or
    arithmetic.
    """
    try:
        encoded = tokenizer.encode_batch(GENERAL_TEXTS)
    except Exception as error:  # the package tokenizers raises no narrower class
        _log.warning("the tokenizer cannot encode the general texts: %s", error)
        return []
    if min(map(len, encoded)) < 2:
        return []
    limit = max(2, min(max_tokens, _MAX_TEXT_TOKENS))
    texts = [[*tokenizer.special.prefix, *ids][:limit] for ids in encoded]
    return [Example(ids[:1], [Answer(ids[1:])]) for ids in texts]


def swap_questions(examples: Sequence[Example]) -> list[Example]:
    """Pair every answer with the question of another row, of about the same length.

    Returns an empty list if there are fewer than two different questions, or if an example has no question.
    No example becomes longer than the longest original one, so a question may lose its beginning.

    >>> rows = [Example([1, 2], [Answer([7])]), Example([1, 3, 4], [Answer([8])])]
    >>> [(list(row.prompt), row.answers[0].ids) for row in swap_questions(rows)]
    [([1, 3, 4], [7]), ([1, 2], [8])]
    """
    distinct = {tuple(example.prompt) for example in examples}
    if len(distinct) < 2 or not all(map(has_question, examples)):
        return []
    # Neighbors in the file or in the alphabet may be alike, so a checksum orders questions of one length.
    ordered = sorted(distinct, key=lambda prompt: (len(prompt), zlib.crc32(repr(prompt).encode()), prompt))
    # Each question is replaced by its predecessor in that order, and the first one by its successor.
    others = dict(zip(ordered, [ordered[1], *ordered[:-1]], strict=True))
    longest = max(example.num_tokens for example in examples)
    # The negative slice keeps as much of the new question's end as fits next to the answer.
    return [
        replace(example, prompt=others[tuple(example.prompt)][len(example.answers[0].ids) - longest :])
        for example in examples
    ]


def choose_questions(examples: Sequence[Example], count: int) -> list[Example]:
    """Return up to ``count`` evenly spaced examples with different questions.

    Examples whose ``label`` marks the answer as bad are skipped.
    """
    usable = {tuple(example.prompt): example for example in examples if example.columns.get("label", True)}
    questions = [example for example in usable.values() if has_question(example)]
    count = min(count, len(questions))
    return [questions[index * len(questions) // count] for index in range(count)]


def find_sampling_obstacle(session: Session, model: ExampleModel, count: int, max_new_tokens: int) -> str:
    """Return the reason why an offline training job cannot sample ``count`` answers at once.

    Returns an empty string if it can.
    """
    if not can_sample(session.options.parallel):
        return "sampling is not supported with expert parallelism or an interleaved pipeline"
    if session.fit is None:
        is_copied = model.role.lora is not None or session.options.parallel.sharding == "parameters"
        num_bytes = model.config.num_parameters * model.dtype.itemsize
        if is_copied and num_bytes > _MAX_COPY_SHARE * session.task.job.resources.memory_bytes:
            return "sampling needs a copy of the weights, for which resources.memory_bytes is too low"
        return ""
    # Add sampling to the job's memory plan, and check that the planned peak does not grow.
    setup = session.fit.setup
    work = replace(setup.work, sampled=(Sampled(1, count),))
    setup = replace(setup, work=work, max_tokens=setup.max_tokens + max_new_tokens)
    setup = replace(setup, cache_tokens=needed_cache_tokens(setup))
    if peaks_of(setup)["sampling"].total > session.fit.peak.total:
        return "sampling would need more GPU memory than training"
    return ""


def answer_greedily(
    session: Session, model: ExampleModel, limits: Mapping[tuple[int, ...], int]
) -> dict[tuple[int, ...], Sequence[int]]:
    """Return the greedy answer to each prompt, generated in batches that fit in memory.

    ``limits`` maps the token ids of each prompt to the maximum number of new tokens.
    """
    size = _find_batch_size(session, model, max(map(len, limits)), max(limits.values()))
    positions = model.config.learned_positions
    by_limit = defaultdict(list)
    for prompt, limit in limits.items():
        by_limit[min(limit, positions - len(prompt)) if positions else limit].append(prompt)
    requests = [
        SampleRequest(
            name="verdict",
            seed=0,
            prompts=prompts[first : first + size],
            num_samples=1,
            max_new_tokens=limit,
            temperature=0.0,
            stop_ids=session.tokenizer.special.stop_ids,
        )
        for limit, prompts in by_limit.items()
        for first in range(0, len(prompts), size)
    ]
    sampling_model = build_policy_engine(model).model
    answers: dict[tuple[int, ...], Sequence[int]] = {}
    # Every replica generates all answers, since so few tokens are not worth splitting among replicas.
    with without_fast_paths(model):
        for request in requests:
            sampled = sample_part(sampling_model, request, 0, 1)
            answers |= {tuple(example.prompt): example.answers[0].ids for example in sampled}
            session.task.signs += 1  # for the hang watchdog
    return answers


def is_divided(session: Session, model: ExampleModel) -> bool:
    """Return whether the model is sharded, so that several ranks must cooperate to sample one answer."""
    is_sharded = model.layout.model.size > 1 or session.options.parallel.sharding == "parameters"
    return is_sharded and model.layout.everyone.size > 1


def without_fast_paths(model: ExampleModel) -> AbstractContextManager[None]:
    """Return a context that turns off the fast paths, which are not worth compiling for a few tokens.

    The CPU kernels stay on for a large float32 model on the CPU.
    """
    kept = {"cpu_kernels"} if _takes_cpu_decoder(model) else set()
    return turned_off([path for path in FAST_PATHS if path not in kept])


def find_cache_tokens(session: Session, model: ExampleModel, new_tokens: int) -> int:
    """Return the size in tokens of a KV cache that fits in memory during training."""
    if session.fit is None:
        return _MAX_UNPLANNED_TOKENS
    max_tokens = session.fit.setup.max_tokens
    return _find_batch_size(session, model, max_tokens, new_tokens) * (max_tokens + new_tokens)


def _find_batch_size(session: Session, model: ExampleModel, prompt_tokens: int, new_tokens: int) -> int:
    size = _MAX_BATCH_ROWS
    if session.fit is None:
        return max(1, min(size, _MAX_UNPLANNED_TOKENS // (prompt_tokens + new_tokens)))
    while size > 1 and find_sampling_obstacle(session, model, size, new_tokens):
        size //= 2
    return size


def _takes_cpu_decoder(model: ExampleModel) -> bool:
    """Return whether to generate with the compiled CPU decoder, which saves seconds for a large model.

    It is used only in float32, since in bfloat16 it would round differently from training.
    """
    is_large = model.config.num_parameters >= _MIN_DECODER_PARAMETERS and not model.config.is_whole
    return is_large and model.device.type == "cpu" and model.dtype == torch.float32


def shorten_question(text: str) -> str:
    """Shorten a long question for display, keeping its end."""
    return text if len(text) <= _MAX_QUESTION_CHARACTERS else f"… {text[-_MAX_QUESTION_CHARACTERS:]}"
