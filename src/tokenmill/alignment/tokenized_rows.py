"""Read rows that are already tokenized, in the form that the trainers of transformers and TRL take.

    input_ids        0    1   17   23   42    2    0
    attention_mask   0    1    1    1    1    1    0     padding is removed
    labels        -100 -100 -100 -100   42    2 -100     -100 is not learned; labels are not shifted

Without ``labels``, TRL's ``completion_mask`` and ``assistant_masks`` mark the tokens to train on. Without
those too, all tokens are trained on.
"""

import contextlib
import json
from typing import NamedTuple

from tokenmill.tokens.chat.row_formats import PublishedRow, Row, RowError

IGNORED_LABEL = -100
_MASKS = ("completion_mask", "assistant_masks")
TOKEN_COLUMNS = ("input_ids", "labels", "attention_mask", *_MASKS)
UNUSED_IDS_WARNING = (
    "Some rows have input_ids as well as texts. The texts are tokenized again, with this model's tokenizer"
)
LABELLED_PADDING_NOTE = "padding has labels other than -100, and is not learned"


class TokenizedRow(NamedTuple):
    """A row without its padding, up to its last learned token."""

    ids: list[int]
    mask: list[int]
    """For each token, 1 if it is trained on and 0 if not."""
    has_labelled_padding: bool


def is_tokenized(row: Row) -> bool:
    """Return whether a row has ``input_ids`` and no text column.

    If a row has both, its text is used, since text works with every tokenizer.
    """
    if row.get("input_ids") is None:
        return False
    source = PublishedRow(row)
    return not any(source.name(usual) for usual in ("messages", "completion", "chosen", "text"))


def check_no_mask(row: Row) -> None:
    """Raise RowError if a row with text says which tokens to learn, which its text would not keep."""
    for name in ("labels", *_MASKS):
        if row.get(name) is not None:
            raise RowError("text_and_ids", f"the row has text as well as input_ids and {name}")


def read_tokenized(row: Row, vocab_size: int) -> TokenizedRow:
    """Return the tokens of a row without padding, or raise RowError if the row is malformed."""
    ids = read_ids(row)
    attention = _read_mask(row, "attention_mask", len(ids))
    if 1 not in attention:
        raise RowError("no_labels", "the row is empty, or contains only padding")
    start = attention.index(1)
    end = start + sum(attention)
    if 0 in attention[start:end]:
        raise RowError("wrong_type", "attention_mask has a 0 between two tokens; padding goes at the ends")
    for token_id in ids[start:end]:
        if not 0 <= token_id < vocab_size:
            detail = f"input_ids has {token_id}, but the model's tokenizer has the ids 0 to {vocab_size - 1}"
            raise RowError("unknown_token", detail)
    learned = _read_learned(row, ids)
    mask = [0, *learned[start + 1 : end]]  # nothing predicts the first token
    if 1 not in mask:
        raise RowError("empty_answer", "no token after the first one counts for the loss")
    length = len(mask) - mask[::-1].index(1)  # up to the last token that is trained on
    has_labelled_padding = row.get("labels") is not None and 1 in learned[:start] + learned[end:]
    return TokenizedRow(ids[start : start + length], mask[:length], has_labelled_padding)


def read_ids(row: Row) -> list[int]:
    """Return a row's ``input_ids`` including padding, or raise RowError if they are malformed."""
    return _read_numbers(row, "input_ids")


def _read_learned(row: Row, ids: list[int]) -> list[int]:
    """Return a mask that is 1 for each token to train on, from ``labels`` or from TRL's masks."""
    if row.get("labels") is None:
        masks = [_read_mask(row, name, len(ids)) for name in _MASKS]
        return [min(values) for values in zip(*masks, strict=True)]
    labels = _read_numbers(row, "labels", len(ids))
    for index, (token_id, label) in enumerate(zip(ids, labels, strict=True)):
        if label not in (token_id, IGNORED_LABEL):
            raise RowError(
                "other_labels",
                f"labels[{index}] is {label}, but input_ids[{index}] is {token_id}; a label must be -100 or "
                "the id at the same position (not shifted)",
            )
    return [int(label != IGNORED_LABEL) for label in labels]


def _read_mask(row: Row, name: str, length: int) -> list[int]:
    """Return a mask column of zeros and ones. A missing column counts as all ones."""
    if row.get(name) is None:
        return [1] * length
    mask = _read_numbers(row, name, length)
    if other := set(mask) - {0, 1}:
        raise RowError("wrong_type", f"{name} has {min(other)}, but may have only 0 and 1")
    return list(map(int, mask))


def _read_numbers(row: Row, name: str, length: int | None = None) -> list[int]:
    values = row[name]
    if isinstance(values, str):  # the cell of a CSV file
        with contextlib.suppress(ValueError, RecursionError):
            values = json.loads(values)
    if not isinstance(values, list) or not all(isinstance(value, int) for value in values):
        raise RowError("wrong_type", f"{name} is not a list of whole numbers: {values!r:.80}")
    if length is not None and len(values) != length:
        raise RowError("wrong_type", f"{name} has {len(values):,} values, but input_ids has {length:,}")
    return values
