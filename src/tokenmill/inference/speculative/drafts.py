"""Drafts for speculative decoding: n-gram lookup, a smaller model, or Medusa heads."""

import json
import logging
from array import array
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from torch import Tensor
from torch.nn import functional

from tokenmill import storage
from tokenmill.checkpoint import INDEX_NAME, Checkpoint, open_folder
from tokenmill.errors import ConfigError, InputError
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Draft, ScheduledSequence, check_speculation
from tokenmill.inference.generation.paged_model import PagedModel, SequenceInput, uses_gpu
from tokenmill.inference.generation.sampling import distribution, draw
from tokenmill.inference.gpu.sampling import LogitsRow, sample_drafts
from tokenmill.inference.loading import LoadedModel, folder_of, load_model
from tokenmill.inference.speculative.medusa import PREFIX, MedusaDraft, load_heads
from tokenmill.inference.speculative.speculation import DraftSample, DraftTokens
from tokenmill.tokens.tokenizer import Tokenizer

__all__ = ["load_draft"]

NGRAM = "ngram"
"""Name of the draft that needs no model."""
_NGRAM_TOKENS = (4, 3, 2)
"""Suffix lengths to search for earlier in the sequence, longest first."""
_log = logging.getLogger("tokenmill.inference")


def load_draft(name: str, num_tokens: int, model: LoadedModel, *, is_typical: bool = False) -> Draft:
    """Load the draft for a model.

    Args:
        name: ngram, Medusa heads, or a smaller model as ``load_model`` takes it.
        num_tokens: maximum draft tokens per step.
        model: the target model, whose engine options a draft model inherits.
        is_typical: as in ``DraftTokens``; for Medusa heads alone.

    Raises:
        ConfigError: the smaller model has another vocabulary, or the heads belong to another model.
        InputError, FormatError: as ``load_model``.
    """
    heads = None if name in ("", NGRAM) else _heads_at(name)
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
    draft = load_model(
        name, replace(model.engine.config, seq_len=0), known=model.tokenizer, start=model.start
    )
    check_vocabulary(model.tokenizer, draft.tokenizer, where=name)
    return ModelDraft(draft.engine, num_tokens)


def _heads_at(name: str) -> Checkpoint | None:
    """Open the Medusa heads of a run or a folder; None: there are none."""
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
    own = _vocabulary(tokenizer)
    other = _vocabulary(draft)
    if different := sum(other.get(token) != index for token, index in own.items()):
        raise ConfigError(
            "a draft with another vocabulary than the model",
            where=where,
            expected=f"the same {len(own):,} tokens",
            got=f"{len(other):,} tokens; {different:,} of the model's are missing or have another id",
            fix=f"take a smaller model of the same family, or --draft {NGRAM}",
        )


def _vocabulary(tokenizer: Tokenizer) -> Mapping[str, int]:
    """Return the id of each token."""
    content: Any = json.loads(tokenizer.data)
    vocabulary = content["model"]["vocab"]
    if isinstance(vocabulary, list):  # of a unigram tokenizer: tokens and their scores
        vocabulary = {token: index for index, (token, _) in enumerate(vocabulary)}
    return {**vocabulary, **{each["content"]: each["id"] for each in content.get("added_tokens") or ()}}


class NgramDraft:
    """Prompt lookup, as in vLLM's n-gram proposer: up to ``num_tokens`` that followed the suffix before."""

    def __init__(self, num_tokens: int) -> None:
        self.num_tokens = num_tokens

    def begin(self, num_pages: int, vocab_size: int) -> None:
        """Nothing needs to be prepared."""

    def guess(self, planned: Sequence[ScheduledSequence]) -> list[DraftTokens]:
        """Propose draft tokens for each sequence."""
        return [
            DraftTokens(ids=ngram_lookup(each.text.all_ids(), each.num_guesses) if each.num_guesses else ())
            for each in planned
        ]


def ngram_lookup(ids: Sequence[int], count: int) -> tuple[int, ...]:
    """Return the tokens that followed the latest earlier occurrence of a sequence's suffix, if any.

    >>> ngram_lookup([5, 6, 7, 8, 9, 5, 6], 3), ngram_lookup([1, 2, 1, 2], 5), ngram_lookup([1, 2, 3], 3)
    ((7, 8, 9), (1, 2, 1, 2, 1), ())
    """
    values = array("q", ids)
    content = values.tobytes()
    width = values.itemsize
    for length in _NGRAM_TOKENS:
        if length >= len(ids):
            continue
        suffix = content[-length * width :]
        offset = content.rfind(suffix, 0, len(content) - width)
        while offset > 0 and offset % width:  # it begins within an id
            offset = content.rfind(suffix, 0, offset + len(suffix) - 1)
        if offset >= 0:
            after = offset // width + length
            return tuple(ids[after + index % (len(ids) - after)] for index in range(count))
    return ()


