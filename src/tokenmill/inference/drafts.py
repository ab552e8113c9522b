"""Drafts that guess the next tokens of texts: by what the text repeats, a smaller model, or Medusa heads."""

import json
from array import array
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from torch import Tensor

from tokenmill import storage
from tokenmill.checkpoint import INDEX_NAME, Checkpoint, open_folder
from tokenmill.errors import ConfigError, InputError
from tokenmill.inference.batching import Draft, GrowingText, Planned, check_speculation
from tokenmill.inference.engine import Engine
from tokenmill.inference.loading import LoadedModel, folder_of, load_model
from tokenmill.inference.medusa import PREFIX, MedusaDraft, load_heads
from tokenmill.inference.paged_model import PagedModel, Reading
from tokenmill.inference.sampling import distribution
from tokenmill.inference.speculation import Drawn, Draws, Guesses
from tokenmill.tokens.tokenizer import Tokenizer

NGRAM = "ngram"
"""Name of the draft that needs no model."""
_NGRAM_TOKENS = (4, 3, 2)
"""Tokens at the end of a text that are sought further up, the longest first."""


def load_draft(name: str, num_tokens: int, model: LoadedModel, *, is_typical: bool = False) -> Draft:
    """Draft for a model.

    Args:
        name: ngram, Medusa heads, or a smaller model as ``load_model`` takes it.
        num_tokens: most tokens that are guessed at once.
        model: the model that writes; the smaller one runs as it does.
        is_typical: as in ``Guesses``; for Medusa heads alone.

    Raises:
        ConfigError: the smaller model has another vocabulary, or the heads belong to another model.
        InputError, FormatError: as ``load_model``.
    """
    heads = None if name in ("", NGRAM) else _heads_at(name)
    if heads is not None:
        found = load_heads(heads, model.engine, where=name)
        return MedusaDraft(model.engine, found, num_tokens, is_typical=is_typical)
    if is_typical:
        raise ConfigError(
            "typical acceptance needs Medusa heads",
            where="--draft",
            expected="the run of a recipe medusa",
            got=name or "nothing",
        )
    if name == NGRAM:
        return NgramDraft(num_tokens)
    draft = load_model(name, replace(model.engine.config, seq_len=0), known=model.tokenizer)
    check_vocabulary(model.tokenizer, draft.tokenizer, where=name)
    return ModelDraft(draft.engine, num_tokens)


def _heads_at(name: str) -> Checkpoint | None:
    """Medusa heads of a run or a folder; None: there are none."""
    try:
        url = folder_of(name, "heads")
    except InputError:  # a run that made something else
        return None
    if INDEX_NAME not in storage.list_names(url):
        return None
    found = open_folder(url)
    return found if any(tensor.startswith(PREFIX) for tensor in found.names) else None


def check_vocabulary(tokenizer: Tokenizer, draft: Tokenizer, *, where: str) -> None:
    """Refuse a draft whose tokens are others than those of the model.

    Raises:
        ConfigError: a token is missing, or has another id.
    """
    if tokenizer.sha256 == draft.sha256:
        return
    own, other = _ids(tokenizer), _ids(draft)
    if different := sum(other.get(token) != place for token, place in own.items()):
        raise ConfigError(
            "a draft with another vocabulary than the model",
            where=where,
            expected=f"the same {len(own):,} tokens",
            got=f"{len(other):,} tokens; {different:,} of the model's are missing or have another id",
            fix=f"take a smaller model of the same family, or --draft {NGRAM}",
        )


def _ids(tokenizer: Tokenizer) -> Mapping[str, int]:
    """Token -> id."""
    content: Any = json.loads(tokenizer.data)
    vocabulary = content["model"]["vocab"]
    if isinstance(vocabulary, list):  # of a unigram tokenizer: tokens and their scores
        vocabulary = {token: place for place, (token, _) in enumerate(vocabulary)}
    return {**vocabulary, **{each["content"]: each["id"] for each in content.get("added_tokens") or ()}}


