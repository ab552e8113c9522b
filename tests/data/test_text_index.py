"""A text index tokenizes documents as they are read, and gives the same ids as a token shard."""

import random
import shutil
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np
import orjson
import pytest
import tokenizers

from tokenmill.data import text_index
from tokenmill.data.document import Document, DocumentWriter
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.text_index import TextShard, blocks_of, run_index
from tokenmill.data.tokenize import TokenizeConfig, run
from tokenmill.errors import FormatError, InputError, VersionError
from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Task
from tokenmill.tokens.shards import TokenShard
from tokenmill.tokens.tokenizer import Tokenizer, train

CONFIG = TokenizeConfig(heldout_share=0.2, batch_documents=7)


def texts(count: int) -> list[str]:
    draw = random.Random(3)
    words = ["the", "of", "and", "to", "in", "is", "that", "for", "größer", "你好", "1234", "was\nwith"]
    return [" ".join(draw.choices(words, k=int(draw.paretovariate(0.7)) % 500)) for _ in range(count)]


def piece(path: Path, index: int = 0, start: int = 0, end: int = 0) -> Piece:
    size = path.stat().st_size
    return Piece(
        url=str(path), name=path.name, file_index=index, start=start, end=end or size, num_bytes=size
    )


def write_zst(path: Path, documents: Sequence[Document]) -> Path:
    with path.open("wb") as file:
        writer = DocumentWriter(file)
        for document in documents:
            writer.write(document)
        writer.close()
    return path


def write_lines(path: Path, documents: Sequence[Document]) -> Path:
    lines = [
        orjson.dumps({"id": document.id, "text": document.text, "metadata": document.metadata})
        for document in documents
    ]
    lines.insert(5, b"broken")
    path.write_bytes(b"\n".join(lines))
    return path


@pytest.fixture(scope="module")
def tokenizer_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("tokenizer") / "tokenizer.json"
    path.write_bytes(train(texts(100), vocab_size=400).data)
    return path


