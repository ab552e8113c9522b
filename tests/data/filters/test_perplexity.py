import io
import math
import random
from pathlib import Path

import pytest
from kenlm_package import need_kenlm

from tokenmill.data.document import Document
from tokenmill.data.filters.perplexity import Perplexity, PerplexityConfig, normalise_line
from tokenmill.errors import ConfigError, InputError

LOGS = {"<unk>": -3.0, "<s>": -99.0, "</s>": -1.0, "river": -1.25, "town": -1.5, "the": -0.5, "0": -2.0}
PAIRS = {("<s>", "the"): -0.25, ("the", "river"): -0.5, ("river", "</s>"): -0.125}
BACKOFFS = {"the": -0.5, "<s>": -0.25, "river": -0.75}


@pytest.fixture
def model_path(tmp_path: Path) -> str:
    need_kenlm()
    words = "".join(f"{log}\t{word}\t{BACKOFFS.get(word, 0)}\n" for word, log in LOGS.items())
    pairs = "".join(f"{log}\t{first} {second}\n" for (first, second), log in PAIRS.items())
    path = tmp_path / "model.arpa"
    counts = f"ngram 1={len(LOGS)}\nngram 2={len(PAIRS)}\n"
    path.write_text(f"\\data\\\n{counts}\n\\1-grams:\n{words}\n\\2-grams:\n{pairs}\n\\end\\\n")
    return str(path)


def by_hand(lines: list[list[str]]) -> float:
    """Perplexity from the table above, with back-off as Katz defined it."""
    total, count = 0.0, 0
    for words in lines:
        before = "<s>"
        for word in [*words, "</s>"]:
            known = word if word in LOGS else "<unk>"
            total += PAIRS.get((before, known), LOGS[known] + BACKOFFS.get(before, 0))
            before, count = known, count + 1
    return float(10 ** (-total / count))


def test_perplexity_block_matches_a_hand_computed_value(model_path: str) -> None:
    block = Perplexity(PerplexityConfig(model_path=model_path))
    document = Document(id="a", text="The river\n\nthe TOWN 7\nthé unseen river")
    assert block.judge(document) is None
    expected = by_hand([["the", "river"], ["the", "town", "0"], ["the", "unseen", "river"]])
    assert document.metadata == {"perplexity": pytest.approx(expected, abs=0.01)}
    plain = Perplexity(PerplexityConfig(model_path=model_path, normalise=False))
    assert plain.perplexity("The river 7") == pytest.approx(by_hand([["The", "river", "7"]]))


def test_perplexity_block_matches_kenlm(model_path: str) -> None:
    kenlm = pytest.importorskip("kenlm")
    model, block = kenlm.Model(model_path), Perplexity(PerplexityConfig(model_path=model_path))
    draw = random.Random(1)
    for _ in range(50):
        line = " ".join(draw.choices(["the", "river", "town", "other", "0"], k=draw.randint(1, 12)))
        assert block.perplexity(line) == pytest.approx(model.perplexity(line), rel=1e-5)


def test_perplexity_block_can_tokenize_with_sentencepiece(model_path: str, tmp_path: Path) -> None:
    sentencepiece = pytest.importorskip("sentencepiece")
    trained = io.BytesIO()
    texts = ["the river runs past the old town", "a town by the river", "rivers and towns"] * 20
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(texts), model_writer=trained, vocab_size=25, minloglevel=2
    )
    (tmp_path / "pieces.model").write_bytes(trained.getvalue())
    pieces = sentencepiece.SentencePieceProcessor(model_proto=trained.getvalue())
    config = PerplexityConfig(model_path=model_path, sentencepiece_path=str(tmp_path / "pieces.model"))
    wanted = by_hand([pieces.encode(line, out_type=str) for line in ("the river", "old town")])
    assert Perplexity(config).perplexity("The river\nOLD town") == pytest.approx(wanted)


