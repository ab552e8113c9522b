"""Classifiers, word tables and language models trained from documents, and read by their filters."""

import random
import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from tokenmill.data.classifiers.fasttext_model import LABEL_PREFIX, load_text_model
from tokenmill.data.classifiers.fasttext_training import ModelShape
from tokenmill.data.document import Document, DocumentWriter
from tokenmill.data.filters.classifier import Classifier, ClassifierConfig, LabelScore
from tokenmill.data.filters.perplexity import Perplexity, PerplexityConfig, load_kenlm
from tokenmill.data.filters.unigram import Unigram, UnigramConfig
from tokenmill.data.trained import train_classifier, train_kenlm, train_unigram
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.jobs.job import Task

MakeTask = Callable[..., Task]
SHAPE = ModelShape(dim=8, num_buckets=2000)


def write(path: Path, texts: list[str]) -> Path:
    with path.open("wb") as file:
        writer = DocumentWriter(file)
        for index, text in enumerate(texts):
            writer.write(Document(id=f"{path.name}/{index}", text=text))
        writer.close()
    return path


def made_up(seed: int, words: list[str], count: int = 150) -> list[str]:
    draw = random.Random(seed)
    return [" ".join(draw.choices(words, k=draw.randint(8, 30))) for _ in range(count)]


SHARED = ["the", "of", "and", "day", "place", "people", "time"]


@pytest.fixture
def examples(tmp_path: Path, whole: Callable[..., tuple[object, ...]]) -> dict[str, object]:
    good = write(tmp_path / "good.jsonl.zst", made_up(1, [*SHARED, "theorem", "proof", "river"]))
    bad = write(tmp_path / "bad.jsonl.zst", made_up(2, [*SHARED, "click", "buy", "river"], 200))
    return {"good": whole(good), "bad": whole(bad)}


def output(task: Task) -> Path:
    return Path(task.job_url) / str(task.outputs[0]["path"])


def test_classifier_training_is_deterministic_separates_labels_and_reports_metrics(
    make_task: MakeTask, examples: dict[str, object]
) -> None:
    config = train_classifier.TrainClassifierConfig(shape=SHAPE, learning_rate=0.5)
    first, second = make_task("a", **examples), make_task("b", **examples)
    for task in (first, second):
        train_classifier.run(config, task)
    path = output(first)
    assert path.read_bytes() == output(second).read_bytes()
    block = Classifier(
        ClassifierConfig(model_path=str(path), keep=(LabelScore(label="good", min_score=0.5),))
    )
    assert block.judge(Document(id="a", text="the proof of the theorem")) is None
    assert block.judge(Document(id="a", text="click and buy")) == "wanted_label_missing"
    assert first.counters.values["classifier/roc_area_max"] > 0.95
    assert first.counters.values["classifier/heldout"] > 15
    losses = first.report.figures[-3]["lines"]["training"]
    assert losses[-1][1] < losses[0][1] < 0.7
    titles = [figure["title"] for figure in first.report.figures]
    assert any("ROC" in title for title in titles)
    assert "Calibration of the classifier" in titles


def test_fasttext_library_loads_our_trained_classifier_and_gives_the_same_scores(
    make_task: MakeTask, examples: dict[str, object]
) -> None:
    """Its own ``load_model`` takes the file, knows its words and settings, and gives the same scores."""
    fasttext = pytest.importorskip("fasttext", reason="pip install 'tokenmill[data]'")
    config = train_classifier.TrainClassifierConfig(shape=SHAPE, learning_rate=0.5, heldout_share=0.0)
    task = make_task("a", **examples)
    train_classifier.run(config, task)
    model = fasttext.load_model(str(output(task)))
    assert model.get_labels() == ["__label__bad", "__label__good"], "the most frequent one first"
    words = set(model.get_words())
    assert words == {*SHARED, "theorem", "proof", "river", "click", "buy", "</s>"}
    arguments = model.f.getArgs()
    assert (model.get_dimension(), arguments.bucket, arguments.wordNgrams) == (8, 2000, 2)
    assert not model.is_quantized()
    ours = load_text_model(str(output(task)))
    for text in ("the proof of the theorem", "click and buy", "click the river of people", "quite unheard"):
        # of predict: its array handling does not work with every numpy
        theirs = {
            label.removeprefix(LABEL_PREFIX): p for p, label in model.f.predict(f"{text}\n", -1, 0.0, "")
        }
        assert theirs == pytest.approx(ours.scores(text), abs=1e-4)
    assert theirs["good"] == pytest.approx(1 - theirs["bad"], abs=1e-3)


def test_roc_area_matches_brute_force_pair_counting() -> None:
    draw = np.random.default_rng(3)
    scores, truth = draw.integers(0, 9, 60) / 9, draw.random(60) < 0.4
    pairs = [(a > b) + (a == b) / 2 for a in scores[truth] for b in scores[~truth]]
    assert train_classifier.roc_area(scores, truth) == pytest.approx(np.mean(pairs))


