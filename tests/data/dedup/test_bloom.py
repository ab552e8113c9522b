"""Bloom filters against theory, and their jobs against plain sets."""

import hashlib
import json
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from tokenmill.data.dedup import bloom_size, workloads
from tokenmill.data.dedup.bloom import (
    Bloom,
    BloomConfig,
    BloomFilterConfig,
    FillConfig,
    items_of,
    line_hashes,
    read_header,
    run_fill,
    run_filter,
    sparse,
)
from tokenmill.data.dedup.bloom.merge import BloomMergeConfig, run_merge
from tokenmill.data.dedup.compared import compared_words
from tokenmill.data.document import Document
from tokenmill.data.readers import read_documents
from tokenmill.data.words import normalise
from tokenmill.data.words.chunks import letters_of
from tokenmill.errors import ConfigError, FormatError, InputError, VersionError
from tokenmill.run_folder.jobs.job import Piece, Sharding, Task

Whole = Callable[..., tuple[Piece, ...]]
Cut = Callable[[Piece, Sequence[int]], list[Piece]]
PortFiles = Callable[[Task, str], list[Path]]
MakeTask = Callable[..., Task]
EXACT = BloomConfig(ngram_words=3, expected_items=10_000, false_positive_rate=1e-9)
SMALL = replace(EXACT, expected_items=600, false_positive_rate=0.3)


@pytest.fixture
def _allow_overfull(monkeypatch):
    """Let ``SMALL`` be too small for the documents, so that it has many false positives."""
    monkeypatch.setattr("tokenmill.data.dedup.bloom._MAX_RATE_FACTOR", 10)


def texts(seed: int = 0) -> list[str]:
    chance = random.Random(seed)
    stock = [
        " ".join(chance.choice("abcdefgh") * chance.randrange(1, 4) for _ in range(20)) for _ in range(20)
    ]
    found = []
    for number in range(80):
        parts = chance.sample(stock, chance.randrange(1, 4))
        found.append(f"\n{'new' * (number % 3)}{number} x{number}".join(parts))
        if number % 5 == 0:
            found.append(found[chance.randrange(len(found))].upper().replace(" ", "  "))
    return [*found, "one", "one"]


def plain(documents: Sequence[str], config: BloomConfig) -> list[bool]:
    """Whether each document is kept, by a set."""
    seen: set[tuple[str, ...]] = set()
    kept = []
    for text in documents:
        words = normalise(text, numbers=True).split()
        size = min(config.ngram_words, len(words)) if config.unit == "ngrams" else len(words)
        items = [tuple(words[start : start + size]) for start in range(len(words) - size + 1)]
        share = sum(item in seen for item in items) / max(1, len(items))
        kept.append(share <= (config.duplicate_threshold if config.unit == "ngrams" else 0))
        seen |= set(items)
    return kept


def distinct(documents: Sequence[str]) -> set[tuple[str, ...]]:
    """Different n-grams of some texts."""
    size, words = EXACT.ngram_words, [normalise(text, numbers=True).split() for text in documents]
    return {tuple(part[at : at + size]) for part in words for at in range(max(1, len(part) - size + 1))}


@pytest.fixture
def files(tmp_path: Path) -> list[Path]:
    paths = []
    for index in range(2):
        path = tmp_path / f"in{index}.jsonl"
        path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts(index)))
        paths.append(path)
    return paths


