"""Exact substring deduplication against a brute-force search."""

import json
import random
import resource
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import pytest

from tokenmill.data.dedup.substrings import (
    SubstringFilterConfig,
    SubstringsConfig,
    SuffixesConfig,
    Unit,
    cut_up,
    run_filter,
    run_repeats,
    run_suffixes,
)
from tokenmill.data.dedup.suffixes import Digits, Places, SuffixFile, Units, borders, sort_suffixes
from tokenmill.data.document import Document
from tokenmill.data.readers import read_documents
from tokenmill.errors import ConfigError, FormatError, InputError, VersionError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.tokens.tokenizer import train

Whole = Callable[..., tuple[Piece, ...]]
Cut = Callable[[Piece, Sequence[int]], list[Piece]]
PortFiles = Callable[[Task, str], list[Path]]
MakeTask = Callable[..., Task]


def cut_out(text, ranges):
    pieces = cut_up(text, ranges)
    return b"".join(pieces[::2]), pieces[1::2]


def write(path: Path, texts: Sequence[str]) -> Path:
    path.write_text(
        "".join(json.dumps({"id": f"{path.stem}-{i}", "text": t}) + "\n" for i, t in enumerate(texts))
    )
    return path


class Chain:
    """The three jobs, run by hand."""

    def __init__(self, make_task: MakeTask, port_files: PortFiles, whole: Whole) -> None:
        self._make_task, self._port_files, self._whole = make_task, port_files, whole
        self.runs = 0

    def run(
        self,
        shards: Sequence[Sequence[Piece]],
        length: int,
        *,
        parts: int = 1,
        unit: Unit = "bytes",
        tokenizer: Path | None = None,
    ) -> tuple[list[Document], Task]:
        self.runs += 1
        more = {"tokenizer": self._whole(tokenizer)} if tokenizer else {}
        suffixes: list[Path] = []
        for index, pieces in enumerate(shards):
            task = self._make_task(f"suffixes{self.runs}", shard=index, documents=pieces, **more)
            run_suffixes(SuffixesConfig(unit=unit, min_length=length), task)
            suffixes += self._port_files(task, "suffixes")
        found: list[Path] = []
        for index in range(parts):
            inputs = {"suffixes": self._whole(*suffixes)}
            task = self._make_task(f"repeats{self.runs}", shard=index, num_shards=parts, **inputs)
            run_repeats(SubstringsConfig(), task)
            found += self._port_files(task, "repeats")
        kept: list[Path] = []
        for index, pieces in enumerate(shards):
            repeats = self._whole(*found)
            task = self._make_task(
                f"filter{self.runs}", shard=index, documents=pieces, repeats=repeats, **more
            )
            run_filter(SubstringFilterConfig(unit=unit, min_words=0), task)
            kept += self._port_files(task, "documents")
        return list(read_documents(self._whole(*kept))), task


@pytest.fixture
def chain(make_task: MakeTask, port_files: PortFiles, whole: Whole) -> Chain:
    return Chain(make_task, port_files, whole)


def oracle(documents: Sequence[Sequence[int]], length: int) -> list[list[bool]]:
    """For every unit, whether it is removed: part of a window that occurred before."""
    seen: set[tuple[int, ...]] = set()
    removed = []
    for units in documents:
        marks = [False] * len(units)
        for start in range(len(units) - length + 1):
            window = tuple(units[start : start + length])
            if window in seen:
                marks[start : start + length] = [True] * length
            seen.add(window)
        removed.append(marks)
    return removed


def random_texts(seed: int) -> list[str]:
    chance = random.Random(seed)
    letters = "ab" if seed % 2 else "abcdefgh"
    stock = "".join(chance.choices(letters, k=120))
    texts = []
    for _ in range(30):
        start = chance.randrange(100)
        fresh = "".join(chance.choices(letters, k=chance.randrange(30)))
        texts.append(fresh + stock[start : start + chance.randrange(30)] + fresh[:3])
    return [*filter(None, texts), "a", "a" * 40, "ab" * 20]


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("seed", "length", "parts"), [(0, 9, 1), (1, 12, 3), (2, 8, 7), (3, 17, 2), (4, 1, 4)]
)
def test_substring_dedup_on_bytes_matches_brute_force(
    chain: Chain, tmp_path: Path, whole: Whole, cut: Cut, seed: int, length: int, parts: int
) -> None:
    texts = random_texts(seed)
    pieces = whole(write(tmp_path / "a.jsonl", texts[:12]), write(tmp_path / "b.jsonl", texts[12:]))
    shards = [pieces] if parts == 1 else [[part] for piece in pieces for part in cut(piece, [300, 500])]
    kept, task = chain.run(shards, length, parts=parts)
    marks = oracle([text.encode() for text in texts], length)
    left = [
        "".join(a for a, gone in zip(t, m, strict=True) if not gone)
        for t, m in zip(texts, marks, strict=True)
    ]
    wanted = [new for new, old in zip(left, texts, strict=True) if new or not old]
    assert [document.text for document in kept] == wanted
    assert sum(map(sum, marks)) > 100
    figures = {figure["title"] for figure in task.report.figures}
    assert "Removed substrings" in figures