def test_perplexity_block_filters_by_limits_and_assigns_head_middle_and_tail_buckets(model_path: str) -> None:
    document = Document(id="a", text="the river")
    value = Perplexity(PerplexityConfig(model_path=model_path)).perplexity("the river")
    assert value is not None
    for settings, reason, bucket in (
        ({"min_perplexity": value + 1}, "perplexity_too_low", None),
        ({"max_perplexity": value - 1}, "perplexity_too_high", None),
        ({"min_perplexity": value - 1, "max_perplexity": value + 1}, None, None),
        ({"head_below": value + 1, "tail_above": value + 2, "keep": ("head",)}, None, "head"),
        ({"head_below": value - 1, "tail_above": value + 2, "keep": ("head",)}, "bucket_middle", "middle"),
        (
            {"head_below": value - 2, "tail_above": value - 1, "keep": ("head", "middle")},
            "bucket_tail",
            "tail",
        ),
        ({"head_below": value - 2, "tail_above": value - 1}, None, "tail"),
    ):
        document = Document(id="a", text="the river")
        block = Perplexity(PerplexityConfig(model_path=model_path, **settings))
        assert block.judge(document) == reason, settings
        assert document.metadata.get("perplexity_bucket") == bucket


@pytest.mark.parametrize("text", ["", " \n ", "\x01\x02"])
def test_perplexity_block_drops_texts_without_words(model_path: str, text: str) -> None:
    assert (
        Perplexity(PerplexityConfig(model_path=model_path)).judge(Document(id="a", text=text)) == "no_words"
    )


def test_perplexity_is_finite_for_surrogates_null_bytes_and_special_tokens(model_path: str) -> None:
    block = Perplexity(PerplexityConfig(model_path=model_path, normalise=False))
    for text in ("\udc80", "a\0b", "x" * 100_000, "</s> <s>"):
        document = Document(id="a", text=text)
        assert block.judge(document) is None
        assert math.isfinite(document.metadata["perplexity"])


def test_perplexity_normalization_folds_case_accents_digits_and_punctuation() -> None:
    assert normalise_line("  ÉCOLE – 12 %\u200b") == "ecole - 00 %\u200b"
    assert normalise_line("„Ja“, sagte sie…\t") == '"ja", sagte sie...'


def check_words(model_path: str, texts: list[str], *, normalise: bool) -> None:
    """Check that KenLM gets the words that normalising and splitting each line on its own gives."""
    block = Perplexity(PerplexityConfig(model_path=model_path, normalise=normalise))
    for text in texts:
        lines = [normalise_line(line) if normalise else line for line in text.split("\n")]
        words = [line.encode(errors="replace").decode().replace("\0", " ").split() for line in lines]
        prepared, num_words = block._prepare_lines(text)
        assert [list(map(bytes.decode, line.split())) for line in prepared] == list(filter(None, words))
        assert num_words == sum(map(len, words))


@pytest.mark.parametrize("normalise", [True, False])
def test_perplexity_block_scores_the_same_words_in_every_script(model_path: str, normalise: bool) -> None:
    texts = [
        "“Café”—１٣…\n\u3000\n\tA\tb\u2003c\x85d\0e",
        "ΟΔΟΣ ΣΑΣ.",
        "한국어 İ \ud800😀",
        "a\u302e\u1b44 e\u0301",
        "",
    ]
    check_words(model_path, texts, normalise=normalise)


@pytest.mark.slow
def test_perplexity_block_normalises_every_character_as_in_a_single_line(model_path: str) -> None:
    texts = [f"Σa{chr(code)}Σ {chr(code)}" for code in range(0x30000)]
    check_words(model_path, texts, normalise=True)


def test_perplexity_block_rejects_bad_bucket_limits_and_missing_or_bad_models(
    model_path: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match="ascending order"):
        Perplexity(PerplexityConfig(model_path=model_path, keep=("head",)))
    with pytest.raises(ConfigError, match="ascending order"):
        Perplexity(PerplexityConfig(model_path=model_path, head_below=5, tail_above=4))
    with pytest.raises(InputError, match="missing"):
        Perplexity(PerplexityConfig(model_path=str(tmp_path / "gone.bin")))
    with pytest.raises(InputError, match="SentencePiece"):
        Perplexity(PerplexityConfig(model_path=model_path, sentencepiece_path=str(tmp_path / "gone")))
    (tmp_path / "bad.arpa").write_text("no model")
    with pytest.raises(InputError, match="not readable"):
        Perplexity(PerplexityConfig(model_path=str(tmp_path / "bad.arpa")))
