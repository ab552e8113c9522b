"""Token files of other projects, opened in place.

``golden/foreign`` holds ``DOCUMENTS`` as written by ``IndexedDatasetBuilder`` of megatron-core 0.16.1,
``TokenizedFile`` of datatrove 0.10.1 and ``MemmapWriter`` of dolma 1.2.1. The files ``narrow`` have 2 bytes
an id. The files ``wide`` have 4, two sequences a document in Megatron's, and a loss mask in datatrove's.
"""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from small_tokenizers import make

from tokenmill import storage
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.executors.planning.estimate import EstimateRequest, InputOrigin
from tokenmill.tokens.origins import shards_at
from tokenmill.tokens.shards import ShardWriter, document_borders, open_shards, read_vocab_size
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.planning.checks import check_pretraining
from tokenmill.training.trainer_config import TrainerConfig

DOCUMENTS = [
    [1 + (7 * number + 13 * index) % 250 for index in range(length)] + [0]
    for number, length in enumerate((5, 40, 1, 17, 30))
]
FOLDERS = {"bin": "megatron", "ds": "datatrove", "npy": "olmo"}


@pytest.fixture
def folder(tmp_path):
    for name in FOLDERS.values():
        shutil.copytree(Path(__file__).parent / "golden/foreign" / name, tmp_path, dirs_exist_ok=True)
    make("<|endoftext|>").save(str(tmp_path / "tokenizer.json"))
    return tmp_path


def input_of(folder, *names, **declared):
    (folder / "tokens.json").write_text(json.dumps(declared))
    return [str(folder / name) for name in (*names, "tokenizer.json", "tokens.json")]


def plan(urls):
    return shards_at(InputOrigin(files=lambda: {url: url for url in urls}))


@pytest.mark.not_quick
@pytest.mark.parametrize("suffix", FOLDERS)
@pytest.mark.parametrize(("name", "dtype"), [("narrow", "uint16"), ("wide", "uint32")])
def test_external_token_file_reads_like_a_native_token_shard(folder, suffix, name, dtype, monkeypatch):
    monkeypatch.setattr("tokenmill.tokens.foreign_ids._NEARBY_IDS", 2)
    monkeypatch.setattr("tokenmill.tokens.foreign_ids._SCANNED_IDS", 7)
    tokenizer = Tokenizer.load(str(folder / "tokenizer.json"))
    writer = ShardWriter(vocab_size=tokenizer.vocab_size, tokenizer_sha256=tokenizer.sha256, end_id=0)
    for document in DOCUMENTS:
        writer.add(document[:-1])
    with (folder / "own.tokens").open("wb") as file:
        writer.write(file)
    urls = input_of(folder, "own.tokens", f"{name}.{suffix}", **({"dtype": dtype} if suffix == "npy" else {}))
    own, foreign = open_shards(urls, tokenizer_sha256=tokenizer.sha256)
    for start in range(0, own.num_tokens, 3):
        for end in range(start + 1, own.num_tokens + 1, 4):
            assert list(document_borders(foreign, start, end)) == list(document_borders(own, start, end))
    assert [foreign.document(number).tolist() for number in range(len(foreign))] == DOCUMENTS
    assert foreign.ends.tolist() == own.ends.tolist()
    assert [(each.size, each.sha256) for each in plan(urls)] == [(tokenizer.vocab_size, tokenizer.sha256)]
    assert read_vocab_size(urls[1:]) == tokenizer.vocab_size
    foreign.verify()


@pytest.mark.parametrize("suffix", FOLDERS)
def test_external_token_file_can_be_read_from_s3(folder, suffix, s3_base):
    input_of(folder, **({"dtype": "uint16"} if suffix == "npy" else {}))
    for path in folder.iterdir():
        with storage.create(f"{s3_base}/{path.name}") as file:
            file.write(path.read_bytes())
    [shard] = open_shards(
        [f"{s3_base}/{name}" for name in (f"narrow.{suffix}", "tokenizer.json", "tokens.json")]
    )
    assert [shard.document(number).tolist() for number in range(len(shard))] == DOCUMENTS


def test_native_token_shard_is_recognized_despite_bin_suffix(tmp_path):
    with (tmp_path / "own.bin").open("wb") as file:
        ShardWriter(vocab_size=9, tokenizer_sha256="0" * 64, end_id=0).write(file)
    assert read_vocab_size([str(tmp_path / "own.bin")]) == 9


