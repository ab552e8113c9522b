"""From documents to token shards: nothing lost, nothing twice, the same bytes on every run."""

import hashlib
import json
import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from tokenmill.data.code.layout import RepositoryLayout
from tokenmill.data.code.parts import join_files
from tokenmill.data.document import Document, DocumentWriter
from tokenmill.data.heldout import choose_heldout, is_heldout
from tokenmill.data.tokenize import TokenizeConfig, encode_documents, load_tokenizer, run, run_train
from tokenmill.data.vocabulary.tokenizer_report import display_token
from tokenmill.data.vocabulary.tokenizer_training import TrainTokenizerConfig
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.operations.report_sections.files import build_text_warnings
from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Task, TaskStopped, Tolerance
from tokenmill.tokens.engine import Encoded, FastEngine
from tokenmill.tokens.shards import TokenShard
from tokenmill.tokens.special import END_TOKEN
from tokenmill.tokens.tokenizer import Tokenizer

WORDS = [
    "the",
    "of",
    "and",
    "to",
    "in",
    "is",
    "that",
    "for",
    "it",
    "as",
    "was",
    "with",
    "be",
    "by",
    "on",
    "not",
]


def texts(count: int) -> list[str]:
    draw = random.Random(3)
    return [" ".join(draw.choices(WORDS, k=draw.randint(1, 60))) + f" {index}." for index in range(count)]


def documents_file(folder: Path, documents: Sequence[Document], name: str = "00000.jsonl.zst") -> Path:
    path = folder / name
    with path.open("wb") as file:
        writer = DocumentWriter(file)
        for document in documents:
            writer.write(document)
        writer.close()
    return path


def piece(path: Path, index: int = 0) -> Piece:
    size = path.stat().st_size
    return Piece(
        url=str(path), name=path.name.replace(".a0", ""), file_index=index, start=0, end=size, num_bytes=size
    )


def task_for(folder: Path, shard_index: int = 0, **inputs: Sequence[Path]) -> Task:
    pieces = {
        name: tuple(piece(path, index) for index, path in enumerate(paths)) for name, paths in inputs.items()
    }
    shard = Shard(index=shard_index, inputs=pieces)
    job = Job(name="tokens", entry="tokenmill.data.tokenize.run")
    return Task(job=job, shard=shard, num_shards=1, attempt="a0", job_url=str(folder))


def output(task: Task, name: str) -> Path:
    path: str = next(item["path"] for item in task.outputs if item["name"] == name)
    return Path(task.job_url) / path


@pytest.fixture
def documents(tmp_path: Path) -> Path:
    return documents_file(
        tmp_path, [Document(id=f"d{index}", text=text) for index, text in enumerate(texts(500))]
    )


def trained(folder: Path, *paths: Path) -> Path:
    task = task_for(folder, documents=paths)
    run_train(TrainTokenizerConfig(vocab_size=320), task)
    return output(task, "tokenizer/tokenizer.json")


def test_train_and_heldout_token_shards_decode_to_the_original_documents(
    tmp_path: Path, documents: Path
) -> None:
    tokenizer_file = trained(tmp_path / "tokenizer", documents)
    task = task_for(tmp_path / "tokens", 7, documents=[documents], tokenizer=[tokenizer_file])
    run(TokenizeConfig(heldout_share=0.2, batch_documents=33), task)
    tokenizer = Tokenizer.load(str(tokenizer_file))
    found: dict[str, list[str]] = {}
    for port in ("train", "heldout"):
        shard = TokenShard(str(output(task, f"{port}/00007.tokens")))
        assert (shard.tokenizer_sha256, shard.vocab_size) == (tokenizer.sha256, tokenizer.vocab_size)
        ids = [shard.document(index).tolist() for index in range(len(shard))]
        assert all(document[-1] == tokenizer.end_id for document in ids)
        found[port] = [tokenizer.decode(document[:-1]) for document in ids]
    expected: dict[str, list[str]] = {"train": [], "heldout": []}
    for index, text in enumerate(texts(500)):
        expected["heldout" if is_heldout(f"d{index}", 0.2) else "train"].append(text)
    assert found == expected
    assert 60 < len(found["heldout"]) < 140
    counters = task.counters.values
    assert counters["train_documents"] + counters["heldout_documents"] == 500
    assert counters["train_tokens"] == TokenShard(str(output(task, "train/00007.tokens"))).num_tokens


