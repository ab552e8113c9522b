"""Jobs that train a scorer on a language model's ratings, and then score documents with it.

    rated documents ──run──> model/encoder.tar     with the input ``model``: a head on that frozen encoder
                             model/model.bin       without it: fastText, with a label for each rating
    documents, model ──run_score──> documents with the expected rating in their metadata

The ratings come from the prompts of ``ratings.run_sample``. The encoder's head is the last linear layer of a
Hugging Face …ForSequenceClassification model with one output. It is fitted by ridge regression.
"""

import io
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from tokenmill import storage
from tokenmill.config.values import check_range
from tokenmill.data.block_costs import pipeline_workload
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.block_runner import run_blocks
from tokenmill.data.classifiers.encoder_loading import folder_of, load_encoder
from tokenmill.data.classifiers.fasttext_model import FastTextModel, load_text_model
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Block, Filter
from tokenmill.data.filters.classifier import ClassifierConfig
from tokenmill.data.filters.encoder import EncoderClassifier, EncoderConfig
from tokenmill.data.filters.model_languages import (
    LanguageCheck,
    language_code,
    languages_in,
    languages_of_card,
    model_card,
)
from tokenmill.data.filters.sample import draw
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.text.plain import plain_of
from tokenmill.data.trained import encoder_files, train_classifier
from tokenmill.data.trained.agreement import report_agreement
from tokenmill.data.trained.ratings import parse_rating
from tokenmill.data.writers import WriterConfig
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import SMOKE_SEQ_LEN
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload

Doubles = npt.NDArray[np.float64]
_CARD = "README.md"
_MIN_TRAINING = 10
_MIN_HELDOUT = 5
_MAX_SHOWN = 6
_CHUNK = 2048
"""Number of texts that are passed to the encoder in one call."""
_MIN_LANGUAGE_SHARE = 0.01
"""A language is listed in the scorer's model card if at least this share of the ratings is in it."""
_SHARE_OPTION = "max_other_language_share"


