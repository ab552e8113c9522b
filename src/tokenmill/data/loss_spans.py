"""Convert the character ranges that count in a document's loss to a mask of its tokens."""

from collections.abc import Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from tokenmill.data.document import Document
from tokenmill.errors import FormatError
from tokenmill.tokens.engine import Encoded
from tokenmill.tokens.tokenizer import Tokenizer


class SpanOptions(Protocol):
    """The part of ``TokenizeConfig`` that concerns loss spans."""

    @property
    def loss_spans_key(self) -> str:
        """The metadata key that lists a document's spans."""


def label_mask(
    batch: Sequence[Document], encoded: Encoded, config: SpanOptions, tokenizer: Tokenizer
) -> NDArray[np.bool_]:
    """Return a mask of shape [num_tokens] that is True for the tokens that count in the loss.

    A token counts if its last character is in a loss span. ``encoded`` includes begin and end tokens. An end
    token counts if the text's last character does.

    Raises:
        FormatError: a document's loss spans are invalid.
    """
    parts = []
    for index, document in enumerate(batch):
        spans = document.metadata.get(config.loss_spans_key)
        if spans is None:
            parts.append(np.ones(len(encoded.text(index)), bool))
            continue
        in_span = _character_mask(spans, document, config.loss_spans_key)
        last_characters = tokenizer.find_token_ends(document.text) - 1
        begin_mask = np.zeros(len(encoded.text(index)) - len(last_characters) - 1, bool)
        end_token_counts = bool(len(in_span)) and in_span[-1]
        parts.append(np.concatenate([begin_mask, in_span[last_characters], [end_token_counts]]))
    return np.concatenate(parts)


def _character_mask(spans: object, document: Document, key: str) -> NDArray[np.bool_]:
    """Return a mask that is True for each character of the text that is in a loss span."""
    in_span = np.zeros(len(document.text), bool)
    try:
        pairs = np.array(spans, dtype=np.int64).reshape(-1, 2)
    except (TypeError, ValueError):
        pairs = np.array([[-1, -1]])  # an invalid span, so that the loop below raises
    for start, end in pairs.tolist():
        if not 0 <= start <= end <= len(in_span):
            raise FormatError(
                "a document's loss spans are invalid",
                where=f"document {document.id}, metadata {key}",
                expected=f"[[start, end], …] in characters within 0 … {len(in_span)}",
                got=str(spans)[:200],
                fix="write the spans as character offsets into the text that is tokenized",
            )
        in_span[start:end] = True
    return in_span
