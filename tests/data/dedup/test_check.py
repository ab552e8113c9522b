"""The check of MinHash's candidates, through the recipes that get it."""

import hashlib
import itertools
import json
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import regex
from remote_inputs import invoke

import tokenmill
from tokenmill.data.dedup.check.greedy import find_survivors
from tokenmill.data.dedup.check.words import list_ngrams, split_words
from tokenmill.data.inspect.page import InspectionSettings, html_of, inspect_run
from tokenmill.data.packed_texts import pack_texts
from tokenmill.recipes.loading import load_recipe
from tokenmill.run_folder.reading import folders_of


def make_words(seed: int, count: int) -> list[str]:
    chance = random.Random(seed)
    return ["".join(chance.choices("abcdefghij", k=6)) for _ in range(count)]


def compare(left: str, right: str) -> float:
    first, second = (
        {tuple(words[i : i + 5]) for i in range(len(words) - 4)} for words in (left.split(), right.split())
    )
    return len(first & second) / len(first | second)


def run_dedup(folder: Path, texts: Sequence[str], *flags: object) -> dict[str, Any]:
    """Return the metadata of the dropped documents. An id is the folder's name and the index of the text."""
    path = folder.with_suffix(".jsonl")
    path.write_text(
        "".join(json.dumps({"id": f"{folder.name}{i}", "text": text}) + "\n" for i, text in enumerate(texts))
    )
    result = invoke("run", "dedup", "--data", path, "--run-dir", folder, "--executor=local", *flags)
    assert result.exit_code == 0, result.output
    return {
        document.id: document.metadata for document in tokenmill.read_documents(f"{folder}:dedup.rejected")
    }


@pytest.mark.parametrize(
    ("left", "right", "are_equal"),
    [
        *[("17 + 5", other, False) for other in ("17 - 5", "17 + 50", "17 + .5", "17 + 5!")],
        ("x != y", "x = y", False),
        ("(a + b) * c", "a + b * c", False),
        ("bán", "bàn", False),
        ("good 👍", "good 👎", False),
        ("?", "!", False),
        ("Don’t say “Café”, Σ!", "don't  say\ncafe\u0301 σ", True),
        ("17+5", "１７ + ５?", True),
        ("河流。人们", "河 流 人 们", True),
    ],
)
def test_numbers_operators_and_diacritics_count_but_case_and_punctuation_do_not(
    left: str, right: str, are_equal: bool
) -> None:
    first, second = (split_words(pack_texts([text])).hashes.tolist() for text in (left, right))
    assert (first == second) == are_equal


def test_no_quotation_mark_counts() -> None:
    characters = "".join(map(chr, range(0x10000)))
    marks = [*regex.findall(r"\p{Quotation_Mark}", characters), *"❛❜❝❞❟❠❮❯🙶🙷🙸"]
    words = split_words(pack_texts([f"sie sagt {mark}ja{mark}" for mark in marks]))
    assert words.hashes.tolist() == split_words(pack_texts(["sie sagt ja"])).hashes.tolist() * len(marks)


def test_words_have_the_same_hashes_in_every_python() -> None:
    """If this fails with a new version of Unicode, add its characters to ``_NEWER_CHARACTERS``."""
    texts = [f"a{chr(code)}b" for code in (*range(0xD800), *range(0xE000, 0x10000))]
    hashes = split_words(pack_texts(texts)).hashes.astype("<u8")
    assert hashlib.sha256(hashes.tobytes()).hexdigest()[:16] == "d9803d807f8f1a5a"


def test_near_copies_are_found_among_many_kept_rows_of_one_template() -> None:
    template = " ".join(make_words(0, 80))
    rows = [f"{template} {' '.join(make_words(seed, 20))}" for seed in range(1, 1001)]
    ngrams = list_ngrams(split_words(pack_texts([*rows, *(f"{row} thanks" for row in rows)])), 5)
    survivors, similarities = find_survivors(
        ngrams, np.zeros(2000, np.uint64), np.zeros(2000, np.bool_), 0.75
    )
    assert survivors.tolist() == [*range(1000), *range(1000)]
    assert similarities[1000:].tolist() == [96 / 97] * 1000


