"""Per-language thresholds for fastText's language model lid.176, and how often it recognizes each language.

lid.176 gives low scores to many languages that it recognizes well, so the usual threshold for English would
drop most of their text. Recipes take their thresholds from here. The values are read from
``language_thresholds.txt``, which also names their sources.

>>> read_measurements()["deu_Latn"].threshold
0.65
"""

import functools
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

TABLE = Path(__file__).with_suffix(".txt")
MIN_RECOGNIZED_SHARE = 0.5
"""If the model recognizes a smaller share of a language, most of its text is lost at any threshold."""


@dataclass(frozen=True, kw_only=True)
class LanguageMeasurement:
    """The threshold of one language, and its results on test passages that were not used to choose it."""

    label: str
    """The name of the language in lid.176."""
    threshold: float
    num_passages: int
    recognized_share: float
    """Share of the test passages for which the model's top language is this one."""
    kept_share: float
    """Share of the test passages that are recognized, and also reach the threshold."""

    @property
    def is_rarely_recognized(self) -> bool:
        """Whether lid.176 takes most text of the language for other languages."""
        return self.recognized_share < MIN_RECOGNIZED_SHARE


@functools.cache
def read_measurements() -> Mapping[str, LanguageMeasurement]:
    """Return the measurement of each language that has labelled data, by FineWeb2's code."""
    measurements = {}
    for line in TABLE.read_text(encoding="utf-8").splitlines():
        if line.startswith("#"):
            continue
        code, label, threshold, num_passages, recognized_share, _, kept_share, *_ = line.split("\t")
        measurements[code] = LanguageMeasurement(
            label=label,
            threshold=float(threshold),
            num_passages=int(num_passages),
            recognized_share=float(recognized_share),
            kept_share=float(kept_share),
        )
    return measurements


@functools.cache
def list_rarely_recognized_labels() -> frozenset[str]:
    """Return the labels of lid.176 whose language is rarely recognized in every script that was measured."""
    rare = set()
    recognized = set()
    for measurement in read_measurements().values():
        if measurement.is_rarely_recognized:
            rare.add(measurement.label)
        else:
            recognized.add(measurement.label)
    return frozenset(rare - recognized)