class Chain:
    """The jobs, run by hand."""

    def __init__(self, make_task: MakeTask, port_files: PortFiles, whole: Whole) -> None:
        self._make_task, self._port_files, self._whole = make_task, port_files, whole
        self.runs = 0

    def fill(self, shards: Sequence[Sequence[Piece]], config: BloomConfig, **options: bool) -> list[Path]:
        self.runs += 1
        found: list[Path] = []
        for index, pieces in enumerate(shards):
            task = self._make_task(f"fill{self.runs}", shard=index, num_shards=len(shards), documents=pieces)
            run_fill(FillConfig(bloom=config, **options), task)
            found += self._port_files(task, "filters")
        return found

    def merge(
        self, filters: Sequence[Path], config: BloomConfig, count: int, earlier: Sequence[Path] = ()
    ) -> list[Path]:
        self.runs += 1
        found: list[Path] = []
        inputs = {"filters": self._whole(*filters), "earlier": self._whole(*earlier)}
        for index in range(count):
            task = self._make_task(f"merge{self.runs}", shard=index, num_shards=count, **inputs)
            task.job = replace(task.job, sharding=Sharding(mode="count", count=count))
            run_merge(BloomMergeConfig(bloom=config, earlier_input="earlier"), task)
            found += self._port_files(task, "answers")
        return found

    def filter(
        self,
        shards: Sequence[Sequence[Piece]],
        config: BloomConfig,
        filters: Sequence[Path] = (),
        earlier: Sequence[Path] = (),
        answers: Sequence[Path] = (),
    ) -> tuple[list[Document], Task]:
        self.runs += 1
        kept: list[Path] = []
        more = {"filters": self._whole(*filters)} if filters else {}
        more |= {"earlier": self._whole(*earlier)} if earlier else {}
        more |= {"answers": self._whole(*answers)} if answers else {}
        job = BloomFilterConfig(bloom=config, **{name: name for name in more})
        for index, pieces in enumerate(shards):
            name = f"filter{self.runs}"
            task = self._make_task(name, shard=index, num_shards=len(shards), documents=pieces, **more)
            run_filter(job, task)
            kept += self._port_files(task, "documents")
        return list(read_documents(self._whole(*kept))), task


@pytest.fixture
def chain(make_task: MakeTask, port_files: PortFiles, whole: Whole) -> Chain:
    return Chain(make_task, port_files, whole)


@pytest.mark.parametrize(("rate", "num_hashes"), [(0.1, 3), (0.01, 7), (0.001, 10)])
def test_bloom_false_positive_rate_matches_theory(rate: float, num_hashes: int) -> None:
    config = BloomConfig(expected_items=50_000, false_positive_rate=rate)
    assert config.num_hashes == num_hashes
    bloom, chance = Bloom(config), np.random.default_rng(1)
    items = chance.integers(0, 2**64, 50_000, np.uint64)
    bloom.add(items, 0)
    assert bloom.has(items).all()
    theory = (1 - np.exp(-num_hashes * 50_000 / config.num_bits)) ** num_hashes
    found = bloom.has(chance.integers(0, 2**64, 2_000_000, np.uint64)).mean()
    assert abs(found - theory) < 0.1 * theory
    assert bloom.false_positive_rate() == pytest.approx(theory, rel=0.1)
    assert abs(theory - rate) < 0.1 * rate


@pytest.mark.not_quick
def test_bloom_paragraph_dedup_gives_the_same_text_in_one_pass_and_in_two(
    chain: Chain, tmp_path: Path, whole: Whole
) -> None:
    old, new, other = (" ".join(letter + end for end in "abcdefghijkl") for letter in "xyz")
    rows = [
        (f"read more\n{old}", f"read more\n{old}"),
        (f"{new}\r\n{old.upper()} too\r\nread more", f"{new}\r\nread more"),  # 10 of its 11 n-grams
        (f"{old}\nstill a new line", None),  # 10 of the document's 12
        (f"{other}\n{other}", other),
        (f"{old} and three more", f"{old} and three more"),  # 10 of 13
        ("read more", "read more"),
    ]
    paths = [tmp_path / f"{index}.jsonl" for index in range(len(rows))]
    for path, (text, _) in zip(paths, rows, strict=True):
        path.write_text(json.dumps({"text": text}) + "\n")
    config, pieces = replace(EXACT, unit="paragraphs"), whole(*paths)
    kept, task = chain.filter([pieces], config)
    assert [document.text for document in kept] == [wanted for _, wanted in rows if wanted]
    assert task.counters.values["bloom/dropped/duplicate"] == 1
    shards = [[piece] for piece in pieces]
    again, _ = chain.filter(shards, config, chain.fill(shards, config))
    assert [document.text for document in again] == [document.text for document in kept]


def test_bloom_dedup_with_a_tiny_error_rate_equals_exact_set_dedup(
    chain: Chain, files: list[Path], whole: Whole
) -> None:
    documents = [*texts(0), *texts(1)]
    for config in (EXACT, replace(EXACT, unit="document"), replace(EXACT, duplicate_threshold=0.3)):
        kept, task = chain.filter([whole(*files)], config)
        wanted = [text for text, is_kept in zip(documents, plain(documents, config), strict=True) if is_kept]
        assert [document.text for document in kept] == wanted
        assert 10 < len(kept) < len(documents) - 10
    assert task.counters.values["bloom/dropped/duplicate"] == len(documents) - len(kept)
    assert task.counters.values["bloom/items"] == len(distinct(documents))


