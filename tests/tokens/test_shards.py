"""The token shard format: its golden bytes, and every way a file can be wrong."""

import io
import mmap
import random
import zlib
from pathlib import Path

import numpy as np
import pytest
from tools.lib.token_dataset import TokenDataset

from tokenmill.errors import ConfigError, FormatError, InputError, VersionError
from tokenmill.tokens.shards import ShardOutput, ShardWriter, TokenShard, open_shards

SHA256 = bytes(range(32)).hex()

# Documents (5, 6, 7) and (), end id 0, vocabulary of 300; written out by hand from the docstring.
BODY = (
    b"TMTOKENS"
    + (2).to_bytes(4, "little")  # version
    + (2).to_bytes(4, "little")  # bytes per id
    + (300).to_bytes(8, "little")  # vocab_size
    + (0).to_bytes(8, "little")  # end_id
    + bytes(range(32))
    + bytes(64)
    + b"".join(token.to_bytes(2, "little") for token in (5, 6, 7, 0, 0))
    + bytes(6)  # up to a multiple of eight
    + (4).to_bytes(8, "little")
    + (5).to_bytes(8, "little")
)


def with_footer(body: bytes, *, flags: int = 0) -> bytes:
    counts = (2).to_bytes(8, "little") + (5).to_bytes(8, "little") + flags.to_bytes(4, "little")
    return body + counts + zlib.crc32(body).to_bytes(4, "little") + bytes(8) + b"TMTOKEND"


GOLDEN = with_footer(BODY)
# The same with a mask: 5 does not count, 6 and 7 do, the first end does, the second does not.
GOLDEN_MASK = with_footer(BODY + bytes([0b01110]) + bytes(7), flags=1)
GOLDEN_1 = (
    b"TMTOKENS"
    + (1).to_bytes(4, "little")  # version
    + (2).to_bytes(4, "little")  # bytes per id
    + (2).to_bytes(8, "little")  # documents
    + (5).to_bytes(8, "little")  # tokens
    + (300).to_bytes(8, "little")  # vocab_size
    + bytes(range(32))
    + bytes(56)
    + b"".join(token.to_bytes(2, "little") for token in (5, 6, 7, 0, 0))
    + bytes(6)  # up to a multiple of eight
    + (4).to_bytes(8, "little")
    + (5).to_bytes(8, "little")
)


def packed(documents: list[list[int]], *, vocab_size: int = 300, sha256: str = SHA256) -> bytes:
    writer = ShardWriter(vocab_size=vocab_size, tokenizer_sha256=sha256, end_id=0)
    for document in documents:
        writer.add(document)
    file = io.BytesIO()
    writer.write(file)
    return file.getvalue()


def stored(folder: Path, data: bytes, name: str = "00000.tokens") -> str:
    path = folder / name
    path.write_bytes(data)
    return str(path)


def test_token_shard_matches_golden_bytes() -> None:
    assert packed([[5, 6, 7], []]) == GOLDEN


def test_token_shard_with_loss_mask_matches_golden_bytes_and_reads_back(tmp_path: Path) -> None:
    writer = ShardWriter(vocab_size=300, tokenizer_sha256=SHA256, end_id=0)
    writer.add([5, 6, 7], [False, True, True, True])
    writer.add([], [False])
    file = io.BytesIO()
    writer.write(file)
    assert file.getvalue() == GOLDEN_MASK
    shard = TokenShard(stored(tmp_path, GOLDEN_MASK))
    assert shard.has_mask
    counted = [shard.counted(start, 5) for start in range(5)]
    assert [part.tolist() for part in counted if part is not None] == [
        [False, True, True, True, False][start:] for start in range(5)
    ]
    shard.verify()


@pytest.mark.parametrize(("golden", "end_id"), [(GOLDEN, 0), (GOLDEN_1, None)])
def test_golden_token_shards_read_back_through_mmap(
    tmp_path: Path, golden: bytes, end_id: int | None
) -> None:
    shard = TokenShard(stored(tmp_path, golden))
    assert (shard.end_id, shard.has_mask, shard.counted(0, 5)) == (end_id, False, None)
    shard.verify()
    assert shard.ids.tolist() == [5, 6, 7, 0, 0]
    assert shard.ids.dtype == np.uint16
    assert [shard.document(index).tolist() for index in range(len(shard))] == [[5, 6, 7, 0], [0]]
    assert (shard.vocab_size, shard.tokenizer_sha256, shard.num_tokens) == (300, SHA256, 5)
    owner = shard.ids
    while isinstance(owner.base, np.ndarray):
        owner = owner.base
    assert isinstance(owner.base, mmap.mmap)


@pytest.mark.parametrize(("vocab_size", "dtype"), [(65_536, np.uint16), (65_537, np.uint32)])
def test_token_id_dtype_depends_on_vocab_size(tmp_path: Path, vocab_size: int, dtype: type) -> None:
    shard = TokenShard(stored(tmp_path, packed([[vocab_size - 1, 1]], vocab_size=vocab_size)))
    assert shard.ids.dtype == dtype
    assert shard.ids.tolist() == [vocab_size - 1, 1, 0]


def test_empty_token_shard_has_no_documents_or_tokens(tmp_path: Path) -> None:
    shard = TokenShard(stored(tmp_path, packed([])))
    assert (len(shard), shard.num_tokens) == (0, 0)