@dataclass(frozen=True, kw_only=True)
class TrainScorerConfig:
    """Options of the job that trains a scorer on ratings."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Options for reading the rated documents."""
    answer_key: str = "answer"
    """Metadata key of the rater's answer: a number, or a text with "Score: N"."""
    min_rating: float = 0.0
    """Lowest rating of the rubric."""
    max_rating: float = 5.0
    """Highest rating of the rubric."""
    max_unusable_share: float = 0.2
    """Maximum share of answers without a rating in the valid range. These are counted and left out."""
    heldout_share: float = 0.1
    """Share of the ratings held out for the report."""
    max_tokens: int = 512
    """Maximum number of tokens of a document that an encoder reads, both in training and in scoring."""
    epochs: int = 25
    """fastText's passes over the documents."""
    learning_rate: float = 0.5
    """fastText's initial learning rate."""
    seed: int = 0
    """Seed for choosing the held-out documents, and for fastText."""

    def __post_init__(self) -> None:
        if not self.min_rating < self.max_rating:
            raise ConfigError(
                "min_rating is not below max_rating",
                where="min_rating",
                expected=f"less than max_rating={self.max_rating}",
                got=str(self.min_rating),
            )
        check_range(self, "heldout_share", above=0, below=1)
        check_range(self, "max_unusable_share", at_least=0, at_most=1)
        check_range(self, "max_tokens", at_least=8)
        check_range(self, "epochs", at_least=1)
        check_range(self, "learning_rate", above=0)

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for short texts, since the encoder keeps its real size."""
        return replace(self, max_tokens=min(self.max_tokens, SMOKE_SEQ_LEN))


@dataclass(frozen=True, kw_only=True)
class _Rated:
    text: str
    rating: float
    language: str
    is_heldout: bool


@role("scorer")
@ports(lambda config: Ports(needs=(config.reader.input,), takes=("model",), gives=("model",)))
@workload(lambda config: Workload(over=config.reader.input, memory_bytes=3_000_000_000, memory_per_byte=10))
def run(config: TrainScorerConfig, task: Task) -> None:
    """Train a scorer on the rated documents, and report its agreement with held-out ratings.

    The job runs as one shard (``mode: whole``).

    Raises:
        InputError: too many answers have no rating, the ratings are too few or all equal, or the encoder
            was made for another language.
    """
    rated = _read(config, task)
    training = [item for item in rated if not item.is_heldout]
    heldout = [item for item in rated if item.is_heldout]
    _check_ratings(training, heldout, task.job.name)
    language_counts = Counter(item.language for item in rated if item.language)
    min_count = _MIN_LANGUAGE_SHARE * len(rated)
    card = model_card(sorted(language for language, count in language_counts.items() if count >= min_count))
    fit = _fit_head if task.shard.inputs.get("model") else _fit_fasttext
    scores = fit(config, task, training, [item.text for item in heldout], card)
    task.counters.add("scorer/documents", len(training))
    task.counters.add("scorer/heldout", len(heldout))
    report_agreement(task, scores, _ratings(heldout), float(_ratings(training).mean()))


def _ratings(rated: Sequence[_Rated]) -> Doubles:
    return np.array([item.rating for item in rated], np.float64)


def _read(config: TrainScorerConfig, task: Task) -> list[_Rated]:
    """Return the documents that have a usable rating. The others are counted, and a few are reported."""
    account = account_of(task, progress="count")
    rated = list[_Rated]()
    unusable = list[dict[str, str]]()
    for document in read_documents(pieces_of(task, config.reader.input), config.reader, account):
        answer = str(document.metadata.get(config.answer_key, ""))
        rating = parse_rating(answer)
        is_cut = document.metadata.get(f"{config.answer_key}_finish_reason") == "length"
        if is_cut or rating is None or not config.min_rating <= rating <= config.max_rating:
            reason = _name_unusable_reason(rating, is_cut=is_cut)
            task.counters.add(f"ratings/{reason}")
            unusable.append({"title": document.id, "text": answer[-300:], "note": reason})
            continue
        is_heldout = draw(document.id, f"heldout/{config.seed}") < config.heldout_share
        language = str(document.metadata.get("language") or "")
        text = plain_of(document).text
        rated.append(_Rated(text=text, rating=rating, language=language, is_heldout=is_heldout))
    report_reading(task, account)
    num_answers = len(rated) + len(unusable)
    if len(unusable) > config.max_unusable_share * num_answers:
        reason_counts = Counter(answer["note"] for answer in unusable)
        reasons = ", ".join(f"{count} {reason}" for reason, count in reason_counts.items())
        raise InputError(
            "too many answers have no usable rating",
            where=f"{task.job.name}, metadata {config.answer_key}",
            expected=f"'Score: N' with N from {config.min_rating:g} to {config.max_rating:g}",
            got=f"{reasons} of {num_answers}, such as {unusable[0]['text'][-120:]!r}",
            fix="rate with a larger model, or more max_new_tokens; for another scale, set min_rating and "
            f"max_rating; or use the other answers: --set jobs.{task.job.name}.config.max_unusable_share=1",
        )
    rating_counts = sorted(Counter(item.rating for item in rated).items())
    bars = [(f"{value:g}", count) for value, count in rating_counts]
    task.report.bars("Ratings (model-labelled)", unit="documents", rows=bars)
    if unusable:
        task.report.texts(f"Answers without a usable rating: {len(unusable)}", items=unusable[:_MAX_SHOWN])
    return rated


def _name_unusable_reason(rating: float | None, *, is_cut: bool) -> str:
    if is_cut:
        return "truncated"
    return "unparsed" if rating is None else "out_of_range"


def _check_ratings(training: Sequence[_Rated], heldout: Sequence[_Rated], job: str) -> None:
    if len(training) < _MIN_TRAINING or len(heldout) < _MIN_HELDOUT:
        total = len(training) + len(heldout)
        other_split = f", or change their split: --set jobs.{job}.config.heldout_share=0.3"
        raise InputError(
            "there are too few rated documents to train a scorer",
            where=job,
            expected=f"at least {_MIN_TRAINING} for training and {_MIN_HELDOUT} held out",
            got=f"{len(training)} and {len(heldout)}",
            fix="rate more documents" + (other_split if total >= _MIN_TRAINING + _MIN_HELDOUT else ""),
        )
    if len({round(item.rating) for item in training}) < 2:
        raise InputError(
            "all training documents have the same rating",
            where=job,
            expected="at least two different ratings after rounding",
            got=f"{len(training)} documents with the rating {round(training[0].rating)}",
            fix="explain in --rubric FILE what distinguishes the scores, or rate with a larger model",
        )


def _fit_head(
    config: TrainScorerConfig, task: Task, training: Sequence[_Rated], heldout: list[str], card: str
) -> Doubles:
    """Fit a regression head on the encoder, write the model, and return the held-out texts' scores."""
    urls = [piece.url for piece in task.inputs("model")]
    with folder_of(urls) as folder:
        _check_encoder_language(folder, training)
        options: dict[str, Any] = {"where": "inputs.model", "max_tokens": config.max_tokens}
        model = load_encoder(folder, task.job.resources, new_head=True, **options)
    texts = [item.text for item in training] + heldout
    features = np.concatenate(
        [model.features(texts[at : at + _CHUNK]) for at in range(0, len(texts), _CHUNK)]
    )
    weight, bias = fit_ridge(features[: len(training)].astype(np.float64), _ratings(training))
    with TemporaryDirectory(prefix="tokenmill-encoder-") as folder_name:
        model.save(Path(folder_name), weight, bias)
        (Path(folder_name) / _CARD).write_text(card)
        encoder_files.write_archive(task, Path(folder_name))
    return np.asarray(features[len(training) :] @ weight + bias, np.float64)