def test_substring_dedup_is_correct_despite_hash_collisions(
    chain: Chain, tmp_path: Path, whole: Whole, monkeypatch: pytest.MonkeyPatch
) -> None:
    texts = random_texts(5)
    pieces = whole(write(tmp_path / "a.jsonl", texts))
    wanted, _ = chain.run([pieces], 13)

    def same(units: Units, places: Places, depth: int, window: int) -> Digits:
        return np.zeros(len(places), np.uint64)

    monkeypatch.setattr("tokenmill.data.dedup.substrings.tail_hashes", same)
    found, _ = chain.run([pieces], 13)
    assert [document.text for document in found] == [document.text for document in wanted]


@pytest.mark.not_quick
@pytest.mark.parametrize("vocab_size", [300, 1 << 17])
def test_substring_dedup_on_tokens_matches_brute_force(
    chain: Chain, tmp_path: Path, whole: Whole, vocab_size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ids of two bytes and of four; letters of several bytes."""
    chance = random.Random(vocab_size)
    stock = [" ".join(chance.choices(["größe", "stone", "über", "x"], k=12)) for _ in range(6)]
    texts = [f"{i} " + ". ".join(chance.sample(stock, 3)) for i in range(20)]
    tokenizer = train(texts, vocab_size=300)
    path = tmp_path / "tokenizer.json"
    path.write_bytes(tokenizer.data)
    if vocab_size > 300:
        monkeypatch.setattr("tokenmill.data.dedup.substrings._SMALL_VOCAB", 0)
    pieces = whole(write(tmp_path / "a.jsonl", texts))
    kept, _ = chain.run([pieces], 11, parts=3, unit="tokens", tokenizer=path)
    ids = tokenizer.encode_batch(texts)
    left = []
    for own, marks in zip(ids, oracle(ids, 11), strict=True):
        names = map(tokenizer.token, own)
        left.append(sum(len(name) for name, gone in zip(names, marks, strict=True) if not gone))
    found = [len(document.text.encode()) for document in kept]
    assert len(found) == len(texts)
    # ranges shrink to whole characters, so a little more may stay
    assert all(wanted <= size <= wanted + 6 for size, wanted in zip(found, left, strict=True))
    assert sum(left) < 0.5 * sum(len(text.encode()) for text in texts)


def test_sort_suffixes_matches_python_sort() -> None:
    chance = np.random.default_rng(0)
    for dtype, high in ((np.uint8, 3), (np.uint16, 400), (np.uint32, 1 << 20)):
        units = (chance.integers(0, 6, 500) * (high // 6 + 1)).astype(dtype)
        ends = np.array([0, 3, 200, 200, 497, 500], np.uint64)
        found = sort_suffixes(units, ends, 5).tolist()
        starts = [s for a, b in ((3, 200), (200, 497)) for s in range(a, b - 4)]
        assert found == sorted(starts, key=lambda start: units[start:].tolist())
    assert len(sort_suffixes(np.empty(0, np.uint8), np.empty(0, np.uint64), 5)) == 0


def test_substring_dedup_drops_documents_with_too_little_text_left(
    chain: Chain, make_task: MakeTask, tmp_path: Path, whole: Whole, port_files: PortFiles
) -> None:
    long = "the same words stand here and there and everywhere in this text"
    path = write(tmp_path / "a.jsonl", [long, f"{long} more", "short"])
    [first] = whole(path)
    suffixes = make_task("suffixes", documents=[first])
    run_suffixes(SuffixesConfig(unit="bytes", min_length=20), suffixes)
    repeats = make_task("repeats", suffixes=whole(*port_files(suffixes, "suffixes")))
    run_repeats(SubstringsConfig(), repeats)
    task = make_task("filter", documents=[first], repeats=whole(*port_files(repeats, "repeats")))
    run_filter(SubstringFilterConfig(unit="bytes", min_words=5), task)
    assert task.counters.values["substring_dedup/dropped/too_few_words"] == 1
    assert task.counters.values["substring_dedup/documents_out"] == 2
    assert task.counters.values["substring_dedup/bytes_removed"] == len(long)
    for characters, dropped in (4, 0), (5, 1):  # "more" is left
        task = make_task(f"by{characters}", documents=[first], repeats=whole(*port_files(repeats, "repeats")))
        run_filter(SubstringFilterConfig(unit="bytes", min_words=0, min_characters=characters), task)
        assert task.counters.values.get("substring_dedup/dropped/too_few_characters", 0) == dropped


def test_substring_removal_cuts_only_whole_utf8_characters() -> None:
    text = "aäö€b".encode()
    for start in range(len(text)):
        for end in range(start, len(text) + 1):
            kept, gone = cut_out(text, [(start, end)])
            assert (kept.decode() + "".join(part.decode() for part in gone)).encode() != b""
            assert sum(map(len, gone)) <= end - start
            whole_inside = [
                c
                for c in "aäö€b"
                if start <= text.index(c.encode()) and text.index(c.encode()) + len(c.encode()) <= end
            ]
            assert "".join(part.decode() for part in gone) == "".join(whole_inside)
    assert cut_out(b"abcdef", [(0, 2), (1, 3), (5, 6)]) == (b"de", [b"abc", b"f"])


def test_substring_dedup_handles_short_texts_and_empty_inputs(
    chain: Chain, tmp_path: Path, whole: Whole, make_task: MakeTask
) -> None:
    pieces = whole(write(tmp_path / "a.jsonl", ["b", "ab"]))
    kept, _ = chain.run([pieces, ()], 5, parts=3)
    assert [document.text for document in kept] == ["b", "ab"]
    task = make_task("none", suffixes=())
    run_repeats(SubstringsConfig(), task)
    assert task.counters.values["repeats/ranges"] == 0


def test_substring_dedup_rejects_bad_options_and_mismatched_suffix_files(
    make_task: MakeTask, tmp_path: Path, whole: Whole, port_files: PortFiles
) -> None:
    pieces = whole(write(tmp_path / "a.jsonl", ["some text that is long enough"]))
    with pytest.raises(ConfigError, match="negative"):
        run_suffixes(SuffixesConfig(unit="bytes", min_length=-1), make_task("a", documents=pieces))
    with pytest.raises(InputError, match="no tokenizer"):
        run_suffixes(SuffixesConfig(), make_task("b", documents=pieces))
    files = []
    for length in (5, 6):
        task = make_task(f"c{length}", documents=pieces)
        run_suffixes(SuffixesConfig(unit="bytes", min_length=length), task)
        files += port_files(task, "suffixes")
    with pytest.raises(FormatError, match="do not belong together"):
        run_repeats(SubstringsConfig(), make_task("d", suffixes=whole(*files)))


def test_substring_dedup_rejects_a_tokenizer_that_normalizes_text(
    make_task: MakeTask, tmp_path: Path, whole: Whole
) -> None:
    tokenizer = json.loads(train(["some text"], vocab_size=260).data)
    path = tmp_path / "tokenizer.json"
    path.write_text(json.dumps(tokenizer | {"normalizer": {"type": "NFD"}}))
    pieces = whole(write(tmp_path / "a.jsonl", ["Größe"]))
    with pytest.raises(ConfigError, match="not add up to its bytes"):
        run_suffixes(SuffixesConfig(), make_task("a", documents=pieces, tokenizer=whole(path)))


def test_suffix_file_matches_the_version_1_format_and_damaged_files_are_rejected(
    make_task: MakeTask, tmp_path: Path, whole: Whole, port_files: PortFiles
) -> None:
    """Version 1, byte by byte."""
    task = make_task("a", documents=whole(write(tmp_path / "a.jsonl", ["banana", "an"])))
    run_suffixes(SuffixesConfig(unit="bytes", min_length=2), task)
    [path] = port_files(task, "suffixes")
    data = path.read_bytes()
    head = b"TMSUFFIX" + b"".join(n.to_bytes(4, "little") for n in (1, 1))
    head += b"".join(n.to_bytes(8, "little") for n in (2, 2, 8, 6))
    assert data[:128] == head.ljust(80, b"\0") + b"\1" + bytes(47)
    assert data[128:136] == b"bananaan"
    assert np.frombuffer(data[136:168], "<u8").tolist() == [0, 32, 6, 8]
    assert np.frombuffer(data[168:], "<i4").tolist() == [6, 3, 1, 0, 4, 2]
    broken = tmp_path / "broken.suffixes"
    broken.write_bytes(data[:-1])
    with pytest.raises(FormatError, match="truncated"):
        SuffixFile(str(broken))
    broken.write_bytes(data[:8] + b"\2" + data[9:])
    with pytest.raises(VersionError, match="another version"):
        SuffixFile(str(broken))
    broken.write_bytes(b"")
    with pytest.raises(FormatError, match="not a suffix file"):
        SuffixFile(str(broken))


def test_substring_dedup_splits_many_small_suffix_files_and_checks_the_open_file_limit(
    make_task: MakeTask, tmp_path: Path, whole: Whole, port_files: PortFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each has fewer suffixes than are between two samples, and holds a descriptor."""
    task = make_task("suffixes", documents=whole(write(tmp_path / "a.jsonl", ["abcdefghijkl"])))
    run_suffixes(SuffixesConfig(unit="bytes", min_length=3), task)
    [path] = port_files(task, "suffixes")
    [border] = borders([SuffixFile(str(path))] * 400, 2, samples_per_part=20)
    assert b"def" <= border.tobytes() <= b"ghi"
    limits: list[tuple[int, int]] = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (100, 140))
    monkeypatch.setattr(resource, "setrlimit", lambda _, pair: limits.append(pair))
    run_repeats(SubstringsConfig(), make_task("few", suffixes=whole(path, path)))
    assert limits == [(130, 140)]
    with pytest.raises(ConfigError, match=r"may open[\s\S]*at most 12 "):
        run_repeats(SubstringsConfig(), make_task("many", suffixes=whole(*[path] * 13)))
