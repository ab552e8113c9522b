"""The proposers of draft tokens for speculative decoding: n-gram lookup, a smaller model, Medusa or MTP.

``load_draft`` turns the option ``--draft`` into one of them. ``Batcher`` then asks it for draft tokens before
each forward pass of the *target* model, which is the model being served.
"""

import json
import logging
from array import array
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from tokenmill import storage
from tokenmill.errors import ConfigError, InputError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Draft, ScheduledSequence, check_speculation
from tokenmill.inference.generation.paged_model import PagedModel, SequenceInput, uses_gpu
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.generation.sampling import Array, distribution, draw, greedy_token, rough_probability
from tokenmill.inference.gpu.sampling import LogitsRow, sample_drafts
from tokenmill.inference.loading import LoadedModel, inspect_model, load_resolved
from tokenmill.inference.resolving import ResolvedModel, folder_of, resolve_model
from tokenmill.inference.speculative.catching_up import CacheGaps, forward_in_passes
from tokenmill.inference.speculative.medusa import PREFIX, MedusaDraft, load_heads
from tokenmill.inference.speculative.mtp import load_mtp_draft
from tokenmill.inference.speculative.speculation import DraftSample, DraftTokens
from tokenmill.kernels.cpu.panel_products import INT6, has_panel_kernels
from tokenmill.kernels.packed_products import KINDS
from tokenmill.models.checkpoint.tensor_files import Checkpoint, open_folder
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME
from tokenmill.tokens.tokenizer import Tokenizer

NGRAM = "ngram"
"""The value of ``--draft`` that selects n-gram lookup, which needs no model."""
MTP = "mtp"
"""The value of ``--draft`` that selects the model's own layers for multi-token prediction."""
_NGRAM_TOKENS = (4, 3, 2)
"""Suffix lengths to search for earlier in the sequence, longest first."""
_QUANTIZATIONS = ("auto", "none", *KINDS)
_MIN_CONFIDENCE = 0.7
"""On a CPU, drafting stops once the joint probability of the draft tokens falls below this value.

Another draft token would then not be worth its time.
"""
_log = logging.getLogger("tokenmill.inference")


def load_draft(
    name: str, num_tokens: int, model: LoadedModel, *, is_typical: bool = False, quantization: str = "auto"
) -> Draft:
    """Load the proposer of draft tokens for a target model.

    Args:
        name: ngram, mtp, Medusa heads, or a smaller model, named as for ``load_model``.
        num_tokens: maximum draft tokens per step.
        model: the target model, whose engine options a draft model inherits.
        is_typical: use typical acceptance, as in ``DraftTokens``. Only for Medusa heads.
        quantization: the format of a draft model: int8, int4, nf4, none, or auto. With auto, a GGUF file
            stays packed on a CPU. Any other model gets the target's quantization, or else six bits on a CPU.

    Raises:
        ConfigError: the smaller model has another vocabulary, the heads belong to another model, the
            model has no MTP layers, or the quantization is unknown or is given without a draft model.
        InputError, FormatError: as ``load_model``.
    """
    is_path = name not in ("", NGRAM, MTP)
    heads = _heads_at(name) if is_path else None
    _check_quantization(quantization, has_model=is_path and heads is None)
    if heads is not None:
        medusa = load_heads(heads, model.engine, where=name)
        return MedusaDraft(model.engine, medusa, num_tokens, is_typical=is_typical)
    if is_typical:
        raise ConfigError(
            "typical acceptance needs Medusa heads",
            where="--draft",
            expected="a run of the recipe medusa; see `tokenmill recipes medusa`",
            got=name or "nothing",
        )
    if name == NGRAM:
        return NgramDraft(num_tokens)
    if name == MTP:
        return load_mtp_draft(model.url, model.engine, num_tokens)
    source = resolve_model(name)
    config = _choose_config(source, model.engine.config, quantization)
    draft = load_resolved(source, config, known=model.tokenizer, start=model.start)
    check_vocabulary(model.tokenizer, draft.tokenizer, where=name)
    return ModelDraft(draft.engine, num_tokens, min_confidence=_MIN_CONFIDENCE)