def _check_encoder_language(folder: Path, rated: Sequence[_Rated]) -> None:
    """Refuse an encoder whose model card lists languages, but not the documents' most common one."""
    encoder_languages = [language_code(name) for name in languages_of_card(folder / _CARD)]
    language = Counter(language_code(item.language) for item in rated).most_common(1)[0][0]
    if language and encoder_languages and language not in encoder_languages:
        raise InputError(
            "the encoder was made for a different language than that of the documents",
            where="inputs.model",
            expected=language,
            got=", ".join(encoder_languages),
            fix="use a multilingual encoder: --encoder FacebookAI/xlm-roberta-base",
        )


def fit_ridge(features: Doubles, targets: Doubles) -> tuple[Doubles, float]:
    """Fit a ridge regression to features of shape [rows, features], and return its weights and bias.

    The penalty is chosen to minimise the generalised cross-validation error.
    """
    mean = features.mean(axis=0)
    centered = features - mean
    centered_targets = targets - targets.mean()
    # One eigendecomposition gives the solution for every penalty.
    eigenvalues, eigenvectors = np.linalg.eigh(centered.T @ centered)
    eigenvalues = np.maximum(eigenvalues, 0)
    projected = eigenvectors.T @ (centered.T @ centered_targets)

    def weights(penalty: float) -> Doubles:
        return np.asarray(eigenvectors @ (projected / (eigenvalues + penalty)), np.float64)

    def error(penalty: float) -> float:
        # Each degree of freedom counts 1.4 times. Otherwise a small data set would be fitted exactly.
        residual_freedom = len(targets) - 1 - 1.4 * float((eigenvalues / (eigenvalues + penalty)).sum())
        return (
            float(((centered @ weights(penalty) - centered_targets) ** 2).sum())
            / max(residual_freedom, 1e-30) ** 2
        )

    # Try penalties over eight orders of magnitude, relative to the total variance of the features.
    penalties = max(float(eigenvalues.sum()), 1e-12) * np.logspace(-7, 1, 33)
    best_weights = weights(min(penalties, key=error))
    return best_weights, float(targets.mean() - mean @ best_weights)


def _fit_fasttext(
    config: TrainScorerConfig, task: Task, training: Sequence[_Rated], heldout: list[str], card: str
) -> Doubles:
    """Train and write a fastText classifier of the rounded ratings, and return the held-out scores."""
    levels = sorted({round(item.rating) for item in training})
    options = train_classifier.TrainClassifierConfig(
        labels=tuple(map(str, levels)),
        epochs=config.epochs,
        learning_rate=config.learning_rate,
        seed=config.seed,
    )
    examples = [(item.text, levels.index(round(item.rating))) for item in training]
    model_file = io.BytesIO()
    train_classifier.train(options, examples)[0].write(model_file)
    for name, data in ((train_classifier.FILE_NAME, model_file.getvalue()), (_CARD, card.encode())):
        with task.output(f"model/{name}") as output:
            output.write(data)
    model = FastTextModel(np.frombuffer(model_file.getvalue(), np.uint8))
    return np.array([_expected_rating(model.scores(text)) for text in heldout], np.float64)