def test_classifier_training_rejects_invalid_config_and_label_without_examples(
    make_task: MakeTask, examples: dict[str, object], tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match="two different"):
        train_classifier.TrainClassifierConfig(labels=("good", "good"))
    with pytest.raises(ConfigError, match="out of range"):
        train_classifier.TrainClassifierConfig(epochs=0)
    write(tmp_path / "empty.jsonl.zst", [])
    empty = make_task("a", **{**examples, "bad": ()})
    with pytest.raises(InputError, match=r"no training examples[\s\S]*bad"):
        train_classifier.run(train_classifier.TrainClassifierConfig(shape=SHAPE), empty)


def test_unigram_training_writes_word_counts_that_the_unigram_filter_can_use(
    make_task: MakeTask, tmp_path: Path, whole: Callable[..., tuple[object, ...]]
) -> None:
    texts = ["The river, the town.", "the end, once"]
    task = make_task("a", documents=whole(write(tmp_path / "a.jsonl.zst", texts)))
    train_unigram.run(train_unigram.TrainUnigramConfig(), task)
    assert output(task).read_text() == "word,count\nthe,3\n,,2\n"
    block = Unigram(UnigramConfig(table_path=str(output(task))))
    assert block.judge(Document(id="a", text="the, the")) is None
    assert block.judge(Document(id="a", text="quite other words")) == "rare_words"
    with pytest.raises(InputError, match="often enough"):
        train_unigram.run(train_unigram.TrainUnigramConfig(min_count=9), task)


def test_kenlm_training_reports_missing_lmplz_and_unsupported_order(
    make_task: MakeTask, tmp_path: Path
) -> None:
    config = train_kenlm.TrainKenlmConfig(programs=str(tmp_path))
    with pytest.raises(ConfigError, match=r"lmplz was not found[\s\S]*tools/build_kenlm"):
        train_kenlm.run(config, make_task("a"))
    with pytest.raises(ConfigError, match="order"):
        train_kenlm.run(train_kenlm.TrainKenlmConfig(order=7), make_task("a"))


def test_trained_kenlm_model_gives_lower_perplexity_to_in_domain_text(
    make_task: MakeTask, tmp_path: Path, whole: Callable[..., tuple[object, ...]]
) -> None:
    built = Path(__file__).parents[3] / ".cache/kenlm/bin"
    if not (built / "lmplz").exists() and shutil.which("lmplz") is None:
        pytest.skip("KenLM's programs are not built: tools/build_kenlm")
    programs = str(built) if (built / "lmplz").exists() else ""
    documents = whole(write(tmp_path / "a.jsonl.zst", ["\n".join(made_up(4, [*SHARED, "3", "<s>"], 300))]))
    config = train_kenlm.TrainKenlmConfig(programs=programs, memory_bytes=100_000_000)
    task = make_task("a", documents=documents)
    train_kenlm.run(config, task)
    path = str(output(task))
    assert load_kenlm(path).order == 5
    block = Perplexity(PerplexityConfig(model_path=path))
    known, unknown = block.perplexity("The people of the day 7"), block.perplexity("quite other words here")
    assert known is not None
    assert unknown is not None
    assert known < 20 < unknown
    empty = make_task("b", documents=whole(write(tmp_path / "b.jsonl.zst", ["", " \n"])))
    with pytest.raises(InputError, match="no text"):
        train_kenlm.run(config, empty)


def test_classifier_learns_from_all_parts_of_a_sorted_input(
    make_task: MakeTask, examples: dict[str, object], tmp_path: Path, whole: Callable[..., tuple[object, ...]]
) -> None:
    good = write(tmp_path / "sorted.jsonl.zst", ["aardvark aardvark"] * 50 + ["zeppelin zeppelin"] * 50)
    task = make_task("a", good=whole(good), bad=examples["bad"])
    train_classifier.run(train_classifier.TrainClassifierConfig(shape=SHAPE, most_documents=20), task)
    assert task.counters.values["classifier/documents"] + task.counters.values["classifier/heldout"] == 40
    assert b"aardvark" in output(task).read_bytes()
    assert b"zeppelin" in output(task).read_bytes()


def test_classifier_reads_only_the_start_of_each_file_of_a_very_large_input(
    make_task: MakeTask,
    examples: dict[str, object],
    tmp_path: Path,
    whole: Callable[..., tuple[object, ...]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(train_classifier, "_ENOUGH_BYTES", 1)
    good = [
        write(tmp_path / f"{word}.jsonl.zst", [f"{word} {word}"] * 80 + ["unreached unreached"] * 200)
        for word in ("aardvark", "zeppelin")
    ]
    task = make_task("a", good=whole(good[0]) + whole(good[1]), bad=examples["bad"])
    train_classifier.run(train_classifier.TrainClassifierConfig(shape=SHAPE, most_documents=20), task)
    assert task.counters.values["classifier/documents"] + task.counters.values["classifier/heldout"] == 40
    model = output(task).read_bytes()
    assert b"aardvark" in model
    assert b"zeppelin" in model
    assert b"unreached" not in model