def _check_quantization(quantization: str, *, has_model: bool) -> None:
    if quantization not in _QUANTIZATIONS:
        raise ConfigError(
            "unknown quantization format for the draft model",
            where="--draft-quantization",
            expected=", ".join(_QUANTIZATIONS),
            got=quantization,
            fix="use --draft-quantization int8, or omit the option",
        )
    if quantization != "auto" and not has_model:
        raise ConfigError(
            "there is no draft model to quantize",
            where="--draft-quantization",
            fix="use --draft SMALLER_MODEL, or omit --draft-quantization",
        )


def _choose_config(source: ResolvedModel, target: EngineConfig, quantization: str) -> EngineConfig:
    """Return the engine options of a draft model, given those of its target."""
    config = replace(target, seq_len=0)
    if quantization != "auto":
        return replace(config, weights="" if quantization == "none" else quantization, packed_gguf=False)
    # Quantized weights are faster only with the CPU's own kernels.
    if config.device != "cpu" or config.dtype == "float64" or config.compile or not has_panel_kernels():
        return config
    model_config, is_packed = inspect_model(source)
    if not model_config.is_quantisable:
        return replace(config, weights="")
    # A bfloat16 KV cache is faster to read, and loses less precision than the quantized weights do.
    config = replace(config, cache_dtype="bfloat16")
    if is_packed:
        return replace(config, dtype="float32", weights="", packed_gguf=True)
    # With four bits a small model agrees with its target less often, which cancels the gain of faster passes.
    return replace(config, weights=config.weights or INT6)


def _heads_at(name: str) -> Checkpoint | None:
    """Open the Medusa heads in a run or a folder, or return None if it has none."""
    try:
        url = folder_of(name, "heads")
    except InputError:  # a run that made something else
        return None
    if INDEX_NAME not in storage.list_names(url):
        return None
    checkpoint = open_folder(url)
    return checkpoint if any(tensor.startswith(PREFIX) for tensor in checkpoint.names) else None


def check_vocabulary(tokenizer: Tokenizer, draft: Tokenizer, *, where: str) -> None:
    """Raise ConfigError if the draft lacks a token of the target model, or gives it another id."""
    if tokenizer.sha256 == draft.sha256:
        return
    target_vocabulary = _vocabulary(tokenizer)
    draft_vocabulary = _vocabulary(draft)
    if num_different := sum(
        draft_vocabulary.get(token) != index for token, index in target_vocabulary.items()
    ):
        raise ConfigError(
            "the draft model's vocabulary differs from the target model's",
            where=where,
            expected=f"the same {len(target_vocabulary):,} tokens",
            got=f"{len(draft_vocabulary):,} tokens; {num_different:,} of the model's are missing or have "
            "another id",
            fix=f"use a smaller model of the same family, or --draft {NGRAM}",
        )


def _vocabulary(tokenizer: Tokenizer) -> Mapping[str, int]:
    """Return the id of each token."""
    content: Any = json.loads(tokenizer.data)
    vocabulary = content["model"]["vocab"]
    if isinstance(vocabulary, list):  # a unigram tokenizer lists pairs of token and score
        vocabulary = {token: index for index, (token, _) in enumerate(vocabulary)}
    return {**vocabulary, **{token["content"]: token["id"] for token in content.get("added_tokens") or ()}}


class NgramDraft:
    """Prompt lookup, as in vLLM's n-gram proposer.

    It finds an earlier occurrence of the sequence's last few tokens, and proposes up to ``num_tokens`` tokens
    that followed it.
    """

    def __init__(self, num_tokens: int) -> None:
        self.num_tokens = num_tokens

    def begin(self, num_pages: int, vocab_size: int) -> None:
        """Nothing needs to be prepared."""

    def guess(self, planned: Sequence[ScheduledSequence]) -> list[DraftTokens]:
        """Propose draft tokens for each sequence."""
        return [
            DraftTokens(
                ids=ngram_lookup(entry.text.all_ids(), entry.num_guesses) if entry.num_guesses else ()
            )
            for entry in planned
        ]