def _expected_rating(scores: Mapping[str, float]) -> float:
    """Return the mean of the rating labels, weighted by the classifier's probabilities."""
    return sum(float(label) * share for label, share in scores.items()) / (sum(scores.values()) or 1.0)


@dataclass(frozen=True, kw_only=True)
class ScorerConfig:
    """Options of the job that scores documents with a trained scorer."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Options for reading the documents."""
    score_key: str = "score"
    """Metadata key under which the predicted rating is stored."""
    min_score: float | None = None
    """Drop the documents whose score is below this value."""
    max_other_language_share: float = 0.5
    """Maximum share of a shard's documents whose ``language`` was not among the rated documents."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""


class _FastTextScorer(Filter, takes_batches=True):
    """A block that scores documents with a fastText scorer, and drops those below ``min_score``."""

    def __init__(self, config: ScorerConfig, url: str, languages: Sequence[str]) -> None:
        super().__init__("scorer")
        self._config = config
        self._model = load_text_model(url)
        self._languages = LanguageCheck(languages, config.max_other_language_share, self.tally, _SHARE_OPTION)

    def judge(self, document: Document) -> str | None:
        config = self._config
        self._languages.check(document)
        score = round(_expected_rating(self._model.scores(plain_of(document).text)), 6)
        document.annotate({config.score_key: score})
        return "low_score" if config.min_score is not None and score < config.min_score else None


@role("scoring")
@ports(
    lambda config: Ports(
        needs=(config.reader.input, "scorer"), gives=(config.writer.port, config.writer.rejected_port)
    )
)
@workload(
    lambda config: pipeline_workload([EncoderConfig(model_path="-")], config.reader.input, config.writer)
)
def run_score(config: ScorerConfig, task: Task) -> None:
    """Score the shard's documents with a trained scorer.

    The input ``scorer`` must be the output ``model`` of the job that trains it (``run``).

    Raises:
        InputError: the input is not a scorer, or the documents are in a language that was not rated.
    """
    run_blocks(task, [_scorer(config, task)], reader=config.reader, writer=config.writer)


def fasttext_workload(config: ScorerConfig) -> Workload:
    """Return the workload of ``run_score`` for a fastText scorer. By default it assumes an encoder."""
    classifier_workload = pipeline_workload(
        [ClassifierConfig(model_path="-")], config.reader.input, config.writer
    )
    if config.min_score is not None:
        return classifier_workload
    # Without a minimum score no document is dropped, so the outputs are those of a pipeline without blocks.
    return replace(
        classifier_workload, outputs=pipeline_workload([], config.reader.input, config.writer).outputs
    )


def _scorer(config: ScorerConfig, task: Task) -> Block:
    """Create the block that scores documents, for a fastText scorer or an encoder."""
    urls = {piece.name.rpartition("/")[2]: piece.url for piece in task.inputs("scorer")}
    if urls.keys() == {train_classifier.FILE_NAME, _CARD}:
        languages = languages_in(storage.read_text(urls[_CARD]))
        return _FastTextScorer(config, urls[train_classifier.FILE_NAME], languages)
    if encoder_files.ARCHIVE_NAME not in urls:
        expected = "the output `model` of the job that trains the scorer"
        raise InputError(
            "the input `scorer` is not a scorer", where=task.job.name, expected=expected, got=", ".join(urls)
        )
    options = EncoderConfig(
        model_path=urls[encoder_files.ARCHIVE_NAME],
        score_key=config.score_key,
        min_score=config.min_score,
        max_tokens=1 << 30,  # the saved model already has the token limit that it was trained with
    )
    block = EncoderClassifier(options, task.job.resources)
    share = config.max_other_language_share
    block.language_check = LanguageCheck(block.languages, share, block.tally, _SHARE_OPTION)
    return block
