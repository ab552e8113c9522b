"""The block ``classifier``, which filters documents, paragraphs or sentences with a fastText model.

Such classifiers select text that resembles good examples: Brown et al. 2020, arXiv 2005.14165, appendix A;
Li et al. 2024, "DataComp-LM", arXiv 2406.11794, section 4.4. ``data.trained.train_classifier`` trains one.
"""

import re
from dataclasses import dataclass
from itertools import compress, pairwise
from typing import Literal

from tokenmill import storage
from tokenmill.config.values import Place
from tokenmill.data.classifiers.fasttext_model import check_labels, load_text_model, read_labels
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.text.plain import plain_of, source_pieces
from tokenmill.data.text.sentence_ends import SENTENCE_ENDS
from tokenmill.errors import ConfigError

_PARAGRAPH_START = re.compile(r"^[^\S\n]*\S", re.MULTILINE)
_ENDS = re.escape("".join(sorted(SENTENCE_ENDS)))
# A sentence ends at punctuation that is followed by white space. Chinese and Japanese punctuation needs no
# space after it.
_SENTENCE = re.compile(rf"[^{_ENDS}]*(?:[{_ENDS}]+(?=\S)[^{_ENDS}]*)*[{_ENDS}]*\s*")
_WIDE_ENDS = re.compile(r"(?<=[。！？])(?=\S)")


@dataclass(frozen=True, kw_only=True)
class LabelScore:
    """A label and its score threshold."""

    label: str
    """Name of the label, without fastText's prefix."""
    min_score: float
    """Minimum score, from 0 to 1, at which a text counts as having the label."""


@dataclass(frozen=True, kw_only=True)
class ClassifierConfig:
    """Settings of the fastText classifier block.

    Set either ``keep`` or ``remove``. With neither, the block only stores the scores in the metadata.
    """

    kind: Literal["classifier"] = "classifier"
    """Block type."""
    model_path: str
    """Path of a fastText classifier. A local file is shared by all processes."""
    keep: tuple[LabelScore, ...] = ()
    """Keep only the units of text (see ``unit``) that have one of these labels."""
    remove: tuple[LabelScore, ...] = ()
    """Remove the units of text (see ``unit``) that have one of these labels."""
    unit: Literal["document", "paragraph", "sentence"] = "document"
    """The unit of text that is classified. A document is dropped if all its units are removed."""
    join_lines: bool = False
    """Delete newlines before classifying, as datatrove does, instead of treating them as spaces."""
    score_key: str = "classifier"
    """Metadata key under which each label's mean score is stored. If empty, no scores are stored."""

    @property
    def labels(self) -> list[str]:
        """Labels used by ``keep`` or ``remove``."""
        return [item.label for item in self.keep + self.remove]

    def check_files(self, place: Place) -> None:
        """Check the labels when a recipe is loaded, if the model already exists locally.

        Raises:
            ConfigError: the model lacks one of the labels.
            InputError: the model is unreadable.
        """
        if self.labels and storage.is_local(self.model_path) and storage.exists(self.model_path):
            check_labels("label", self.labels, read_labels(self.model_path), place)


class Classifier(Filter, takes_batches=True):
    """Scores text with a fastText model, stores the scores, and filters by label."""

    def __init__(self, config: ClassifierConfig) -> None:
        super().__init__(config.kind)
        self._config = config
        if config.keep and config.remove:
            raise ConfigError(
                "the options `keep` and `remove` cannot both be set",
                where="classifier",
                fix="use two blocks, one after the other",
            )
        self._model = load_text_model(config.model_path)
        check_labels("label", config.labels, self._model, Place(config.model_path))

    def judge(self, document: Document) -> str | None:
        """Score each unit of the text, such as a paragraph, and remove the unwanted units."""
        normalized = plain_of(document)
        units = cut(normalized.text, self._config.unit)
        is_wanted: list[bool] = []
        totals: dict[str, float] = dict.fromkeys(self._model.labels, 0.0)
        for unit in units:
            line = unit.strip().replace("\n", "") if self._config.join_lines else unit
            scores = self._model.scores(line)
            for label, score in scores.items():
                totals[label] += score
            is_wanted.append(self._wanted(scores))
        if self._config.score_key:
            mean_scores = {label: round(total / max(len(units), 1), 4) for label, total in totals.items()}
            document.annotate({self._config.score_key: mean_scores})
        if not all(is_wanted):
            if self._config.unit != "document":
                self.tally.event(f"{self._config.unit}s_removed", is_wanted.count(False))
            pieces = source_pieces(normalized, units)
            if not "".join(compress(pieces, is_wanted)).strip():
                return "wanted_label_missing" if self._config.keep else "unwanted_label"
            self.remove_pieces(document, pieces, [not wanted for wanted in is_wanted])
        return None

    def _wanted(self, scores: dict[str, float]) -> bool:
        config = self._config
        if config.keep:
            return any(scores.get(item.label, -1) >= item.min_score for item in config.keep)
        return not any(scores.get(item.label, -1) >= item.min_score for item in config.remove)


def cut(text: str, unit: str) -> list[str]:
    r"""Split a text into documents, paragraphs or sentences, without losing any character.

    A paragraph is a non-blank line, with the blank lines after it. The unit "document" gives the whole text.

    >>> cut("One. Two?\n\nThree", "paragraph")
    ['One. Two?\n\n', 'Three']
    >>> cut("It is 3.5 m. Two?\n\nThree", "sentence")
    ['It is 3.5 m. ', 'Two?\n\n', 'Three']
    """
    if unit == "document":
        return [text]
    if unit == "paragraph":
        starts = [0, *[match.start() for match in _PARAGRAPH_START.finditer(text)][1:]]
        return [text[start:end] for start, end in pairwise([*starts, len(text)])]
    return [part for match in _SENTENCE.findall(text) for part in _WIDE_ENDS.split(match) if part]