def test_token_shard_can_be_read_from_memory_url(tmp_path: Path) -> None:
    import fsspec

    with fsspec.open("memory://shards/a.tokens", "wb") as file:
        file.write(GOLDEN)
    assert TokenShard("memory://shards/a.tokens").ids.tolist() == [5, 6, 7, 0, 0]


@pytest.mark.parametrize("token", [-1, 300])
def test_writing_token_id_outside_vocabulary_raises_format_error(token: int) -> None:
    with pytest.raises(FormatError, match=r"outside the vocabulary(.|\n)*document 1(.|\n)*299"):
        packed([[1], [2, token]])


@pytest.mark.parametrize("golden", [GOLDEN, GOLDEN_1, GOLDEN_MASK])
@pytest.mark.parametrize("length", [0, 7, 100, 128, 135, -48, -40, -8, -1, None])
def test_truncated_or_extended_token_shard_is_refused(
    tmp_path: Path, golden: bytes, length: int | None
) -> None:
    data = golden + b"x" if length is None else golden[:length]
    with pytest.raises(FormatError, match=r"not a token shard|truncated or damaged") as caught:
        TokenShard(stored(tmp_path, data))
    assert "00000.tokens" in caught.value.where


def test_file_that_is_not_a_token_shard_is_refused(tmp_path: Path) -> None:
    with pytest.raises(FormatError, match="not a token shard"):
        TokenShard(stored(tmp_path, b"{}" * 100))


def test_token_shard_with_newer_format_version_is_refused(tmp_path: Path) -> None:
    data = GOLDEN[:8] + (4).to_bytes(4, "little") + GOLDEN[12:]
    with pytest.raises(VersionError, match=r"expected: 1 … 3\n  got: 4"):
        TokenShard(stored(tmp_path, data))


@pytest.mark.parametrize("place", [20, 130, 138, 140, 148, len(GOLDEN_MASK) - 45, len(GOLDEN_MASK) - 20])
def test_flipped_bit_in_token_shard_is_detected(tmp_path: Path, place: int) -> None:
    data = bytearray(GOLDEN_MASK)
    data[place] ^= 4
    with pytest.raises(FormatError, match="damaged"):
        TokenDataset([TokenShard(stored(tmp_path, bytes(data)))]).verify()


def test_verify_detects_unsorted_document_ends_in_shard_without_checksum(tmp_path: Path) -> None:
    data = GOLDEN_1[:-16] + (5).to_bytes(8, "little") + (4).to_bytes(8, "little")
    with pytest.raises(FormatError, match="damaged"):
        TokenShard(stored(tmp_path, data)).verify()


def test_writing_shard_in_batches_gives_same_bytes_as_one_document_at_a_time() -> None:
    draw = random.Random(1)
    documents = [[draw.randrange(1, 300) for _ in range(draw.randrange(9))] for _ in range(40)]
    masks = [[draw.random() < 0.5 for _ in range(len(document) + 1)] for document in documents]
    writer = ShardWriter(vocab_size=300, tokenizer_sha256=SHA256, end_id=0)
    for document, mask in zip(documents, masks, strict=True):
        writer.add(document, mask)
    one = io.BytesIO()
    writer.write(one)
    many = io.BytesIO()
    output = ShardOutput(many, vocab_size=300, tokenizer_sha256=SHA256, end_id=0, has_mask=True)
    for start in range(0, 40, 7):
        some = [[*document, 0] for document in documents[start : start + 7]]
        flags = np.concatenate([np.array(mask, bool) for mask in masks[start : start + 7]])
        output.add(np.concatenate(some), np.cumsum([len(document) for document in some]), flags)
    output.close()
    assert many.getvalue() == one.getvalue()
    assert (output.num_documents, output.num_tokens) == (40, sum(map(len, documents)) + 40)


def test_token_dataset_indexes_documents_across_shards(tmp_path: Path) -> None:
    parts = [[[1, 2], [3]], [], [[4]], [[], [5, 6]]]
    shards = [TokenShard(stored(tmp_path, packed(part), f"{i}.tokens")) for i, part in enumerate(parts)]
    dataset = TokenDataset(shards)
    documents = [[*document, 0] for part in parts for document in part]
    assert [dataset[index].tolist() for index in range(len(dataset))] == documents
    assert dataset[-1].tolist() == [5, 6, 0]
    with pytest.raises(IndexError, match="document 5 is out of range: there are 5"):
        dataset[5]
    dataset.verify()


def test_missing_token_shard_raises_input_error(tmp_path: Path) -> None:
    with pytest.raises(InputError, match="not found"):
        TokenShard(str(tmp_path / "none.tokens"))


def test_open_shards_refuses_shards_from_different_tokenizers(tmp_path: Path) -> None:
    first = stored(tmp_path, GOLDEN, "a.tokens")
    second = stored(tmp_path, packed([[1]], sha256="ab" * 32), "b.tokens")
    assert len(open_shards([first, first])) == 2
    with pytest.raises(ConfigError, match=r"another tokenizer(.|\n)*abababababab"):
        open_shards([first, second])


def test_open_shards_refuses_shards_that_mismatch_model_vocab_size_or_tokenizer(tmp_path: Path) -> None:
    url = stored(tmp_path, GOLDEN)
    assert open_shards([url], vocab_size=300, tokenizer_sha256=SHA256)
    with pytest.raises(ConfigError, match=r"expected: vocab_size 512(.|\n)*got: vocab_size 300"):
        open_shards([url], vocab_size=512)
    with pytest.raises(ConfigError, match="another tokenizer"):
        open_shards([url], tokenizer_sha256="cd" * 32)