def ngram_lookup(ids: Sequence[int], count: int) -> tuple[int, ...]:
    """Return the tokens that followed the latest earlier occurrence of a sequence's suffix, if any.

    >>> ngram_lookup([5, 6, 7, 8, 9, 5, 6], 3), ngram_lookup([1, 2, 1, 2], 5), ngram_lookup([1, 2, 3], 3)
    ((7, 8, 9), (1, 2, 1, 2, 1), ())
    """
    # Search the ids as bytes, because bytes.rfind is much faster than a Python loop.
    values = array("q", ids)
    content = values.tobytes()
    width = values.itemsize
    for length in _NGRAM_TOKENS:
        if length >= len(ids):
            continue
        suffix = content[-length * width :]
        offset = content.rfind(suffix, 0, len(content) - width)
        while offset > 0 and offset % width:  # skip a match that starts in the middle of an id
            offset = content.rfind(suffix, 0, offset + len(suffix) - 1)
        if offset >= 0:
            after = offset // width + length
            # If the tokens after the match run out, start over with them, as a repetition would.
            return tuple(ids[after + index % (len(ids) - after)] for index in range(count))
    return ()


class ModelDraft:
    """A proposer that samples up to ``num_tokens`` draft tokens from a smaller model.

    The draft model processes the same tokens as the target model, in the same steps and with the same page
    numbers, so both cache the same prefixes. Unless decoding is greedy, every token goes through rejection
    sampling against a draft sample, so the output does not depend on ``num_tokens``. Rejection sampling is
    exact for any draft distribution, so a substitute is used where the draft's logits are not finite. A
    diverged draft model thus costs time, but fails no request.

    Each pass of the draft model proposes one token per sequence. On a CPU, a sequence stops early when the
    product of its proposals' probabilities falls below ``min_confidence``. Like ``num_tokens``, that does not
    change the output.

    While drafting is paused, the draft model skips greedy sequences, and catches up after the pause. It still
    runs one pass per token for a sequence that samples, so that the output does not depend on timing.
    """

    def __init__(self, engine: Engine, num_tokens: int, *, min_confidence: float = 0.0) -> None:
        check_speculation(engine)
        self.num_tokens = num_tokens
        self.engine = engine
        self._min_confidence = min_confidence
        self._vocab_size = 0
        self._has_warned = False
        self.switch_len = engine.model.config.switch_len

    def begin(self, num_pages: int, vocab_size: int) -> None:
        """Allocate the KV cache."""
        self._model = PagedModel(self.engine, num_pages)
        self._gaps = CacheGaps()
        self._vocab_size = vocab_size

    def guess(self, planned: Sequence[ScheduledSequence]) -> list[DraftTokens]:
        """Propose draft tokens for each sequence. Sequences that need fewer leave the batch early."""
        running = []
        for index, entry in enumerate(planned):
            if entry.is_paused and not entry.text.request.sampling.temperature:
                self._gaps.add(entry.text.pages, entry.text.num_read, entry.end)
            else:
                running.append(index)
        if not running:
            return [DraftTokens()] * len(planned)
        with self._gaps.filling():
            samples = self._run(planned, {index: self._first_input(planned[index]) for index in running})
        return [self._propose(entry, drawn) for entry, drawn in zip(planned, samples, strict=True)]

    def _run(
        self, planned: Sequence[ScheduledSequence], inputs: dict[int, SequenceInput]
    ) -> list[list[DraftSample]]:
        """Return each sequence's samples. ``inputs`` are those of the first pass, by index in ``planned``."""
        samples: list[list[DraftSample]] = [[] for _ in planned]
        confidences = [1.0] * len(planned)
        while inputs:
            logits_rv, _ = forward_in_passes(self._model, [*map(self._within_vocabulary, inputs.values())])
            # A sequence that is still in the middle of its prefill has no row of logits.
            drafting = [index for index in inputs if planned[index].is_complete]
            rows = []
            for row, index in enumerate(drafting):
                sequence = planned[index].text
                step = len(sequence.ids) + len(samples[index])
                rows.append(LogitsRow(index=row, request=sequence.request, step=step))
            inputs = {}
            for index, (sample, probability) in zip(drafting, self._sample(rows, logits_rv), strict=True):
                samples[index].append(sample)
                confidences[index] *= probability
                if self._continues(planned[index], len(samples[index]), confidences[index]):
                    inputs[index] = _next_input(planned[index], samples[index])
        return samples

    def _first_input(self, planned: ScheduledSequence) -> SequenceInput:
        """Return a sequence's input for the draft model's first pass of a step.

        It is the target's input, after any tokens that the draft's KV cache lacks: those of a pause, or the
        previous step's last draft token.
        """
        target_input = planned.model_input(DraftTokens())
        start = self._gaps.claim(target_input.pages, target_input.start, planned.end)
        if start == target_input.start:
            return target_input
        return replace(target_input, start=start, ids=planned.text.part(start, planned.end))

    def _count_draft_tokens(self, planned: ScheduledSequence, num_samples: int) -> int:
        """Return how many of the samples are proposed to the target: all, or all but the last.

        The last sample is not in the draft's KV cache yet. It is left out in three cases:

        - The request samples, so the token after it would need a draft sample too.
        - It fills a page, which other sequences may then share.
        - The model is on a GPU, whose CUDA graphs take one token per sequence.
        """
        fills_page = (planned.end + num_samples) % PAGE_SIZE == 0
        if planned.text.request.sampling.temperature or fills_page or uses_gpu(self.engine):
            return num_samples - 1
        return num_samples

    def _continues(self, planned: ScheduledSequence, num_samples: int, confidence: float) -> bool:
        """Return whether a sequence gets another draft pass. Even an unsure draft proposes one token."""
        count = self._count_draft_tokens(planned, num_samples)
        # The target's kernels process tokens in pairs, so a token that completes a pair costs only the
        # draft's pass, and needs less confidence.
        min_confidence = self._min_confidence if count % 2 else self._min_confidence / 2
        return count < planned.num_guesses and (not count or confidence >= min_confidence)

    def _propose(self, planned: ScheduledSequence, samples: Sequence[DraftSample]) -> DraftTokens:
        """Turn a sequence's samples into its draft tokens, and remember one that the KV cache lacks."""
        if not samples:
            return DraftTokens()
        count = min(self._count_draft_tokens(planned, len(samples)), planned.num_guesses)
        if count == len(samples):
            self._gaps.add(planned.text.pages, planned.end + count - 1, planned.end + count)
        drawn = tuple(samples) if planned.text.request.sampling.temperature else ()
        return DraftTokens(ids=tuple(sample.token for sample in samples[:count]), drawn=drawn)

    def close(self) -> None:
        """Free the KV cache."""
        self._model.close()

    def _within_vocabulary(self, given: SequenceInput) -> SequenceInput:
        """Replace ids from the padding of the target's vocabulary, which the draft lacks, by id 0.

        Any id would do: the draft's context changes how many tokens are accepted, not their distribution.
        """
        size = self.engine.vocab_size
        if size >= self._vocab_size:
            return given
        return replace(given, ids=[token if token < size else 0 for token in given.ids])

    def _sample(self, rows: Sequence[LogitsRow], logits_rv: Tensor) -> list[tuple[DraftSample, float]]:
        """Sample a draft token for each row, and return it with its probability under the draft model.

        On a GPU, the probability is reported as 1.
        """
        # Models pad their vocabularies, each to its own size.
        num_missing_ids = self._vocab_size - logits_rv.shape[1]
        if num_missing_ids:
            logits_rv = functional.pad(logits_rv, (0, num_missing_ids), value=float("-inf"))
        if uses_gpu(self.engine):
            samples = sample_drafts(logits_rv.nan_to_num(), rows)  # checking for NaN would wait for the GPU
            return [(sample, 1.0) for sample in samples]
        logits = (logits_rv if logits_rv.dtype == torch.float32 else logits_rv.double()).cpu().numpy()
        return [self._sample_on_host(row, logits[row.index]) for row in rows]

    def _sample_on_host(self, row: LogitsRow, logits_v: Array) -> tuple[DraftSample, float]:
        try:
            if not row.request.sampling.temperature:
                token = greedy_token(logits_v)
                return DraftSample(token, None), rough_probability(logits_v, token)
            probabilities = distribution(logits_v, row.request.sampling)
        except InputError:
            if not self._has_warned:
                _log.warning(
                    "the draft returns logits that are not finite, so it saves no time; omit --draft"
                )
            self._has_warned = True
            probabilities = np.full(len(logits_v), 1 / len(logits_v))
        token = draw(probabilities, row.uniform("draft"))
        return DraftSample(token, probabilities), float(probabilities[token])


def _next_input(planned: ScheduledSequence, drawn: Sequence[DraftSample]) -> SequenceInput:
    """Build the input that feeds the last draft token back."""
    start = planned.end + len(drawn) - 1
    sequence = planned.text
    return SequenceInput(
        pages=sequence.pages, start=start, ids=[drawn[-1].token], num_scored=1, text_len=sequence.num_tokens
    )
