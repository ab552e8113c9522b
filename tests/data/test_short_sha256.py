"""The kernel for SHA-256 of short texts gives the digests of ``hashlib``."""

import hashlib

import pytest

from tokenmill.data.document_columns import DocumentColumns
from tokenmill.data.heldout import choose_heldout, is_heldout
from tokenmill.data.packed_texts import pack_texts
from tokenmill.data.short_sha256 import MAX_MESSAGE_BYTES, hash_short_texts

pytestmark = pytest.mark.not_quick  # the kernel must be compiled


@pytest.mark.parametrize("prefix", [b"", b"odd", b"heldout:"])
def test_messages_of_every_size_that_fits_one_block_have_the_digests_of_hashlib(prefix):
    sizes = range(MAX_MESSAGE_BYTES - len(prefix) + 1)
    texts = [hashlib.shake_128(bytes([seed])).digest(size) for size in sizes for seed in range(5)]
    expected = [int.from_bytes(hashlib.sha256(prefix + text).digest()[:8], "big") for text in texts]
    assert hash_short_texts(prefix, pack_texts(texts)).tolist() == expected


def test_one_longer_message_leaves_all_to_hashlib():
    assert hash_short_texts(b"a", pack_texts(["", "b" * MAX_MESSAGE_BYTES])) is None


@pytest.mark.parametrize("stem", ["", "語😀", "\ud83d", "a" * 45, "é" * 23, "book#copy=2/"], ids=ascii)
def test_batch_with_packed_texts_holds_out_the_documents_that_hashlib_chooses(stem):
    # With two digits, the long stems give ids of 47 and 48 bytes. Only 47 bytes fit the kernel's block.
    ids = [stem, *(f"{stem}{number}" for number in range(100))]
    batch = DocumentColumns(
        ids=ids,
        texts=pack_texts(["A text."] * len(ids)),
        urls=[""] * len(ids),
        metadata={},
        positions=range(len(ids)),
        file_index=0,
        row_layout=None,
    )
    [(_, _, heldout)] = choose_heldout(iter([(batch, None)]), 0.5, 0)
    assert heldout.tolist() == [is_heldout(document_id, 0.5) for document_id in ids]
