"""The entry point of the extractor ``fast``, which returns the main text of a web page.

``main_text`` parses the page into text blocks, scores each block with learned models, chooses the blocks to
keep, and writes their text. It scores in a cascade: first trees, then trees that also see the other
blocks' scores, then a neural network. A block whose score is already clear skips the later models.
"""

from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np

from tokenmill.data.document import Document
from tokenmill.data.extraction.budget import Budget
from tokenmill.data.extraction.fast import NEWEST_VERSION
from tokenmill.data.extraction.fast.choice import choose_blocks
from tokenmill.data.extraction.fast.context import NUM_ALL_FEATURES, add_context, to_chances
from tokenmill.data.extraction.fast.features import (
    LENGTH,
    Floats,
    describe,
)
from tokenmill.data.extraction.fast.layout import write_text
from tokenmill.data.extraction.fast.markup import count_tags
from tokenmill.data.extraction.fast.names import phrase_names
from tokenmill.data.extraction.fast.network import BlockNetwork, network_scores, read_network
from tokenmill.data.extraction.fast.page_features import add_page_features
from tokenmill.data.extraction.fast.scan import ScannedPage, scan
from tokenmill.data.extraction.fast.trees import Forest, read_forest, score_rows

WEIGHTS = Path(__file__).with_name("weights")
"""The folder of the models, which are in a subfolder named after their version.

A released version never changes, since the version number is part of a job's identity.
"""
_SURE = 2.5
"""Absolute log odds beyond which the next model would hardly change a decision, and is skipped."""


class BlockJudge(NamedTuple):
    """The models that score how likely each text block is to be main text."""

    forest: Forest
    network: BlockNetwork
    first_forest: Forest
    """The first-stage trees.

    ``context`` turns their scores into features for the other two models.
    """


def main_text(
    page_html: str | bytes | ScannedPage,
    *,
    tables: bool = True,
    judge: BlockJudge | None = None,
) -> str:
    """Return the main text of a page, with one line per block, or "" if the page has none.

    Args:
        page_html: the page's HTML, or the result of ``scan``.
        tables: whether to keep data tables.
        judge: custom models to use instead of the built-in ones.
    """
    judge = judge or _load_builtin_judge()
    page = page_html if isinstance(page_html, ScannedPage) else scan(page_html)
    if not len(page.blocks):
        return ""
    features = describe_blocks(page)
    scores = score_blocks(page, features, judge)
    return write_text(page, choose_blocks(page, scores, features), features[:, LENGTH], tables)


def describe_blocks(page: ScannedPage) -> Floats:
    """Return the features of each block, with spare columns that ``add_context`` fills."""
    features = describe(page, NUM_ALL_FEATURES)
    add_page_features(page, features)
    return features


def score_blocks(page: ScannedPage, features: Floats, judge: BlockJudge) -> Floats:
    """Return each block's log odds of being main text.

    The score is the mean of the trees' and the network's scores. If the trees alone give a clear score, the
    network is skipped.
    """
    # The first trees score every block, and the second trees rescore the blocks that are still unclear.
    scores = score_rows(judge.first_forest, features)
    add_context(page, features, to_chances(scores))
    is_undecided = abs(scores) < _SURE + 1
    scores[is_undecided] = score_rows(judge.forest, features[is_undecided])
    is_undecided = abs(scores) < _SURE
    scores[is_undecided] = (scores[is_undecided] + network_scores(judge.network, features[is_undecided])) / 2
    return scores


def find_size_breach(document: Document, budget: Budget) -> str | None:
    """Check a page's size like ``Budget.size_breach``, without decoding a page within the limits."""
    data = document.content
    if isinstance(data, bytes) and len(data) <= budget.max_characters:
        is_short = len(data) <= budget.max_tags  # a page cannot have more tags than bytes
        if is_short or count_tags(np.frombuffer(data, np.uint8)) <= budget.max_tags:
            return None
    return budget.size_breach(document.text)


def load_models() -> None:
    """Load the models and the phrase tables now, instead of at the first page."""
    _load_builtin_judge()
    phrase_names()


@cache
def _load_builtin_judge() -> BlockJudge:
    return read_judge({path.stem: path.read_text() for path in (WEIGHTS / str(NEWEST_VERSION)).iterdir()})


def read_judge(texts: Mapping[str, str]) -> BlockJudge:
    """Parse the block-scoring models from the texts of their files.

    The keys of ``texts`` are the file stems: ``trees``, ``network`` and ``first_trees``.
    """
    first = read_forest(texts["first_trees"])
    return BlockJudge(read_forest(texts["trees"]), read_network(texts["network"]), first)