def test_open_shards_skips_index_and_metadata_files_of_external_formats(folder):
    names = sorted(path.name for path in folder.glob("narrow.*"))
    shards = open_shards(input_of(folder, *names, dtype="uint16"))
    assert [Path(shard.url).name for shard in shards] == ["narrow.bin", "narrow.ds", "narrow.npy"]


def test_datatrove_file_opens_without_metadata_and_its_loss_mask_is_applied(folder):
    for path in folder.glob("*.metadata"):
        path.unlink()
    narrow, wide = open_shards(input_of(folder, "narrow.ds", "wide.ds"))
    assert narrow.ids.tolist() == wide.ids.tolist()
    assert narrow.counted(4, 10) is None
    assert wide.counted(4, 10).tolist() == [True, True, False, False, True, True]


def test_npy_token_file_takes_its_dtype_from_the_header(folder):
    np.save(folder / "saved.npy", np.concatenate(DOCUMENTS))
    [shard] = open_shards(input_of(folder, "saved.npy"))
    assert [shard.document(number).tolist() for number in range(len(shard))] == DOCUMENTS


@pytest.mark.parametrize("check", [open_shards, plan])
@pytest.mark.parametrize(
    ("name", "declared", "error", "words"),
    [
        ("wide.npy", {}, ConfigError, "does not state its dtype"),
        ("wide.npy", {"dtype": "uint16"}, ConfigError, '(?s)every second id is 0.*"uint32"'),
        ("narrow.npy", {"dtype": "uint32"}, ConfigError, "outside the vocabulary"),
        ("narrow.npy", {"dtype": "uint61"}, ConfigError, "uint16"),
        ("narrow.bin", {"dtype": "uint32"}, ConfigError, "dtype differs from the declared"),
        ("narrow.bin", {"end_id": 255}, ConfigError, '(?s)do not end with.*"end_id": null'),
        ("narrow.ds", {"end_id": -1}, ConfigError, "not a token id of the tokenizer"),
        ("narrow.ds", {"eos_id": 0}, ConfigError, "end_id"),
        ("narrow.idx", {}, InputError, "an index file without its token file"),
    ],
)
def test_wrong_declared_format_of_external_token_file_is_refused(folder, check, name, declared, error, words):
    with pytest.raises(error, match=words):
        check(input_of(folder, name, **declared))


@pytest.mark.parametrize("num_cut_bytes", [1, 8])
@pytest.mark.parametrize(
    "cut", ["wide.bin", "wide.idx", "wide.ds", "wide.ds.index", "wide.ds.loss", "wide.npy"]
)
def test_truncated_external_token_file_is_refused(folder, cut, num_cut_bytes):
    (folder / cut).write_bytes((folder / cut).read_bytes()[:-num_cut_bytes])
    urls = input_of(folder, cut, dtype="uint32") if "npy" in cut else input_of(folder, "wide.bin", "wide.ds")
    with pytest.raises(FormatError, match="is truncated"):
        plan(urls)


@pytest.mark.parametrize(("name", "index"), [("wide.bin", "wide.idx"), ("wide.ds", "wide.ds.index")])
def test_external_token_file_without_index_or_tokenizer_is_refused(folder, name, index):
    with pytest.raises(InputError, match="do not identify their tokenizer"):
        plan([str(folder / name)])
    (folder / index).unlink()
    (folder / "wide.ds.metadata").unlink()
    with pytest.raises(InputError, match=f"(?s)has no index.*{index}"):
        plan(input_of(folder, name))


def test_token_id_outside_vocabulary_raises_error_when_read(folder):
    np.save(folder / "late.npy", np.array([1] * 5000 + [60_000, 0], np.uint16))
    [shard] = open_shards(input_of(folder, "late.npy"))
    with pytest.raises(ConfigError, match=r"(?s)outside the vocabulary.*token 5000"):
        shard.read(4990, 5002)


@pytest.mark.parametrize("border", [-5, 10**6])
def test_damaged_document_boundary_in_megatron_index_raises_format_error(folder, border):
    index = min(folder.glob("*.idx"))
    data = index.read_bytes()
    index.write_bytes(data[:-16] + np.int64(border).tobytes() + data[-8:])
    with pytest.raises(FormatError, match="boundaries in a Megatron index are damaged"):
        [shard.document(len(shard) - 1) for shard in open_shards(input_of(folder, f"{index.stem}.bin"))]


def test_datatrove_metadata_substitutes_for_index_and_detects_truncation(folder):
    (folder / "wide.ds.index").unlink()
    [shard] = open_shards(input_of(folder, "wide.ds"))
    assert [shard.document(number).tolist() for number in range(len(shard))] == DOCUMENTS
    (folder / "wide.ds").write_bytes((folder / "wide.ds").read_bytes()[:-8])
    with pytest.raises(FormatError, match="is truncated"):
        plan(input_of(folder, "wide.ds"))