class ModelDraft:
    """Draft that samples up to ``num_tokens`` from a smaller model.

    It processes the same tokens as the target model, in step and with the same page numbers, so both cache
    the same prefixes. Every token goes through rejection sampling against a draft sample, so the output does
    not depend on ``num_tokens``. Rejection sampling is exact for any draft distribution, so one stands in
    where the draft's logits are not finite: a diverged draft costs time, and fails no request.
    """

    def __init__(self, engine: Engine, num_tokens: int) -> None:
        check_speculation(engine)
        self.num_tokens = num_tokens
        self.engine = engine
        self._vocab_size = 0
        self._has_warned = False
        self.switch_len = engine.model.config.switch_len

    def begin(self, num_pages: int, vocab_size: int) -> None:
        """Allocate the KV cache."""
        self._model = PagedModel(self.engine, num_pages)
        self._vocab_size = vocab_size

    def guess(self, planned: Sequence[ScheduledSequence]) -> list[DraftTokens]:
        """Propose draft tokens for each sequence; those that need fewer leave the batch early."""
        drawn: list[list[DraftSample]] = [[] for _ in planned]
        inputs = {index: each.model_input(DraftTokens()) for index, each in enumerate(planned)}
        while inputs:
            logits_rv, _ = self._model.forward([self._within_vocabulary(each) for each in inputs.values()])
            complete = [index for index in inputs if planned[index].is_complete]
            rows = [
                LogitsRow(index=row, request=text.request, step=len(text.ids) + len(drawn[index]))
                for row, index in enumerate(complete)
                for text in [planned[index].text]
            ]
            for index, sample in zip(complete, self._sample(rows, logits_rv), strict=True):
                drawn[index].append(sample)
            for index in [*inputs]:
                each = planned[index]
                samples = drawn[index]
                if len(samples) > each.num_guesses or not each.is_complete:
                    del inputs[index]
                else:
                    inputs[index] = _next_input(each, samples)
        return [
            DraftTokens(ids=tuple(sample.token for sample in samples[:-1]), drawn=tuple(samples))
            for samples in drawn
        ]

    def close(self) -> None:
        """Free the KV cache."""
        self._model.close()

    def _within_vocabulary(self, given: SequenceInput) -> SequenceInput:
        """Replace the ids of the target's padding, for which the draft has no embedding, by id 0.

        Any id would do: the draft's context changes how many tokens are accepted, not their distribution.
        """
        size = self.engine.vocab_size
        if size >= self._vocab_size:
            return given
        return replace(given, ids=[token if token < size else 0 for token in given.ids])

    def _sample(self, rows: Sequence[LogitsRow], logits_rv: Tensor) -> list[DraftSample]:
        missing = self._vocab_size - logits_rv.shape[1]  # models pad their vocabularies, each to its own size
        if missing:
            logits_rv = functional.pad(logits_rv, (0, missing), value=float("-inf"))
        if uses_gpu(self.engine):
            return sample_drafts(logits_rv.nan_to_num(), rows)  # a check would wait for the GPU
        return [self._sample_on_host(row, logits_rv[row.index]) for row in rows]

    def _sample_on_host(self, row: LogitsRow, logits_v: Tensor) -> DraftSample:
        try:
            probabilities = distribution(logits_v.cpu().double().numpy(), row.request.sampling)
        except InputError:
            if not self._has_warned:
                _log.warning(
                    "the draft gives logits that are not finite, so it saves no time; leave out --draft"
                )
            self._has_warned = True
            probabilities = np.full(len(logits_v), 1 / len(logits_v))
        return DraftSample(draw(probabilities, row.uniform("draft")), probabilities)


def _next_input(planned: ScheduledSequence, drawn: Sequence[DraftSample]) -> SequenceInput:
    """Build the input that feeds the last draft token back."""
    start = planned.end + len(drawn) - 1
    sequence = planned.text
    return SequenceInput(
        pages=sequence.pages, start=start, ids=[drawn[-1].token], num_scored=1, text_len=sequence.num_tokens
    )