@pytest.mark.parametrize(
    ("num_documents", "share", "num_heldout"), [(9, 1e-9, 0), (30, 1e-9, 3), (500, 1e-9, 8), (30, 0.0, 0)]
)
def test_a_small_corpus_has_heldout_documents(tmp_path, documents, num_documents, share, num_heldout):
    tokenizer_file = trained(tmp_path / "tokenizer", documents)
    few = [Document(id=f"d{index}", text=text) for index, text in enumerate(texts(num_documents))]
    path = documents_file(tmp_path, few, "few.jsonl.zst")
    task = task_for(tmp_path / "tokens", documents=[path], tokenizer=[tokenizer_file])
    run(TokenizeConfig(heldout_share=share, min_heldout_documents=8, batch_documents=33), task)
    counts = [len(TokenShard(str(output(task, f"{port}/00000.tokens")))) for port in ("train", "heldout")]
    assert counts == [num_documents - num_heldout, num_heldout]


@pytest.mark.parametrize(("num_shards", "num_heldout"), [(1, 3), (2, 0)])
def test_upsampled_documents_are_not_held_out_if_other_shards_may_have_copies(num_shards, num_heldout):
    batch = [Document(id=f"d{index}", text="one", metadata={"upsampled": 1}) for index in range(30)]
    [(_, _, heldout)] = choose_heldout(iter([(batch, None)]), 1e-9, 8, num_shards=num_shards)
    assert heldout.sum() == num_heldout


def test_token_shards_are_byte_identical_across_reruns_and_batch_sizes(
    tmp_path: Path, documents: Path
) -> None:
    tokenizers = [trained(tmp_path / f"tokenizer{index}", documents) for index in range(2)]
    assert tokenizers[0].read_bytes() == tokenizers[1].read_bytes()
    contents = []
    for index, batch in enumerate((1, 500)):
        task = task_for(tmp_path / f"tokens{index}", documents=[documents], tokenizer=[tokenizers[index]])
        run(TokenizeConfig(batch_documents=batch), task)
        contents.append([output(task, f"{port}/00000.tokens").read_bytes() for port in ("train", "heldout")])
    assert contents[0] == contents[1]


def test_empty_heldout_shard_is_written_when_heldout_share_is_zero(tmp_path: Path) -> None:
    path = documents_file(tmp_path, [Document(id="a", text="one two one two")])
    tokenizer_file = trained(tmp_path / "tokenizer", path)
    task = task_for(tmp_path / "tokens", documents=[path], tokenizer=[tokenizer_file])
    run(TokenizeConfig(heldout_share=0.0), task)
    assert len(TokenShard(str(output(task, "train/00000.tokens")))) == 1
    assert len(TokenShard(str(output(task, "heldout/00000.tokens")))) == 0


def test_tokenizer_training_text_is_limited_by_max_text_bytes(tmp_path: Path, documents: Path) -> None:
    task = task_for(tmp_path / "tokenizer", documents=[documents])
    run_train(TrainTokenizerConfig(vocab_size=300, max_text_bytes=1000), task)
    assert 1000 <= task.counters.values["tokenizer_text_bytes"] < 1400


