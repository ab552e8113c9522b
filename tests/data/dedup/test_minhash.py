import gzip
import itertools
import json
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from datasketch import MinHash, MinHashLSH

from tokenmill.data.dedup.buckets import BucketsConfig
from tokenmill.data.dedup.index import DedupIndexConfig, run_index
from tokenmill.data.dedup.minhash import (
    MinHasher,
    SignaturesConfig,
    bands_and_rows,
    choose_multipliers_32,
    hash_functions,
    match_probability,
)
from tokenmill.data.dedup.minhash_kernels import NUMBER, band_hashes, ngram_hashes, signature
from tokenmill.data.dedup.signatures import SignatureFile
from tokenmill.data.dedup.tables import read_table
from tokenmill.data.document import Document
from tokenmill.data.packed_texts import pack_texts
from tokenmill.data.readers import read_documents
from tokenmill.data.words import Lexicon
from tokenmill.data.words.hashes import codes_of, hash_codes
from tokenmill.errors import ConfigError, FormatError
from tokenmill.run_folder.jobs.job import Piece

Whole = Callable[..., tuple[Piece, ...]]
Cut = Callable[[Piece, Sequence[int]], list[Piece]]
CONFIG = SignaturesConfig()


def outcome(documents: Any) -> list[tuple[str, Any]]:
    return sorted((document.id, document.metadata) for document in documents)


def test_minhash_drops_duplicates_and_tags_survivors_with_cluster_id_and_size(
    chain: Any, files: list[Path], whole: Whole
) -> None:
    pieces = whole(*files)
    clusters = chain.clusters(chain.signatures([pieces]))
    kept, rejected, last = chain.filter([pieces], clusters)
    assert clusters[0].counters.values["clusters/clusters"] == 12
    assert clusters[0].counters.values["clusters/leaving"] == 24
    assert (len(kept), len(rejected)) == (62, 24)
    survivors = [document for document in kept if "cluster_id" in document.metadata]
    assert len(survivors) == 12
    assert all(document.metadata["cluster_size"] == 3 for document in survivors)
    assert {document.metadata["reason"] for document in rejected} == {"duplicate"}
    names = {document.metadata["cluster_id"] for document in survivors}
    assert len(names) == 12
    assert {document.metadata["cluster_id"] for document in rejected} == names
    figures = {figure["title"]: figure for figure in last.report.figures}
    shown = figures["Duplicates side by side"]["rows"]
    assert len(shown) == 8
    assert all(kept.split()[1].upper() == dropped.split()[1].upper() for kept, dropped in shown)
    assert figures["Survivors by documents of their cluster"]["rows"] == [["3", 12]]
    domains = dict(figures["Duplicates by domain"]["rows"])
    assert set(domains) <= {"a.org", "b.org", "c.org"}
    assert sum(domains.values()) == 24