@pytest.fixture
def documents() -> list[Document]:
    return [
        Document(id=f"d{index}", text=text, metadata={"spans": [[0, len(text) // 2]]} if index % 3 else {})
        for index, text in enumerate(texts(300))
    ]


def task_for(folder: Path, tokenizer_file: Path, pieces: Sequence[Piece]) -> Task:
    shard = Shard(index=0, inputs={"documents": tuple(pieces), "tokenizer": (piece(tokenizer_file),)})
    job = Job(name="index", entry="tokenmill.data.text_index.run_index")
    return Task(job=job, shard=shard, num_shards=1, attempt="a0", job_url=str(folder))


def output(task: Task, name: str) -> str:
    return f"{task.job_url}/{next(item['path'] for item in task.outputs if item['name'] == name)}"


def both(
    folder: Path, tokenizer_file: Path, pieces: Sequence[Piece], config: TokenizeConfig = CONFIG
) -> list[tuple[TokenShard, TextShard]]:
    tasks = [task_for(folder / name, tokenizer_file, pieces) for name in ("tokens", "index")]
    run(config, tasks[0])
    run_index(config, tasks[1])
    names = ("train_tokens", "heldout_tokens", "train_documents", "broken/json")
    counters = [{name: task.counters.values.get(name) for name in names} for task in tasks]
    assert counters[0] == counters[1]
    tokenizer = Tokenizer.load(str(tokenizer_file))
    files = {found.name: found for found in pieces}
    return [
        (
            TokenShard(output(tasks[0], f"{port}/00000.tokens")),
            TextShard(output(tasks[1], f"{port}/00000.textindex"), files, tokenizer),
        )
        for port in ("train", "heldout")
    ]


def check_equal(shard: TokenShard, text: TextShard) -> None:
    assert text.num_tokens == shard.num_tokens
    assert text.ends.tolist() == shard.ends.tolist()
    assert (text.vocab_size, text.tokenizer_sha256) == (shard.vocab_size, shard.tokenizer_sha256)
    draw = random.Random(0)
    ranges = [(0, shard.num_tokens), (0, 1), (shard.num_tokens - 1, shard.num_tokens)]
    ranges += [tuple(sorted(draw.sample(range(shard.num_tokens), 2))) for _ in range(6)]  # type: ignore[misc]  # pairs
    for start, end in ranges:
        assert text.read(start, end).tolist() == shard.read(start, end).tolist()
        want, got = shard.counted(start, end), text.counted(start, end)
        assert (want is None and got is None) or np.array_equal(want, got)  # type: ignore[arg-type]  # both or none


@pytest.mark.parametrize(
    ("write", "name"), [(write_zst, "a.jsonl.zst"), (write_lines, "a.jsonl"), (write_lines, "a.json")]
)
def test_text_index_gives_the_same_token_ids_as_a_token_shard(
    tmp_path: Path,
    tokenizer_file: Path,
    documents: list[Document],
    write: Callable[[Path, list[Document]], Path],
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("tokenmill.data.document.FRAME_BYTES", 3000)
    monkeypatch.setattr(text_index, "_BLOCK_BYTES", 3000)
    path = write(tmp_path / name, documents)
    assert len(blocks_of(piece(path))) > 10 or name == "a.json"
    for shard, text in both(tmp_path, tokenizer_file, [piece(path)]):
        check_equal(shard, text)


def test_text_index_over_byte_ranges_of_several_files_matches_the_token_shard(
    tmp_path: Path, tokenizer_file: Path, documents: list[Document], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tokenmill.data.document.FRAME_BYTES", 3000)
    one = write_zst(tmp_path / "a.jsonl.zst", documents[:200])
    two = write_zst(tmp_path / "b.jsonl.zst", documents[200:])
    size = one.stat().st_size
    pieces = [piece(one, 0, size // 3, size), piece(two, 1, 0, two.stat().st_size // 2)]
    for shard, text in both(tmp_path, tokenizer_file, pieces):
        check_equal(shard, text)


def test_text_index_gives_the_same_loss_mask_as_a_token_shard(
    tmp_path: Path, tokenizer_file: Path, documents: list[Document]
) -> None:
    path = write_zst(tmp_path / "a.jsonl.zst", documents)
    config = replace(CONFIG, loss_spans_key="spans")
    for shard, text in both(tmp_path, tokenizer_file, [piece(path)], config):
        assert shard.has_mask
        check_equal(shard, text)


def test_text_index_matches_the_token_shard_when_the_tokenizer_adds_a_bos_token(
    tmp_path: Path, tokenizer_file: Path, documents: list[Document]
) -> None:
    made = tokenizers.Tokenizer.from_file(str(tokenizer_file))
    made.add_special_tokens(["<s>"])
    begin = made.token_to_id("<s>")
    made.post_processor = tokenizers.processors.TemplateProcessing(
        single="<s> $A", special_tokens=[("<s>", begin)]
    )
    made.save(str(tmp_path / "tokenizer.json"))
    path = write_zst(tmp_path / "a.jsonl.zst", documents)
    config = replace(CONFIG, loss_spans_key="spans")
    for shard, text in both(tmp_path, tmp_path / "tokenizer.json", [piece(path)], config):
        check_equal(shard, text)
        assert {int(shard.document(index)[0]) for index in range(len(shard))} == {begin}


def test_text_index_uses_the_reader_options_it_was_built_with(tmp_path: Path, tokenizer_file: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes(b"\n".join(orjson.dumps({"id": i, "body": f"one two {i}"}) for i in range(50)))
    reader = ReaderConfig(
        text_key="body", metadata_keys=("more",), duplicate_ids="stop", max_broken_share=0.1
    )
    for shard, text in both(tmp_path, tokenizer_file, [piece(path)], replace(CONFIG, reader=reader)):
        assert len(shard) > 0
        check_equal(shard, text)
    with path.open("ab") as file:
        file.write(b"\nbroken" * 10)
    with pytest.raises(FormatError):
        run_index(replace(CONFIG, reader=reader), task_for(tmp_path / "again", tokenizer_file, [piece(path)]))


def test_concurrent_text_index_reads_match_the_token_shard(
    tmp_path: Path, tokenizer_file: Path, documents: list[Document], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tokenmill.data.document.FRAME_BYTES", 3000)
    path = write_zst(tmp_path / "a.jsonl.zst", documents)
    shard, text = both(tmp_path, tokenizer_file, [piece(path)])[0]
    draw = random.Random(1)
    starts = [draw.randrange(shard.num_tokens - 50) for _ in range(400)]
    with ThreadPoolExecutor(8) as pool:
        found = list(pool.map(lambda start: text.read(start, start + 50).tolist(), starts))
    assert found == [shard.read(start, start + 50).tolist() for start in starts]


def test_text_index_detects_documents_changed_since_indexing(
    tmp_path: Path, tokenizer_file: Path, documents: list[Document]
) -> None:
    path = write_zst(tmp_path / "a.jsonl.zst", documents)
    _, text = both(tmp_path, tokenizer_file, [piece(path)], replace(CONFIG, heldout_share=0.0))[0]
    documents[7].text = documents[7].text[::-1] + " more"
    write_zst(path, documents)
    text.read(0, int(text.ends[6]))
    with pytest.raises(FormatError, match=r"changed since it was indexed(.|\n)*document 7"):
        text.read(int(text.ends[6]), int(text.ends[7]))
    write_zst(path, documents[:7])
    text = TextShard(text.url, {path.name: piece(path)}, Tokenizer.load(str(tokenizer_file)))
    with pytest.raises(FormatError, match=r"changed since it was indexed(.|\n)*got: 0 ids"):
        text.read(int(text.ends[7]), int(text.ends[8]))


def test_text_index_rejects_missing_documents_wrong_tokenizer_and_damaged_or_newer_file(
    tmp_path: Path, tokenizer_file: Path, documents: list[Document]
) -> None:
    path = write_zst(tmp_path / "a.jsonl.zst", documents)
    _, text = both(tmp_path, tokenizer_file, [piece(path)])[0]
    tokenizer, files = Tokenizer.load(str(tokenizer_file)), {path.name: piece(path)}
    with pytest.raises(InputError, match=r"missing(.|\n)*a\.jsonl\.zst"):
        TextShard(text.url, {}, tokenizer)
    with pytest.raises(FormatError, match="another tokenizer"):
        TextShard(text.url, files, train(texts(50), vocab_size=300))
    index = Path(text.url)
    data = index.read_bytes()
    for damaged in (data[:-1], data[:200], data[:16] + b"x" + data[17:], b"other" + data):
        index.write_bytes(damaged)
        with pytest.raises(FormatError, match=r"truncated or damaged|not an index"):
            TextShard(text.url, files, tokenizer)
    index.write_bytes(data[:8] + (2).to_bytes(4, "little") + data[12:])
    with pytest.raises(VersionError, match="newer"):
        TextShard(text.url, files, tokenizer)


def test_text_index_and_token_shard_of_an_empty_input_have_no_tokens(
    tmp_path: Path, tokenizer_file: Path
) -> None:
    path = write_zst(tmp_path / "a.jsonl.zst", [])
    for shard, text in both(tmp_path, tokenizer_file, [piece(path)]):
        assert (text.num_tokens, len(text.ends)) == (0, 0) == (shard.num_tokens, len(shard))


def test_text_index_still_works_after_the_document_file_is_moved(
    tmp_path: Path, tokenizer_file: Path, documents: list[Document]
) -> None:
    path = write_zst(tmp_path / "a.jsonl.zst", documents)
    shard, text = both(tmp_path, tokenizer_file, [piece(path)])[0]
    moved = tmp_path / "elsewhere.zst"
    shutil.move(path, moved)
    moved = moved.rename(tmp_path / "moved.jsonl.zst")
    files = {"a.jsonl.zst": replace(piece(moved), name="a.jsonl.zst")}
    check_equal(shard, TextShard(text.url, files, Tokenizer.load(str(tokenizer_file))))


@pytest.mark.not_quick
def test_text_index_of_wikitext_is_refused_if_its_head_lacks_the_reading_rule(tmp_path, tokenizer_file):
    dump = tmp_path / "wiki.xml"
    page = "<title>Ash</title><revision><text>It grows. It is {{x}} tall.</text></revision>"
    dump.write_text(f"<mediawiki><page>{page}</page></mediawiki>")
    task = task_for(tmp_path / "job", tokenizer_file, [piece(dump)])
    run_index(TokenizeConfig(heldout_share=0), task)
    url = output(task, f"train/{task.shard_name}.textindex")
    files = {dump.name: piece(dump)}
    shard = TextShard(url, files, Tokenizer(tokenizer_file.read_bytes()))
    assert len(shard.read(0, shard.num_tokens)) == shard.num_tokens
    assert [each.text for each in text_index.read_indexed(url, files)] == ["Ash\nIt grows."]

    Path(url).write_bytes(Path(url).read_bytes().replace(b"whole_sentences", b"other_sentences"))
    with pytest.raises(FormatError, match="build the index again"):
        list(text_index.read_indexed(url, files))