def test_suggested_fix_for_datatrove_file_without_index_keeps_document_boundaries(folder):
    np.concatenate(DOCUMENTS).astype("<u2")[:90].tofile(folder / "bare.ds")
    with pytest.raises(InputError, match="has no index") as caught:
        plan(input_of(folder, "bare.ds"))
    advised = json.loads(re.search("echo '(.*?)'", str(caught.value))[1])
    [shard] = open_shards(input_of(folder, "bare.ds", **advised))
    assert shard.ends.tolist() == [6, 47, 49, 67, 90]
    assert document_borders(shard, 60, 80).tolist() == [49, 67, 90]


@pytest.mark.parametrize("name", ["narrow.bin", "narrow.ds", "narrow.npy", "bare.ds"])
def test_suggested_fix_for_token_file_without_end_token_sets_end_id_to_null(folder, name):
    np.arange(1, 99, dtype="<u2").tofile(folder / name)
    with pytest.raises((ConfigError, FormatError), match="end token") as caught:
        plan(input_of(folder, name, dtype="uint16"))
    assert re.findall(r'"end_id": (\w+)', str(caught.value)) == ["null"]
    assert plan(input_of(folder, name, dtype="uint16", end_id=None))


def test_datatrove_file_is_accepted_when_first_end_token_follows_many_chunks(folder):
    np.array([5] * 6002 + [0] + [7, 5] + [5] * 5, "<u2").tofile(folder / "book.ds")
    np.array([*range(10, 6001, 10), 6003, 6010], "<u8").tofile(folder / "book.ds.index")
    assert plan(input_of(folder, "book.ds"))
    with pytest.raises(ConfigError, match="do not end with"):
        plan(input_of(folder, "book.ds", end_id=7))


def find_warnings(folder, sources, declared=(), **options):
    urls = {key: input_of(folder, *names, **dict(declared)) for key, names in sources.items()}
    files = {key: {url: url for url in listed} for key, listed in urls.items()}
    origins = {key: InputOrigin(files=each.copy) for key, each in files.items()}
    request = EstimateRequest(num_tasks=1, hardware=None, origins=origins)
    return " ".join(check_pretraining(TrainerConfig(preset="test", **options), request).warnings)


@pytest.mark.parametrize(
    "sources", [{"tokens": ["narrow.ds", "wide.ds"]}, {"tokens": ["narrow.ds"], "heldout": ["wide.ds"]}]
)
@pytest.mark.parametrize(
    ("metadata", "is_refused"),
    [
        (b"team/other|4\n98\n98.0 T", True),
        (b"team/other\n98", True),
        (b"\xef\xbb\xbftokenizer.json|4\r\n98\r\n", False),
        (b"Unknown Tokenizer|4|4\n98", False),
        (b"", False),
    ],
)
def test_external_token_files_naming_different_tokenizers_are_refused(folder, sources, metadata, is_refused):
    (folder / "wide.ds.metadata").write_bytes(metadata)
    if is_refused:
        with pytest.raises(ConfigError, match=r"'tokenizer.json' for .*narrow.*'team/other' for .*wide"):
            find_warnings(folder, sources)
    declared = {"tokenizer_name": "ours"} if is_refused else {}
    assert not find_warnings(folder, sources, declared)


def test_default_packing_is_refused_for_chunks_that_end_within_a_document(folder):
    ids = (folder / "narrow.ds").read_bytes()
    (folder / "narrow.ds").write_bytes(ids[:-2] + ids[:2])
    with pytest.raises(ConfigError, match="packing=chunks"):
        find_warnings(folder, {"tokens": ["narrow.ds"]}, seq_len=48)
    assert not find_warnings(folder, {"tokens": ["narrow.ds"]}, seq_len=48, packing="chunks")


def test_prechunked_datatrove_training_file_triggers_hint_to_use_chunk_packing(folder):
    assert "packing=chunks" in find_warnings(folder, {"tokens": ["narrow.ds"]}, seq_len=48)
    assert not find_warnings(folder, {"tokens": ["narrow.ds"]}, seq_len=48, packing="chunks")
    assert not find_warnings(folder, {"tokens": ["narrow.ds"]}, seq_len=49)
    assert not find_warnings(folder, {"tokens": ["narrow.bin"]}, seq_len=48)
    assert not find_warnings(folder, {"tokens": ["narrow.bin"], "heldout": ["narrow.ds"]}, seq_len=48)