class NgramDraft:
    """Guesses that a text goes on as it did where its last tokens stood before, as in vLLM's n-gram proposer.

    Args:
        num_tokens: most tokens that are guessed at once.
    """

    def __init__(self, num_tokens: int) -> None:
        self.num_tokens = num_tokens

    def begin(self, num_pages: int, vocab_size: int) -> None:
        """Nothing needs to be prepared."""

    def guess(self, planned: Sequence[Planned]) -> list[Guesses]:
        """Guesses for every text."""
        return [
            Guesses(ids=repeated(each.text.part(0, each.end), each.num_guesses) if each.num_guesses else ())
            for each in planned
        ]


def repeated(ids: Sequence[int], count: int) -> tuple[int, ...]:
    """Tokens that followed the last place where a text had the tokens at its end; empty if there is none.

    >>> repeated([5, 6, 7, 8, 9, 5, 6], 3), repeated([1, 2, 1, 2], 5), repeated([1, 2, 3], 3)
    ((7, 8, 9), (1, 2, 1, 2, 1), ())
    """
    values = array("q", ids)
    content, width = values.tobytes(), values.itemsize
    for length in _NGRAM_TOKENS:
        if length >= len(ids):
            continue
        sought = content[-length * width :]
        found = content.rfind(sought, 0, len(content) - width)
        while found > 0 and found % width:  # it begins within an id
            found = content.rfind(sought, 0, found + len(sought) - 1)
        if found >= 0:
            after = found // width + length
            return tuple(ids[after + place % (len(ids) - after)] for place in range(count))
    return ()


class ModelDraft:
    """Draws guesses from a smaller model.

    It reads all that the model reads, at the same time and into pages of the same numbers, so that both know
    the same beginnings of texts. What it drew, and from what, decides on every token of a text: so the text
    does not depend on how many tokens are guessed at once.

    Args:
        engine: the smaller model.
        num_tokens: most tokens that are guessed at once.
    """

    def __init__(self, engine: Engine, num_tokens: int) -> None:
        check_speculation(engine)
        self.num_tokens, self._engine, self._vocab_size = num_tokens, engine, 0
        self.switch_len = engine.model.config.switch_len

    def begin(self, num_pages: int, vocab_size: int) -> None:
        """Make the memory for keys and values."""
        self._model, self._vocab_size = PagedModel(self._engine, num_pages), vocab_size

    def guess(self, planned: Sequence[Planned]) -> list[Guesses]:
        """Guesses for every text; texts with fewer of them wait for the others."""
        drawn: list[list[Drawn]] = [[] for _ in planned]
        readings = dict(enumerate(map(_reading, planned)))
        while readings:
            scores = self._model.read([*readings.values()])
            for place, (logits_sv, _) in zip([*readings], scores, strict=True):
                each, own = planned[place], drawn[place]
                if each.is_complete:
                    own.append(self._drawn(each.text, len(own), logits_sv[0]))
                if len(own) > each.num_guesses or not each.is_complete:
                    del readings[place]
                else:
                    readings[place] = _next(each, own)
        return [Guesses(ids=tuple(one.token for one in own[:-1]), drawn=tuple(own)) for own in drawn]

    def _drawn(self, text: GrowingText, place: int, logits_v: Tensor) -> Drawn:
        request = text.request
        logits = np.full(self._vocab_size, -np.inf)  # models pad their vocabularies, each to its own size
        known = logits_v[: self._vocab_size].double().cpu().numpy()
        logits[: len(known)] = known
        probabilities = distribution(logits, request.sampling)
        draws = Draws(seed=request.sampling.seed, name=request.name)
        return Drawn(draws(len(text.ids) + place, "draft", probabilities), probabilities)


def _reading(planned: Planned) -> Reading:
    """Tokens of a text that the model reads next, without guesses."""
    text, end = planned.text, planned.end
    ids = text.part(text.num_read, end)
    return Reading(
        pages=text.pages,
        start=text.num_read,
        ids=ids,
        num_scored=int(planned.is_complete),
        text_len=text.num_tokens,
    )


def _next(planned: Planned, drawn: Sequence[Drawn]) -> Reading:
    """The last guess, behind which there may be another."""
    start, text = planned.end + len(drawn) - 1, planned.text
    return Reading(
        pages=text.pages, start=start, ids=[drawn[-1].token], num_scored=1, text_len=text.num_tokens
    )