@pytest.mark.parametrize(("bytes_per_id", "expected"), [(0, 900), (1, 900), (30, None), (10_000, 512)])
def test_min_bytes_per_id_shrinks_the_vocabulary_for_a_small_corpus(
    tmp_path: Path, bytes_per_id: int, expected: int | None
) -> None:
    draw = random.Random(0)
    text = " ".join("".join(draw.choices("abcdefgh", k=5)) for _ in range(4500))
    task = task_for(tmp_path, documents=[documents_file(tmp_path, [Document(id="a", text=text)])])
    run_train(TrainTokenizerConfig(vocab_size=900, min_bytes_per_id=bytes_per_id), task)
    found = Tokenizer.load(str(output(task, "tokenizer/tokenizer.json")))
    assert found.vocab_size == (expected or len(text) // bytes_per_id)
    assert task.counters.values["tokenizer_text_bytes"] == len(text)


def test_tokenizer_trained_with_a_custom_end_token_loads_with_that_token(
    tmp_path: Path, documents: Path
) -> None:
    task = task_for(tmp_path / "tokenizer", documents=[documents])
    run_train(TrainTokenizerConfig(vocab_size=300, special_tokens=("<stop>", "</s>")), task)
    files = [tmp_path / "tokenizer" / found["path"] for found in task.outputs]
    assert len(files) == 3
    again = task_for(tmp_path / "tokens", documents=[documents], tokenizer=files)
    assert load_tokenizer(again, "tokenizer", END_TOKEN).end_id == 0
    with pytest.raises(ConfigError, match="no such token"):
        load_tokenizer(again, "tokenizer", "<eos>")


def test_stop_tokens_end_generation_but_not_documents(tmp_path: Path, documents: Path) -> None:
    task = task_for(tmp_path / "tokenizer", documents=[documents])
    special = (END_TOKEN, "<|im_start|>", "<|im_end|>")
    run_train(TrainTokenizerConfig(vocab_size=300, special_tokens=special, stop_tokens=special[2:]), task)
    files = [tmp_path / "tokenizer" / found["path"] for found in task.outputs]
    again = task_for(tmp_path / "tokens", tokenizer=files)
    found = load_tokenizer(again, "tokenizer", END_TOKEN).special
    assert (found.end_id, found.stop_ids) == (0, (0, 2))


def test_tokenize_fails_on_broken_records_unless_tolerated_and_then_counts_them(
    tmp_path: Path, documents: Path
) -> None:
    tokenizer_file = trained(tmp_path / "tokenizer", documents)
    path = tmp_path / "plain.jsonl"
    path.write_text('{"id": "a", "text": "one two"}\n{"id": \n', encoding="utf-8")
    task = task_for(tmp_path / "tokens", documents=[path], tokenizer=[tokenizer_file])
    with pytest.raises(FormatError, match="too much of the input"):
        run(TokenizeConfig(), task)
    task = task_for(tmp_path / "tokens", documents=[path], tokenizer=[tokenizer_file])
    task.job = replace(task.job, tolerance=Tolerance(broken_share=0.5))
    run(TokenizeConfig(), task)
    assert task.counters.values["broken/json"] == task.counters.values["read/broken/json"] == 1
    assert task.counters.values["train_documents"] + task.counters.values["heldout_documents"] == 1


def test_tokenizer_training_without_documents_raises_input_error(tmp_path: Path) -> None:
    path = documents_file(tmp_path, [])
    with pytest.raises(InputError, match="no texts"):
        run_train(TrainTokenizerConfig(vocab_size=300), task_for(tmp_path, documents=[path]))


def test_tokenize_without_a_tokenizer_input_raises_input_error(tmp_path: Path, documents: Path) -> None:
    with pytest.raises(InputError, match=r"the input contains no tokenizer(.|\n)*no files"):
        run(TokenizeConfig(), task_for(tmp_path, documents=[documents]))
    with pytest.raises(InputError, match=r"got: 00000\.jsonl\.zst"):
        run(TokenizeConfig(), task_for(tmp_path, documents=[documents], tokenizer=[documents]))


def test_tokenize_config_rejects_out_of_range_heldout_share_and_batch_size(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="out of range"):
        TokenizeConfig(heldout_share=1.0)
    with pytest.raises(ConfigError, match="out of range"):
        TokenizeConfig(batch_documents=0)


def tokenized(
    folder: Path, config: TokenizeConfig, tokenizer_file: Path, *paths: Path
) -> tuple[Task, TokenShard]:
    task = task_for(folder, documents=paths, tokenizer=[tokenizer_file])
    run(config, task)
    return task, TokenShard(str(output(task, "train/00000.tokens")))


def test_tokenize_ignores_truncation_and_padding_saved_in_the_tokenizer(
    tmp_path: Path, documents: Path, caplog: pytest.LogCaptureFixture
) -> None:
    tokenizer_file = trained(tmp_path / "tokenizer", documents)
    _, wanted = tokenized(tmp_path / "plain", TokenizeConfig(), tokenizer_file, documents)
    saved = Tokenizer.load(str(tokenizer_file)).backend()
    saved.enable_truncation(4)
    saved.enable_padding(length=4)
    saved.save(str(tmp_path / "tokenizer.json"))
    _, found = tokenized(tmp_path / "saved", TokenizeConfig(), tmp_path / "tokenizer.json", documents)
    assert found.ids.tolist() == wanted.ids.tolist()
    assert "sets truncation at 4 tokens and padding, which is ignored" in caplog.text


def test_loss_spans_determine_which_tokens_count_toward_the_loss(tmp_path: Path, documents: Path) -> None:
    tokenizer_file = trained(tmp_path / "tokenizer", documents)

    # Three documents have the same text: with two spans, with an empty list of spans, and without the key.
    text = "the user asks: größer was it not\n the model answers"
    inner = [text.index("größer"), text.index("größer") + 6]
    last = [text.index("model"), len(text)]
    spans = [[inner, last], [], None]
    path = documents_file(
        tmp_path,
        [
            Document(id=f"d{index}", text=text, metadata={} if found is None else {"spans": found})
            for index, found in enumerate(spans)
        ],
        "spans.jsonl.zst",
    )
    config = TokenizeConfig(heldout_share=0.0, loss_spans_key="spans")
    _, shard = tokenized(tmp_path / "tokens", config, tokenizer_file, path)
    tokenizer = Tokenizer.load(str(tokenizer_file))

    # Decode the tokens of each document that count toward the loss.
    counted = shard.counted(0, shard.num_tokens)
    assert counted is not None
    found = []
    start = 0
    for index in range(3):
        ids, end = shard.document(index), int(shard.ends[index])
        found.append(tokenizer.decode(ids[counted[start:end]].tolist()))
        start = end

    # An empty list masks every token, and a missing key masks none.
    assert found[1] == ""
    assert found[2] == text + END_TOKEN
    # a token counts by its last character, so a blank before a span may come along
    assert found[0].replace(" ", "") == f"größermodelanswers{END_TOKEN}"


@pytest.mark.parametrize("spans", [[[0, 99]], [[3, 1]], [[-1, 2]], [[0, 1, 2]], "text", [["a", "b"]]])
def test_malformed_loss_spans_raise_format_error(tmp_path: Path, documents: Path, spans: object) -> None:
    tokenizer_file = trained(tmp_path / "tokenizer", documents)
    path = documents_file(tmp_path, [Document(id="a", text="one two", metadata={"s": spans})], "s.jsonl.zst")
    config = TokenizeConfig(heldout_share=0.0, loss_spans_key="s")
    with pytest.raises(FormatError, match=r"loss spans are invalid(.|\n)*document a, metadata s"):
        tokenized(tmp_path / "tokens", config, tokenizer_file, path)


def test_tokenize_falls_back_and_reports_when_the_fast_encoder_gives_different_ids(
    tmp_path: Path, documents: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    tokenizer_file = trained(tmp_path / "tokenizer", documents)

    # The fast encoder is used when it agrees with `tokenizers` on the checked texts.
    task, want = tokenized(tmp_path / "good", TokenizeConfig(), tokenizer_file, documents)
    assert task.counters.values["encoder/gigatoken_shards"] == 1
    assert task.counters.values["encoder/different_texts"] == 0
    assert task.counters.values["encoder/checked_texts"] == 32

    # Tokenize again with a copy of the tokenizer, and a fast encoder that gets one word wrong.
    again = tmp_path / "again" / "tokenizer.json"
    again.parent.mkdir()
    again.write_bytes(tokenizer_file.read_bytes())
    fast = FastEngine.encode

    def wrong_on_the(self: FastEngine, inputs: Sequence[str], *_: object) -> Encoded:
        return fast(self, [text.replace(" the ", " teh ") for text in inputs])

    monkeypatch.setattr(FastEngine, "encode", wrong_on_the)
    task, got = tokenized(tmp_path / "bad", TokenizeConfig(), again, documents)

    # The job falls back to `tokenizers`, writes the right ids, and reports the fallback.
    assert got.ids.tolist() == want.ids.tolist()
    assert task.counters.values["encoder/tokenizers_shards"] == 1
    assert task.counters.values["encoder/different_texts"] > 5
    assert (
        "encoding with tokenizers, which is slower: gigatoken and tokenizers give different ids"
        in caplog.text
    )
    assert ["tokenizers", 1] in next(f["rows"] for f in task.report.figures if f["title"] == "Encoder")


def test_lone_surrogate_is_tokenized_as_the_replacement_character(tmp_path: Path, documents: Path) -> None:
    tokenizer_file = trained(tmp_path / "tokenizer", documents)
    task = task_for(tmp_path / "tokens", documents=[documents], tokenizer=[tokenizer_file])
    tokenizer = Tokenizer.load(str(tokenizer_file))
    given = [
        Document(id=str(i), text=text) for i, text in enumerate(("one", "\ud800", "größer\udfff", "größer"))
    ]
    batches = list(encode_documents(task, TokenizeConfig(), tokenizer, documents=iter(given)))
    texts = [document.text for batch, _ in batches for document in batch]
    assert texts == ["one", "\ufffd", "größer\ufffd", "größer"]


def test_tokenization_batches_are_limited_by_text_size(tmp_path: Path, documents: Path) -> None:
    task = task_for(tmp_path / "tokens", documents=[documents])
    tokenizer = Tokenizer.load(str(trained(tmp_path / "tokenizer", documents)))
    given = [Document(id=str(i), text="one " * 600_000) for i in range(4)]
    batches = encode_documents(task, TokenizeConfig(), tokenizer, documents=iter(given))
    assert [len(batch) for batch, _ in batches] == [1, 1, 1, 1]


def test_heldout_selection_and_encoder_check_do_not_depend_on_reader_batch_size(tmp_path, documents):
    tokenizer_file = trained(tmp_path / "tokenizer", documents)
    few = [Document(id=f"d{index}", text=text) for index, text in enumerate(texts(40))]
    paths = [documents_file(tmp_path, few[at : at + 5], f"{at}.jsonl.zst") for at in range(0, 40, 5)]
    task = task_for(tmp_path / "tokens", documents=paths, tokenizer=[tokenizer_file])
    run(TokenizeConfig(heldout_share=1e-9, min_heldout_documents=3), task)
    lowest = sorted(few, key=lambda each: hashlib.sha256(f"heldout:{each.id}".encode()).digest())[:3]
    shard = TokenShard(str(output(task, "heldout/00000.tokens")))
    decode = Tokenizer.load(str(tokenizer_file)).decode
    assert {decode(shard.document(k)[:-1].tolist()) for k in range(3)} == {each.text for each in lowest}
    assert task.counters.values["encoder/checked_texts"] == 32


def test_tokenizer_training_stops_without_output_when_a_stop_is_requested(
    tmp_path: Path, documents: Path
) -> None:
    task = task_for(tmp_path, documents=[documents])
    task.stop_requested = lambda: True
    with pytest.raises(TaskStopped):
        run_train(TrainTokenizerConfig(vocab_size=300), task)
    assert not task.outputs


def test_sample_share_trains_the_tokenizer_on_a_deterministic_subset(tmp_path: Path, documents: Path) -> None:
    counts = []
    for number, share in enumerate((1.0, 0.3, 0.3)):
        task = task_for(tmp_path / f"tokenizer{number}", documents=[documents])
        run_train(TrainTokenizerConfig(vocab_size=300, sample_share=share), task)
        counts.append((task.counters.values["tokenizer_documents"], task.outputs[0]["sha256"]))
    assert counts[0][0] == 500
    assert 100 < counts[1][0] < 200
    assert counts[1] == counts[2]
    with pytest.raises(ConfigError, match=r"out of range\n  where: sample_share"):
        TrainTokenizerConfig(sample_share=0.0)


def test_tokenizer_report_lists_notable_tokens_and_fertility_by_language(tmp_path: Path) -> None:
    # Train on 90 documents, a third each in English, in German and without a language.
    languages = ["en", "de", None]
    path = documents_file(
        tmp_path,
        [
            Document(
                id=str(index), text=text, metadata={"language": languages[index % 3]} if index % 3 < 2 else {}
            )
            for index, text in enumerate(texts(90))
        ],
    )
    task = task_for(tmp_path / "tokenizer", documents=[path])
    run_train(TrainTokenizerConfig(vocab_size=320), task)
    tables = {figure["title"]: figure for figure in task.report.figures}

    # The first table lists the last, the longest and the most frequent tokens.
    rows = dict(tables["Tokenizer"]["rows"])
    tokenizer = Tokenizer.load(str(output(task, "tokenizer/tokenizer.json")))
    names = [display_token(tokenizer, token_id) for token_id in range(tokenizer.vocab_size)]
    assert names[tokenizer.encode(" ")[0]] == "␣"
    assert rows["last tokens"].split(" ") == names[-20:]
    longest = max(map(len, names))
    assert len(rows["longest tokens"].split(" ")[0]) == longest
    most, count = rows["most frequent tokens"].split(" ")[0].split("·")
    ids = [token_id for text in texts(90) for token_id in tokenizer.encode(text)]
    assert ids.count(names.index(most)) == int(count)
    assert int(count) == max(ids.count(token_id) for token_id in set(ids))

    # The fertility table has a row for each language. Recompute the English row.
    fertility = {row[0]: row[1:] for row in tables["Fertility of the tokenizer"]["rows"]}
    assert list(fertility) == ["de", "en", "unknown"]
    some = [text for index, text in enumerate(texts(90)) if index % 3 == 0]
    num_tokens = sum(len(tokenizer.encode(text)) for text in some)
    assert fertility["en"][0] == 30
    assert fertility["en"][2] == num_tokens
    assert fertility["en"][3] == pytest.approx(num_tokens / fertility["en"][1], abs=1e-3)
    assert fertility["en"][4] == pytest.approx(sum(map(len, some)) / num_tokens, abs=1e-3)


def test_tokenizer_report_omits_fertility_when_report_text_bytes_is_zero(
    tmp_path: Path, documents: Path
) -> None:
    task = task_for(tmp_path, documents=[documents])
    run_train(TrainTokenizerConfig(vocab_size=300, report_text_bytes=0), task)
    assert [figure["title"] for figure in task.report.figures] == ["Tokenizer"]


@pytest.mark.parametrize("suffix", ["jsonl", "json"])
def test_tokenizer_training_sample_is_spread_over_the_whole_input(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, suffix: str
) -> None:
    """Files of the second kind cannot be cut. The early documents are mostly metadata."""
    paths = [tmp_path / f"{number}.{suffix}" for number in range(8)]
    for number, path in enumerate(paths):
        size = 100 if number < 2 else 1000
        rows = [{"text": f"{number}:{row}:".ljust(size), "rest": " " * (1000 - size)} for row in range(100)]
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    tokenizer = Tokenizer.load(str(trained(tmp_path / "any", paths[0])))

    def sample(max_text_bytes: int) -> list[str]:
        seen: list[str] = []
        monkeypatch.setattr(
            "tokenmill.data.vocabulary.tokenizer_training.train_tokenizer",
            lambda texts, *_: seen.extend(texts) or tokenizer,
        )
        config = TrainTokenizerConfig(max_text_bytes=max_text_bytes, report_text_bytes=0)
        run_train(config, task_for(tmp_path / str(max_text_bytes), documents=paths))
        assert len(set(seen)) == len(seen)
        return seen

    some = sample(100_000)
    assert 100_000 <= sum(map(len, some)) < 101_000
    assert {int(text[0]) // 2 for text in some} == {0, 1, 2, 3}
    assert len(sample(620_000)) == 800, "text that fits is taken whole, however it is distributed"


def test_tokenizing_raw_html_pages_gives_a_warning(tmp_path: Path, documents: Path) -> None:
    page = "<!-- saved --><!-- today --><html><p>Pears"
    rows = [
        Document("page", page),
        Document("source", page, metadata={"repository": "a"}),
        Document("notes", "<!-- a -->\n" * 100 + "Pears"),
    ]
    pages = documents_file(tmp_path, rows, "pages.jsonl.zst")
    task = task_for(tmp_path / "pages", documents=[pages], tokenizer=[trained(tmp_path, documents)])
    run(TokenizeConfig(), task)
    [figure] = build_text_warnings("tokens", task.counters.values)
    assert "tags and scripts, in 1 document." in figure["rows"][0][0]


def test_documents_with_empty_text_are_left_out_and_counted(tmp_path: Path, documents: Path) -> None:
    rows = [Document("first", ""), Document("second", "Pears"), Document("third", "")]
    source = documents_file(tmp_path, rows, "rows.jsonl.zst")
    task = task_for(tmp_path / "rows", documents=[source], tokenizer=[trained(tmp_path, documents)])
    run(TokenizeConfig(), task)
    counters = task.counters.values
    assert counters["train_documents"] + counters["heldout_documents"] == 1
    assert counters["empty_texts_left_out"] == 2
    assert not build_text_warnings("tokens", counters)


@pytest.mark.parametrize(
    "odd_text",
    [
        "",
        "“Grüße” — Привет, 中文 😀",
        "The Kelvin sign \u212a and the separator \U0010ffff need the slow encoder.",
        f"A literal {END_TOKEN} and a <b>tag</b>.",
        " <!DOCTYPE html><p>A raw page",
        "half of a pair: \ud83d",
        None,
    ],
)
def test_large_job_that_keeps_texts_in_utf8_writes_the_same_shards_and_counters(
    tmp_path, documents, monkeypatch, odd_text
):
    tokenizer_file = trained(tmp_path / "tokenizer", documents)
    rows = [{"id": f"d{index}", "text": f"“{text}”\n" * 70} for index, text in enumerate(texts(800))]
    rows[750]["text"] = odd_text
    path = tmp_path / "rows.jsonl"
    lines = [json.dumps(row, ensure_ascii=not index % 2) for index, row in enumerate(rows)]
    path.write_text("\r\n".join(lines), encoding="utf-8-sig")
    joined_batches = []
    encode_joined = FastEngine.encode_joined

    def record_call(*arguments):
        joined_batches.append(encode_joined(*arguments))
        return joined_batches[-1]

    def tokenize(name):
        task = task_for(tmp_path / name, documents=[path], tokenizer=[tokenizer_file])
        run(TokenizeConfig(heldout_share=0.1), task)
        shards = [output(task, f"{port}/00000.tokens").read_bytes() for port in ("train", "heldout")]
        return shards, task.counters.values

    monkeypatch.setattr(FastEngine, "encode_joined", record_call)
    expected = tokenize("small")
    assert not joined_batches
    monkeypatch.setattr("tokenmill.data.tokenize._MIN_KERNEL_BYTES", 0)
    assert tokenize("large") == expected
    assert joined_batches


def test_repository_with_much_of_a_small_corpus_is_not_held_out(tmp_path: Path) -> None:
    names = [name for name in map(str, range(200)) if is_heldout(f"{name}#part=0", 0.05)]
    files = [
        Document(id=f"{name}/a.py", text=text, metadata={"repository": name, "path": "a.py"})
        for name, text in zip(names, ["x = 1\n" * 100, "y = 2\n"], strict=False)
    ]
    path = documents_file(tmp_path, [join_files([file], 0) for file in files])
    training = task_for(tmp_path / "tokenizer", documents=[path])
    run_train(
        TrainTokenizerConfig(vocab_size=300, special_tokens=(END_TOKEN, "<repo_name>", "<file_sep>")),
        training,
    )
    tokenizer_file = output(training, "tokenizer/tokenizer.json")
    task = task_for(tmp_path / "tokens", documents=[path], tokenizer=[tokenizer_file])
    run(TokenizeConfig(heldout_share=0.05, repositories=RepositoryLayout()), task)
    assert [task.counters.values[f"{port}_documents"] for port in ("train", "heldout")] == [1, 1]