@pytest.mark.parametrize("config", [SMALL, replace(SMALL, unit="lines"), replace(SMALL, unit="document")])
@pytest.mark.usefixtures("_allow_overfull")
def test_sharded_two_pass_bloom_dedup_equals_a_single_shard(
    chain: Chain,
    files: list[Path],
    whole: Whole,
    cut: Cut,
    config: BloomConfig,
) -> None:
    """Even where the filter errs: it errs alike."""
    pieces = whole(*files)
    one, _ = chain.filter([pieces], config)
    shards = [[part] for piece in pieces for part in cut(piece, [piece.num_bytes // 3, piece.num_bytes // 2])]
    many, _ = chain.filter(shards, config, chain.fill(shards, config))
    finer, _ = chain.filter([pieces[:1], pieces[1:]], config, chain.fill(shards, config))
    assert [d.text for d in many] == [d.text for d in one]
    assert [d.text for d in finer] == [d.text for d in one]


def test_bloom_dedup_removes_documents_seen_in_filters_of_earlier_data(
    chain: Chain, files: list[Path], whole: Whole
) -> None:
    first, second = (whole(path) for path in files)
    kept, task = chain.filter([second], EXACT, earlier=chain.fill([first], EXACT))
    assert task.counters.values["bloom/items"] == len(distinct(texts(1)) - distinct(texts(0)))
    assert task.counters.values["bloom/items_asked"] > task.counters.values["bloom/items_seen"] > 0
    both, _ = chain.filter([whole(*files)], EXACT)
    before, _ = chain.filter([first], EXACT)
    assert [d.text for d in kept] == [d.text for d in both][len(before) :]


def test_bloom_line_dedup_keeps_only_the_first_occurrence_of_each_line(
    chain: Chain, tmp_path: Path, whole: Whole
) -> None:
    path = tmp_path / "a.jsonl"
    documents = ["Top\n\n  one \nTop\n", "one\n\ntwo", "two\none"]
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in documents))
    kept, task = chain.filter([whole(path)], replace(EXACT, unit="lines"))
    assert [document.text for document in kept] == ["Top\n\n  one \n", "\ntwo"]
    assert task.counters.values["bloom/dropped/empty"] == 1
    assert task.counters.values["bloom/lines_removed"] == 4
    [shown] = [figure for figure in task.report.figures if figure["title"] == "Removed lines"]
    assert shown["rows"] == [["Top", 1], ["one", 2], ["two", 1]]


def test_line_hashes_are_equal_only_for_lines_that_are_equal_after_stripping() -> None:
    lines = ["ab", " ab\t", "ba", "a b", "a  b", "", " ", "b", "aab", "\u00a0ab"]
    hashes = line_hashes(letters_of("\n".join(lines))).tolist()
    names = [line.strip() for line in lines]
    assert [a == b for a in hashes for b in hashes] == [a == b for a in names for b in names]
    assert [not value for value in hashes] == [not name for name in names]


@pytest.mark.usefixtures("_allow_overfull")
def test_bloom_dedup_rejects_bad_options_mismatched_sharding_and_damaged_filters(
    chain: Chain, files: list[Path], whole: Whole, cut: Cut, tmp_path: Path
) -> None:
    pieces = whole(*files)
    with pytest.raises(ConfigError, match=r"false_positive_rate\n  expected: more than 0, less than 1"):
        BloomConfig(false_positive_rate=1.0)
    with pytest.raises(ConfigError, match="several shards"):
        chain.filter([pieces[:1], pieces[1:]], EXACT)
    shards = [[part] for part in cut(pieces[0], [pieces[0].num_bytes // 2])]
    [exact], [path] = chain.fill([pieces], EXACT), chain.fill([pieces], SMALL)
    with pytest.raises(ConfigError, match="same sharding"):
        chain.filter(shards, EXACT, [exact])
    with pytest.raises(FormatError, match="other settings"):
        chain.filter([pieces], EXACT, [path])
    data = path.read_bytes()
    broken = tmp_path / "broken.bloom"
    for content, error, message in (
        (data[:-8], FormatError, "truncated"),
        (b"", FormatError, "Bloom filter"),
        (data[:8] + b"\2" + data[9:], VersionError, "another version"),
    ):
        broken.write_bytes(content)
        with pytest.raises(error, match=message):
            read_header(str(broken), SMALL)


def test_bloom_filter_file_matches_the_version_1_format(chain: Chain, tmp_path: Path, whole: Whole) -> None:
    """Version 1: the header, and the bits of two items by plain integers."""
    path = tmp_path / "a.jsonl"
    path.write_text(json.dumps({"text": "a\n"}) + "\n" + json.dumps({"text": "b"}) + "\n")
    config = BloomConfig(unit="lines", expected_items=10, false_positive_rate=0.1)
    [found] = chain.fill([whole(path)], config)
    data = found.read_bytes()
    numbers = [int.from_bytes(data[start : start + 8], "little") for start in range(16, 48, 8)]
    assert data[:16] == b"TMBLOOM\0\1\0\0\0\4\0\0\0"
    assert numbers == [64, 2, 0, path.read_bytes().index(b"\n") + 1]
    bits = 0
    for item in line_hashes(letters_of("a\nb")).tolist():
        place, step = item % 64, ((item >> 32) * 0x9E3779B97F4A7C15 % 2**64) % 64
        for number in range(4):
            bits |= 1 << place
            place, step = (place + step) % 64, (step + number + 1) % 64
    assert int.from_bytes(data[128:], "little") == bits


def test_overfull_bloom_filter_raises_an_error(chain: Chain, files: list[Path], whole: Whole) -> None:
    """It would remove new text as duplicate."""
    with pytest.raises(ConfigError, match=r"overfull[\s\S]*20 items[\s\S]*bloom.expected_items=N"):
        chain.filter([whole(*files)], replace(EXACT, expected_items=20))


@pytest.mark.parametrize(("unit", "num_items"), [("document", 200), ("lines", 400), ("ngrams", 1200)])
def test_bloom_filter_is_sized_from_the_item_counts_of_all_shards(
    unit, num_items, tmp_path, make_task, port_files, whole, monkeypatch
):
    monkeypatch.setattr(bloom_size, "_MIN_ITEMS", 1)
    paths = [tmp_path / "a.jsonl", tmp_path / "b.jsonl"]
    for path in paths:
        path.write_text("".join(json.dumps({"text": f"a {n} b\nc {n} d"}) + "\n" for n in range(100)))

    def run(entry, config, port, **inputs):
        found = []
        for index, piece in enumerate(whole(*paths)):
            task = make_task(port, shard=index, num_shards=2, documents=[piece], **inputs)
            entry(config, task)
            found += port_files(task, port)
        return whole(*found)

    config = replace(EXACT, unit=unit, expected_items=0)
    counts = run(bloom_size.run_count, bloom_size.CountConfig(), "counts")
    filters = run(run_fill, FillConfig(bloom=config), "filters", counts=counts)
    assert read_header(filters[1].url, replace(config, expected_items=num_items)).num_items
    second = BloomFilterConfig(bloom=config, filters="filters")
    assert (
        len(list(read_documents(run(run_filter, second, "documents", counts=counts, filters=filters)))) == 100
    )


@pytest.mark.parametrize("language", ["en", "de"])
@pytest.mark.parametrize(("ngram_words", "numbers_alike"), [(1, False), (3, False), (3, True)])
def test_bloom_paragraph_ngrams_equal_those_of_the_paragraph_as_its_own_document(
    language: str, ngram_words: int, numbers_alike: bool
) -> None:
    lines = [
        "One two, 3.5 four",
        "",
        "河流很长人们筑墙",
        "a 😀 b c d",
        "— … —",
        "x y",
        "Ünï ٣٤ cödé ok",
        "p q r s",
    ]
    config = BloomConfig(ngram_words=ngram_words, numbers_alike=numbers_alike)
    metadata = {"language": language}
    wanted = []
    for line in lines:
        alone = Document(id="a", text=line, metadata=metadata)
        if len(compared_words(alone, numbers=not numbers_alike)) >= ngram_words:
            wanted += items_of(alone, config).tolist()
    whole = Document(id="a", text=" \r\n".join(lines), metadata=metadata)
    assert items_of(whole, replace(config, unit="paragraphs")).tolist() == wanted


@pytest.mark.parametrize("expected_items", [1, 1000, 3_000_001])
def test_bloom_bit_positions_match_the_hash_formula_in_exact_integers(expected_items: int) -> None:
    config = BloomConfig(expected_items=expected_items)
    size, chance = config.num_bits, random.Random(1)
    largest = (2**64 - 1) // size * size
    for item in [
        0,
        size - 1,
        size,
        largest - 1,
        largest,
        2**64 - 1,
        *(chance.getrandbits(64) for _ in range(20)),
    ]:
        position, step = item, (item >> 32) * 0x9E3779B97F4A7C15 % 2**64
        wanted = np.zeros(size // 64, np.uint64)
        for number in range(config.num_hashes):
            wanted[position % size // 64] |= np.uint64(1 << position % size % 64)
            position += step
            step += number + 1
        bloom = Bloom(config)
        bloom.add(np.array([item], np.uint64), 0)
        assert np.array_equal(bloom.bits, wanted)


@pytest.mark.parametrize("unit", ["ngrams", "paragraphs", "lines", "document"])
@pytest.mark.parametrize(("num_ranges", "batch_positions"), [(1, 10**6), (3, 50)])
@pytest.mark.usefixtures("_allow_overfull")
def test_sparse_bloom_filters_give_the_same_false_positives_as_one_dense_filter(
    chain, files, whole, cut, monkeypatch, unit, num_ranges, batch_positions
):
    monkeypatch.setattr(sparse, "_BATCH_POSITIONS", batch_positions)
    monkeypatch.setattr(workloads, "find_bloom_range_bytes", lambda _: 8)
    for module in ("sparse", "merge"):  # else so small a filter would lie in the first range
        monkeypatch.setattr(f"tokenmill.data.dedup.bloom.{module}.NUM_CELLS", 7)
    config = replace(SMALL, unit=unit, expected_items=600 if unit in ("ngrams", "paragraphs") else 150)
    pieces = whole(*files)
    one, whole_task = chain.filter([pieces], config)
    exact, _ = chain.filter([pieces], replace(EXACT, unit=unit))
    # No document begins in the second part of a file.
    shards = [[part] for piece in pieces for part in cut(piece, [2, 4, piece.num_bytes // 2])]
    filters = chain.fill(shards, config, sparse=True)
    many, task = chain.filter(shards, config, filters, answers=chain.merge(filters, config, num_ranges))
    assert [d.text for d in many] == [d.text for d in one] != [d.text for d in exact]
    rate = "bloom/false_positive_rate_max"
    assert task.counters.values[rate] == whole_task.counters.values[rate]


@pytest.mark.parametrize("is_sparse", [False, True])
def test_earlier_sparse_or_dense_bloom_filters_work_with_both_filter_modes(chain, files, whole, is_sparse):
    first, second = whole(files[0]), whole(*files)
    earlier = chain.fill([first], EXACT, sparse=is_sparse)
    filters = chain.fill([second], EXACT, sparse=True)
    divided, _ = chain.filter([second], EXACT, filters, answers=chain.merge(filters, EXACT, 9, earlier))
    one, _ = chain.filter([second], EXACT, earlier=earlier)
    is_kept = plain([*texts(0), *texts(1)], EXACT)[len(texts(0)) :]
    wanted = [text for text, keep in zip(texts(1), is_kept, strict=True) if keep]
    assert [d.text for d in divided] == [d.text for d in one] == wanted


def test_sparse_bloom_filter_and_answer_files_match_their_golden_format(chain, tmp_path, whole):
    path = tmp_path / "a.jsonl"
    path.write_text(json.dumps({"text": "a\na"}) + "\n")
    config = BloomConfig(unit="lines", expected_items=10**14, false_positive_rate=0.5)
    data = chain.fill([whole(path)], config, sparse=True)[0].read_bytes()
    position = int(line_hashes(letters_of("a"))[0]) % config.num_bits
    assert data[:48] == b"TMSPARS\0\1" + bytes(7) + config.sha256
    assert sum((byte & 127) << 7 * place for place, byte in enumerate(data[80:87])) == position
    fingerprint = int(hashlib.sha256(data[:-24]).hexdigest()[:16], 16)
    numbers = np.frombuffer(data[87:], "<u8").tolist()
    assert numbers[:2] + numbers[4096:] == [0, 0, 7, position, 80, 0, 1, fingerprint, len(data)]
    small = replace(config, expected_items=1000)
    filters = chain.fill([whole(path)] * 2, small, sparse=True)
    head = filters[0].read_bytes()[-16:-8] + b"\1" + bytes(7)
    data = chain.merge(filters, small, 1)[0].read_bytes()
    assert data[:80] == b"TMANSWR\0\1" + bytes(7) + small.sha256 + bytes(32)
    assert data[80:114] == head + b"\0" + head + b"\x80"
    assert np.frombuffer(data[114:], "<u8").tolist() == [80, 97, 114, 2, 1, len(data)]


def test_mismatched_or_damaged_sparse_bloom_filters_are_rejected(chain, files, whole):
    shards = [[piece] for piece in whole(*files)]
    filters = chain.fill(shards, EXACT, sparse=True)
    answers = chain.merge(filters, EXACT, 2)
    with pytest.raises(ConfigError, match="same sharding"):
        chain.filter([whole(*files)], EXACT, filters, answers=answers)
    with pytest.raises(ConfigError, match="need the `answers` output"):
        chain.filter(shards, EXACT, filters)
    with pytest.raises(ConfigError, match="run_merge job instead"):
        chain.filter(shards, EXACT, filters, earlier=filters, answers=answers)
    for wrong in (answers[:1], chain.merge(filters[:1], EXACT, 1)):
        with pytest.raises(FormatError, match="from different sparse filters"):
            chain.filter(shards, EXACT, filters, answers=wrong)
    with pytest.raises(FormatError, match="other settings"):
        chain.merge(filters, SMALL, 1)
    with pytest.raises(ConfigError, match="sparse=true"):
        chain.merge(chain.fill(shards, EXACT), EXACT, 1)
    files[0].write_text(files[0].read_text().replace("new", "old"))
    with pytest.raises(InputError, match="read a different text"):
        chain.filter(shards, EXACT, filters, answers=answers)
    data = filters[0].read_bytes()
    for content, message in ((data[:-8], "truncated"), (data[:80] + b"\xff" * 5 + data[85:], "damaged")):
        filters[0].write_bytes(content)
        with pytest.raises(FormatError, match=message):
            chain.merge(filters, EXACT, 1)


def test_bloom_filter_with_twice_its_false_positive_rate_raises_an_error(chain, files, whole):
    with pytest.raises(ConfigError, match="overfull"):
        chain.filter([whole(*files)], SMALL)


def test_overfull_sparse_bloom_filter_raises_an_error(chain, files, whole):
    config = replace(EXACT, expected_items=20)
    filters = chain.fill([whole(*files)], config, sparse=True)
    with pytest.raises(ConfigError, match="overfull"):
        chain.filter([whole(*files)], config, filters, answers=chain.merge(filters, config, 2))


def test_bloom_merge_answers_for_a_different_filter_of_equal_size_are_rejected(chain, tmp_path, whole):
    path = tmp_path / "a.jsonl"
    path.write_text('{"text": "a"}\n')
    answers = chain.merge(chain.fill([whole(path)], EXACT, sparse=True), EXACT, 1)
    path.write_text('{"text": "b"}\n')
    with pytest.raises(FormatError, match="from different sparse filters"):
        chain.filter([whole(path)], EXACT, chain.fill([whole(path)], EXACT, sparse=True), answers=answers)


@pytest.mark.slow
def test_bloom_merge_reads_grouped_batches_in_fewer_reads_with_the_same_result(
    chain, files, whole, monkeypatch
):
    monkeypatch.setattr(sparse, "_BATCH_POSITIONS", 500)
    shards = [whole(*files)]
    one, _ = chain.filter(shards, EXACT)
    reads = []
    read = sparse._File.read
    monkeypatch.setattr(sparse._File, "read", lambda *args: reads.append(args) or read(*args))
    counts = []
    for share in (0, 2, 1000):
        monkeypatch.setattr(sparse, "BLOOM_GROUP_SHARE", share)
        filters = chain.fill(shards, EXACT, sparse=True)
        reads.clear()
        answers = chain.merge(filters, EXACT, 3)
        counts.append(len(reads) / 3)
        many, _ = chain.filter(shards, EXACT, filters, answers=answers)
        assert [d.text for d in many] == [d.text for d in one]
    assert counts[0] > counts[1] > counts[2] == 4  # the trailer, two tables and the group