@pytest.mark.not_quick
@pytest.mark.parametrize(("parts", "ranks"), [(2, 1), (5, 3), (14, 2), (33, 1)])
def test_minhash_result_does_not_depend_on_sharding(
    chain: Any, files: list[Path], whole: Whole, cut: Cut, parts: int, ranks: int
) -> None:
    pieces = whole(*files)
    one = chain.clusters(chain.signatures([pieces]))
    shards = [[part] for piece in pieces for part in cut(piece, [piece.num_bytes // 3, piece.num_bytes // 2])]
    shards = [[*shards[0], *shards[-1]], *shards[1:-1]]  # a shard of two pieces that do not touch
    many = chain.clusters(chain.signatures(shards), parts, ranks)
    tables = [
        np.concatenate(
            [read_table(str(path), "clusters") for t in tasks for path in chain.port_files(t, "clusters")]
        )
        for tasks in (one, many)
    ]
    assert tables[0].tolist() == tables[1].tolist()
    kept, rejected, _ = chain.filter([pieces], one)
    kept_again, rejected_again, _ = chain.filter(shards, many)
    assert outcome(kept_again) == outcome(kept)
    assert outcome(rejected_again) == outcome(rejected)


def test_minhash_result_does_not_depend_on_file_names_or_document_order(
    chain: Any, files: list[Path], whole: Whole, tmp_path: Path
) -> None:
    kept, rejected, _ = chain.dedup(whole(*files))
    lines = [line for path in files for line in path.read_text().splitlines(keepends=True)]
    (tmp_path / "z.jsonl").write_text("".join(lines[40::-1]))
    (tmp_path / "y.jsonl").write_text("".join(lines[41:]))
    again, rejected_again, _ = chain.dedup(whole(tmp_path / "z.jsonl", tmp_path / "y.jsonl"))
    assert outcome(again) == outcome(kept)
    assert outcome(rejected_again) == outcome(rejected)


@pytest.mark.not_quick
@pytest.mark.parametrize("ranks", [1, 2, 5])
def test_in_memory_minhash_across_ranks_matches_the_file_based_jobs(
    chain: Any, files: list[Path], whole: Whole, ranks: int
) -> None:
    pieces = whole(*files)
    one = chain.clusters(chain.signatures([pieces]))
    tasks = chain.together(pieces, ranks)
    for port in ("clusters", "leaving"):
        wanted, found = (
            np.concatenate([read_table(str(path), port) for t in group for path in chain.port_files(t, port)])
            for group in (one, tasks)
        )
        assert found.tolist() == wanted.tolist()
    assert len(wanted) == 24
    assert sum(task.counters.values["clusters/clusters"] for task in tasks) == 12
    assert sum(task.counters.values["read/documents"] for task in tasks) == 86


def test_minhash_pairs_are_the_same_under_a_tiny_memory_limit(
    chain: Any, files: list[Path], whole: Whole
) -> None:
    signatures = chain.signatures([whole(*files)])
    [much], _ = chain.pairs(signatures, 1)
    [little], [task] = chain.pairs(signatures, 1, BucketsConfig(memory_bytes=1000))
    assert little.read_bytes() == much.read_bytes()
    assert task.counters.values["buckets/pairs"] == 24


def test_minhash_handles_inputs_that_produce_no_signatures(chain: Any, tmp_path: Path, whole: Whole) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text('{"text": "too short"}\n')
    pieces = whole(path)
    clusters = chain.clusters(chain.signatures([pieces]), 2)
    kept, rejected, _ = chain.filter([pieces], clusters)
    assert (len(kept), len(rejected)) == (1, 0)
    assert clusters[0].counters.values["clusters/clusters"] == 0
    [none] = chain.clusters([])
    assert len(read_table(str(chain.port_files(none, "clusters")[0]), "clusters")) == 0
    assert chain.together(pieces, 2)[1].counters.values["clusters/leaving"] == 0


@pytest.mark.parametrize(
    "settings",
    [{"num_bands": 0}, {"threshold": 1.5}, {"threshold": 0.5, "false_positive_weight": -0.1}],
)
def test_invalid_minhash_settings_are_rejected(settings: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"positive|out of range"):
        SignaturesConfig(**settings)


def test_clustering_rejects_minhash_signatures_made_with_different_settings(
    chain: Any, files: list[Path], whole: Whole
) -> None:
    few = chain.signatures([whole(*files)], SignaturesConfig(seed=3))
    many = chain.signatures([whole(files[0]), whole(files[1])])
    with pytest.raises(FormatError, match="different settings"):
        chain.clusters([*few, *many])


def test_minhash_index_of_the_first_release_keeps_treating_all_numbers_as_alike(
    chain: Any, files: list[Path], whole: Whole
) -> None:
    """A gang resumes by it; signatures that distinguish numbers are refused, with a fix."""
    pieces = whole(files[0])
    old = chain.signatures([pieces], SignaturesConfig(numbers_alike=True))
    [index] = chain.run(run_index, DedupIndexConfig(scope="all"), [whole(*old)], "index", "signatures")
    with pytest.raises(FormatError, match="numbers_alike: true"):
        chain.clusters(chain.signatures([pieces]), index=whole(index))
    [task] = chain.together(pieces, 1, index=whole(index))
    assert task.counters.values["clusters/leaving"] == task.counters.values["signatures/documents"] > 20


@pytest.mark.parametrize(("index_bits", "new_bits"), [(64, 32), (32, 64)])
def test_index_of_another_hash_width_is_refused_by_buckets_and_followed_by_a_gang(
    chain: Any, files: list[Path], whole: Whole, index_bits: Any, new_bits: Any
) -> None:
    pieces = whole(files[0])
    index = whole(*chain.signatures([pieces], SignaturesConfig(hash_bits=index_bits)))
    config = SignaturesConfig(hash_bits=new_bits)
    with pytest.raises(FormatError, match="hash_bits"):
        chain.clusters(chain.signatures([pieces], config), index=index)
    [task] = chain.together(pieces, 1, config, index=index)
    assert task.counters.values["clusters/leaving"] == task.counters.values["signatures/documents"] > 20


def test_minhash_rejects_documents_that_were_hashed_twice(
    chain: Any, files: list[Path], whole: Whole
) -> None:
    signatures = chain.signatures([whole(*files), whole(files[0])])
    with pytest.raises(FormatError, match="hashed twice"):
        chain.clusters(signatures)


def test_minhash_band_hashes_match_their_golden_values() -> None:
    """Signatures of one run must fit those of the next year's."""
    words = Lexicon().words("The quick brown fox jumps over the lazy dog.").normal_hashes
    minima = signature(words, CONFIG.ngram_words, *hash_functions(CONFIG))
    assert len(words) == 9
    assert band_hashes(minima, CONFIG.num_bands)[:2].tolist() == [8182889032333994898, 13175159520546657040]


def hash_bands(text: str, config: SignaturesConfig) -> list[int]:
    """Return a text's band hashes, after checking that the paths for one text and for a batch agree."""
    hasher = MinHasher(config)
    rows = np.zeros((2, hasher.num_bands), np.uint64)
    assert hasher.hash(Document("", text), (0, 0), rows[0])
    assert hasher.hash_batch([Document("", text)], pack_texts([text]), rows[1:]).all()
    assert rows[0].tolist() == rows[1].tolist()
    return list(rows[0].tolist())


@pytest.mark.parametrize(
    ("hash_bits", "settings", "bands"),
    [
        (64, 15021525214458677881, [8182889032333994898, 13175159520546657040]),
        (32, 8687864345382128443, [3850062219124162880, 11173567388966671622]),
    ],
)
def test_hasher_of_each_width_keeps_its_settings_digest_and_band_hashes(
    hash_bits: Any, settings: int, bands: list[int]
) -> None:
    config = SignaturesConfig(hash_bits=hash_bits)
    assert MinHasher(config).settings == settings
    assert hash_bands("The quick brown fox jumps over the lazy dog.", config)[:2] == bands


def test_bands_of_few_rows_use_64_bit_functions() -> None:
    narrow, wide = (SignaturesConfig(rows_per_band=3, hash_bits=bits) for bits in (32, 64))
    text = "The quick brown fox jumps over the lazy dog."
    assert hash_bands(text, narrow) == hash_bands(text, wide)
    assert MinHasher(narrow).settings == MinHasher(wide).settings


@pytest.mark.parametrize("size", [2, 5, 2050])
def test_32_bit_minhash_kernel_matches_a_plain_python_implementation(size: int) -> None:
    multipliers = choose_multipliers_32(SignaturesConfig(num_bands=7, rows_per_band=5))
    words = np.random.default_rng(size).integers(0, 2**64, size, np.uint64)
    ngrams = np.empty(size - 1, np.uint64)
    ngram_hashes(words, 2, 0, ngrams)
    minima = [min((a * x + (x >> 32)) % 2**32 for x in ngrams.tolist()) for a in multipliers.tolist()]
    assert signature(words, 2, multipliers, None).tolist() == minima


def test_each_32_bit_band_of_a_single_ngram_determines_all_64_bits_of_its_hash() -> None:
    """If only 32 bits counted, a fifth of a billion different short texts would have a false duplicate."""
    multipliers = choose_multipliers_32(CONFIG)
    words = Lexicon().words("The quick brown fox jumps").normal_hashes
    ngrams = np.empty(1, np.uint64)
    ngram_hashes(words, 5, 0, ngrams)
    minima = signature(words, 5, multipliers, None).tolist()
    for (a, first), (b, second) in itertools.pairwise(zip(multipliers.tolist(), minima, strict=True)):
        low = (first - second) * pow(a - b, -1, 2**32) % 2**32
        high = (first - a * low) % 2**32
        assert high << 32 | low == int(ngrams[0])


@pytest.mark.parametrize(("num_common", "num_own"), [(0, 1), (1, 1), (4, 1), (12, 2), (150, 25)])
def test_32_bit_bands_of_short_and_long_texts_match_as_often_as_theory_predicts(
    num_common: int, num_own: int
) -> None:
    """Functions that depend on each other would bend the curve, even if each one estimated J correctly."""
    num_pairs = 2000
    multipliers = choose_multipliers_32(CONFIG)
    num_matches = 0
    for words in np.random.default_rng(3).integers(
        0, 2**64, (num_pairs, num_common + 2 * num_own), np.uint64
    ):
        texts = (words[:-num_own], words[num_own:])
        left, right = (band_hashes(signature(text, 1, multipliers, None), CONFIG.num_bands) for text in texts)
        num_matches += int((left == right).any())
    expected = match_probability(num_common / (num_common + 2 * num_own), CONFIG)
    assert abs(num_matches / num_pairs - expected) <= 4 * math.sqrt(expected * (1 - expected) / num_pairs)


@pytest.mark.parametrize("size", [4, 2050, 6000])
def test_minhash_kernel_matches_a_plain_python_implementation(size: int) -> None:
    multipliers, offsets = hash_functions(SignaturesConfig(num_bands=2, rows_per_band=3))
    words = np.random.default_rng(size).integers(0, 2**64, size, np.uint64)
    minima = [2**64 - 1] * len(multipliers)
    for start in range(size - 1):
        value = 2
        for word in words[start : start + 2].tolist():
            value = ((value ^ word) * 0x9FB21C651E98DF25) % 2**64
            value ^= value >> 32
        value = ((value ^ (value >> 29)) * 0xBF58476D1CE4E5B9) % 2**64
        value ^= value >> 32
        for place, (a, b) in enumerate(zip(multipliers.tolist(), offsets.tolist(), strict=True)):
            assert a % 2 == 1
            minima[place] = min(minima[place], (a * value + b) % 2**64)
    assert signature(words, 2, multipliers, offsets).tolist() == minima


@pytest.mark.parametrize("share", [0.2, 0.5, 0.8])
def test_share_of_equal_minhash_values_estimates_jaccard_similarity(share: float) -> None:
    """The share of equal minima is J, within four standard errors of 20 pairs with 112 functions."""
    config = SignaturesConfig(ngram_words=1)
    functions = hash_functions(config)
    chance = np.random.default_rng(7)
    agreement = []
    for _ in range(20):
        numbers = chance.integers(0, 2**63, 1500).astype(np.uint64)
        common = round(1500 * share)
        half = (1500 - common) // 2
        left, right = numbers[: common + half], np.concatenate([numbers[:common], numbers[common + half :]])
        agreement.append((signature(left, 1, *functions) == signature(right, 1, *functions)).mean())
    error = math.sqrt(share * (1 - share) / (20 * 112))
    assert abs(np.mean(agreement) - share) < 4 * error + 0.002


@pytest.mark.not_quick
def test_minhash_estimates_are_unbiased_and_as_precise_as_datasketch() -> None:
    """Over sets of known similarity: no bias, and no more spread than datasketch's with as many functions."""
    functions = hash_functions(SignaturesConfig(ngram_words=1))
    chance = np.random.default_rng(11)
    ours, theirs, bands = [], [], []
    for trial in range(120):
        share = 0.3 + 0.6 * trial / 120
        numbers = chance.integers(0, 2**63, 400).astype(np.uint64)
        common = round(400 * share)
        half = (400 - common) // 2
        sets = numbers[: common + half], np.concatenate([numbers[:common], numbers[common + half :]])
        jaccard = common / 400
        left, right = (signature(part, 1, *functions) for part in sets)
        ours.append(float((left == right).mean()) - jaccard)
        sketches = [MinHash(num_perm=112, seed=trial) for _ in sets]
        for sketch, part in zip(sketches, sets, strict=True):
            sketch.update_batch([number.tobytes() for number in part])
        theirs.append(sketches[0].jaccard(sketches[1]) - jaccard)
        agree = band_hashes(left, 14) == band_hashes(right, 14)
        assert agree.tolist() == (left == right).reshape(14, 8).all(axis=1).tolist()
        bands.append(float(agree.mean()) - jaccard**8)
    spread = float(np.std(theirs))
    assert abs(np.mean(ours)) < 4 * spread / math.sqrt(120)
    assert np.std(ours) < 1.25 * spread
    assert abs(np.mean(bands)) < 0.02


def test_default_minhash_bands_and_rows_agree_with_datasketch_for_their_threshold() -> None:
    """datasketch, asked for the threshold of 14 x 8 and as many hashes, finds this layout or one near it."""
    threshold = (1 / 14) ** (1 / 8)
    lsh = MinHashLSH(threshold=threshold, num_perm=112, weights=(0.5, 0.5))
    assert abs(lsh.r - 8) <= 1
    assert match_probability(0.8, CONFIG) == pytest.approx(0.924, abs=5e-4)
    assert match_probability(threshold, CONFIG) == pytest.approx(1 - (1 - 1 / 14) ** 14)


def test_threshold_near_one_gets_a_single_band() -> None:
    assert bands_and_rows(SignaturesConfig(threshold=0.99)) == (1, 112)


@pytest.mark.not_quick
@pytest.mark.parametrize("threshold", [0.5, 0.7, 0.9])
@pytest.mark.parametrize("weight", [0.1, 0.5, 0.9])
def test_minhash_bands_and_rows_chosen_for_a_threshold_minimize_the_weighted_error(
    threshold: float, weight: float
) -> None:
    """No other layout has a smaller weighted area of errors under the curve."""
    config = SignaturesConfig(threshold=threshold, false_positive_weight=weight)
    bands, rows = bands_and_rows(config)
    assert bands * rows <= 112
    grid = np.linspace(0, 1, 2001)

    def error(b: int, r: int) -> float:
        curve = 1 - (1 - grid**r) ** b
        low = np.where(grid < threshold, curve, 0).mean()
        return float(weight * low + (1 - weight) * np.where(grid < threshold, 0, 1 - curve).mean())

    best = min(error(b, r) for b in range(1, 113) for r in range(1, 112 // b + 1))
    assert error(bands, rows) < best * 1.02 + 2e-4


PAIRS = {"rustdocs": "rustdocs_docs", "code_django": "code_django_docs"}


@pytest.fixture(scope="module")
def labelled(shared_data: Path) -> dict[str, list[dict[str, Any]]]:
    found = {}
    for name in PAIRS:
        with gzip.open(shared_data / "dedup" / f"{name}_pairs_exact_jaccard5.jsonl.gz") as file:
            found[name] = [json.loads(line) for line in file]
    return found


@pytest.mark.parametrize("hash_bits", [32, 64])
@pytest.mark.parametrize("name", sorted(PAIRS))
def test_minhash_on_real_near_duplicates_matches_theory_and_union_find(
    chain: Any, labelled: dict[str, Any], shared_data: Path, whole: Whole, name: str, hash_bits: Any
) -> None:
    """Matches are within the curve's binomial bounds; removals equal union-find over the matches."""
    pieces = whole(shared_data / "dedup" / f"{PAIRS[name]}.jsonl.gz")
    [path] = chain.signatures([pieces], SignaturesConfig(hash_bits=hash_bits))
    ids = {document.key: document.id for document in read_documents(pieces)}
    matched = matched_pairs(path, ids)
    near = {(pair["a"], pair["b"]): pair["jaccard"] for pair in labelled[name]}

    # In each range of similarity, about as many pairs match as theory predicts.
    for low, high in ((0.1, 0.5), (0.5, 0.8), (0.8, 1.01)):
        group = {pair: jaccard for pair, jaccard in near.items() if low <= jaccard < high}
        chances = [match_probability(jaccard, CONFIG) for jaccard in group.values()]
        found = sum(pair in matched or pair[::-1] in matched for pair in group)
        # words are normalised before they are compared, so similarities are a little above the exact ones
        spread = math.sqrt(sum(p * (1 - p) for p in chances))
        assert found >= sum(chances) - 4 * spread - 1, (low, high)
        assert found <= 1.5 * sum(chances) + 4 * spread + 3, (low, high)

    # Find the connected components of the matched pairs by label propagation.
    roots = {name: name for pair in matched for name in pair}
    for _ in roots:
        changed = False
        for left, right in matched:
            least = min(roots[left], roots[right])
            changed |= roots[left] != least or roots[right] != least
            roots[left] = roots[right] = least
        if not changed:
            break

    # The jobs find the same clusters, and keep one document of each.
    kept, rejected, _ = chain.filter([pieces], chain.clusters([path], 3, 2))
    assert len(rejected) == len(roots) - len(set(roots.values()))
    cluster_of = {d.id: d.metadata["cluster_id"] for d in [*kept, *rejected] if "cluster_id" in d.metadata}
    assert set(cluster_of) == set(roots)
    groups = {(cluster_of[name], roots[name]) for name in roots}
    assert len(groups) == len(set(roots.values())) == len({cluster for cluster, _ in groups})
    survivors = {document.id for document in kept if document.id in roots}
    assert len(survivors) == len(set(roots.values()))


def matched_pairs(path: Path, ids: dict[int, str]) -> set[tuple[str, str]]:
    """All pairs that agree in a band, found by plain dictionaries."""
    with path.open("rb") as file:
        signed = SignatureFile(file, str(path))
        names = [ids[key] for key in signed.documents(0, signed.num_documents)[:, 0].tolist()]
        found = set()
        for band in range(len(signed.counts)):
            rows = signed.band(band, 0, 1 << 64)
            groups: dict[int, list[str]] = {}
            for value, number in zip(rows.hashes.tolist(), rows.numbers.tolist(), strict=True):
                groups.setdefault(value, []).append(names[number])
            found |= {(a, b) for group in groups.values() for a in group for b in group if a < b}
    return found


def test_number_placeholder_hash_equals_the_hash_of_the_word_0() -> None:
    assert int(hash_codes(codes_of("0"))) == NUMBER