def test_each_dropped_document_has_a_similar_kept_one_whatever_the_shards(tmp_path: Path) -> None:
    words = make_words(0, 300)
    chain = [" ".join(words[start : start + 104]) for start in range(0, 120, 4)]
    templated = [" ".join(words[240:] + make_words(seed, 14)) for seed in range(1, 40)]
    texts = [*chain, *templated, templated[0], chain[1]]
    dropped = run_dedup(tmp_path / "a", texts)
    for name, metadata in dropped.items():
        assert metadata["duplicate_of"] not in dropped
        similarity = compare(texts[int(name[1:])], texts[int(metadata["duplicate_of"][1:])])
        assert similarity >= 0.75
        assert metadata["duplicate_similarity"] == round(similarity, 4)
    kept = [text for index, text in enumerate(texts) if f"a{index}" not in dropped]
    assert max(itertools.starmap(compare, itertools.combinations(kept, 2))) < 0.9

    (tmp_path / "sharded").mkdir()
    settings = ("dedup_ngrams.sharding.target_bytes=15000", "dedup_matches.sharding.count=3")
    assert run_dedup(tmp_path / "sharded/a", texts, *(f"--set=jobs.{text}" for text in settings)) == dropped

    limits = InspectionSettings()
    [inspection] = inspect_run(str(tmp_path / "a"), "dedup", limits)
    assert [pair.survivor.id for pair in inspection.pairs] == [
        pair.dropped.metadata["duplicate_of"] for pair in inspection.pairs
    ]
    assert f"similarity {min(each['duplicate_similarity'] for each in dropped.values())}" in html_of(
        str(tmp_path / "a"), [inspection], limits
    )


@pytest.mark.parametrize("exact_words", ["true", "false"])
@pytest.mark.parametrize("has_texts", [True, False])
def test_earlier_run_displaces_only_the_copies_of_what_it_kept(
    tmp_path: Path, has_texts: bool, exact_words: str
) -> None:
    words = make_words(0, 200)
    first, second, third = (" ".join(words[start : start + 104]) for start in (0, 8, 16))
    page = " ".join(make_words(1, 200))
    old = ["What is 17 + 5?", page, *([first, second] if has_texts else [])]
    flags = [] if has_texts else ["--set=jobs.dedup.config.writer.format=parquet"]
    run_dedup(tmp_path / "old", old, f"--set=jobs.signatures.config.exact_words={exact_words}", *flags)
    new = ["What is 17 - 5?", "What is 17 + 5?", f"{page} thanks", third]
    dropped = run_dedup(tmp_path / "new", new, "--earlier", tmp_path / "old")
    assert {name: metadata["reason"] for name, metadata in dropped.items()} == dict.fromkeys(
        ("new1", "new2"), "duplicate_of_earlier"
    )
    assert dropped["new2"]["duplicate_similarity"] > 0.95
    assert dropped["new2"].get("duplicate_of") == ("old1" if has_texts else None)
    [inspection] = inspect_run(str(tmp_path / "new"), "dedup", InspectionSettings())
    assert {pair.survivor.text for pair in inspection.pairs if pair.survivor} == set(
        old[:2] if has_texts else ()
    )


def test_releasing_an_earlier_run_changes_only_later_runs_that_have_yet_to_read_it(tmp_path: Path) -> None:
    page = " ".join(make_words(1, 200))
    (tmp_path / "old.jsonl").write_text(json.dumps({"id": "old", "text": page}) + "\n")
    new = [{"id": "copy", "text": f"{page} thanks"}, {"id": "other", "text": " ".join(make_words(2, 200))}]
    (tmp_path / "new.jsonl").write_text("".join(json.dumps(row) + "\n" for row in new))

    def run(name: str, *flags: object) -> dict[str, str]:
        data = ("--data", tmp_path / f"{name}.jsonl", "--remove-pii")
        result = invoke("run", "documents", *data, "-o", tmp_path / name, "--executor=local", *flags)
        assert result.exit_code == 0, result.output
        return {job: folder.url for job, folder in folders_of(str(tmp_path / name)).items()}

    def list_survivors() -> list[str | None]:
        dropped = tokenmill.read_documents(f"{tmp_path}/new:dedup.rejected")
        return [document.metadata.get("duplicate_of") for document in dropped]

    earlier = ("--earlier", tmp_path / "old")
    run("old")
    folders = run("new", *earlier)
    run("old", "--release")
    assert run("new", *earlier) == folders
    assert list_survivors() == ["old"]
    run("new", *earlier, "--set=jobs.clusters.config.priority.first=false")
    assert list_survivors() == [None]


@pytest.mark.parametrize(
    ("recipe", "is_checked"),
    [
        *((name, True) for name in ("dedup", "documents", "web", "code", "own-model", "wikipedia")),
        *(
            (name, False)
            for name in ("fineweb", "fineweb-2", "refinedweb", "stack-v2", "yi", "incremental-dump")
        ),
    ],
)
def test_all_recipes_but_those_of_papers_get_the_check(recipe: str, is_checked: bool) -> None:
    jobs = load_recipe(recipe, need_inputs=False).jobs
    assert any(job.name.endswith("_matches") for job in jobs) == is_checked
