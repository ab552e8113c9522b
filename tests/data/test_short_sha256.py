"""The kernel for SHA-256 of short texts gives the digests of ``hashlib``."""

import hashlib

import pytest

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
