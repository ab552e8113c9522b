"""The main text of a page: its blocks are scored, chosen, and written."""

from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np

from tokenmill.data.document import Document
from tokenmill.data.extraction.budget import Budget
from tokenmill.data.extraction.fast.block_text import block_texts
from tokenmill.data.extraction.fast.choice import choose_blocks, choose_by_score, follow_colons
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
from tokenmill.data.extraction.fast.scan import NEWEST_VERSION, ScannedPage, scan
from tokenmill.data.extraction.fast.trees import HOPELESS, Forest, read_forest, score_rows
from tokenmill.data.extraction.fast.version_1 import write_first_version

__all__ = [
    "NETWORK_PATH",
    "TREES_PATH",
    "WEIGHTS",
    "BlockJudge",
    "block_texts",
    "describe_blocks",
    "main_text",
    "read_judge",
    "score_blocks",
]

WEIGHTS = Path(__file__).with_name("weights")
"""It has a folder for each version. A released one never changes, since jobs name it in their identity."""
TREES_PATH, NETWORK_PATH = WEIGHTS / "1" / "trees.txt", WEIGHTS / "1" / "network.txt"
"""The models of version 1."""
_SURE = 2.5
"""Log odds beyond which the next model would hardly change a decision, and is spared."""


class BlockJudge(NamedTuple):
    """The models that score blocks."""

    forest: Forest
    network: BlockNetwork
    first_forest: Forest | None = None
    """Gives the scores of which ``context`` makes features for the others; version 1 has none."""


def main_text(
    page_html: str | bytes | ScannedPage,
    *,
    tables: bool = True,
    judge: BlockJudge | None = None,
    version: int = NEWEST_VERSION,
) -> str:
    """Main text of a page, a line for each block; empty if it has none.

    Args:
        page_html: the page, or its scan by the version of the models.
        tables: whether to keep tables of data.
        judge: other models than those of the package.
        version: of the package's models.
    """
    judge = judge or _own_judge(version)
    page = page_html
    if not isinstance(page, ScannedPage):
        page = scan(page, 1 if judge.first_forest is None else NEWEST_VERSION)
    if not len(page.blocks):
        return ""
    features = describe(page) if judge.first_forest is None else describe_blocks(page)
    scores = score_blocks(page, features, judge)
    if judge.first_forest is None:
        is_kept = follow_colons(page, choose_by_score(scores, features), features)
        return write_first_version(page, is_kept, features[:, LENGTH], tables)
    return write_text(page, choose_blocks(page, scores, features), features[:, LENGTH], tables)


def describe_blocks(page: ScannedPage) -> Floats:
    """Return the features of version 2, with room for those of ``context``."""
    features = describe(page, NUM_ALL_FEATURES)
    add_page_features(page, features)
    return features


def score_blocks(page: ScannedPage, features: Floats, judge: BlockJudge) -> Floats:
    """Return each block's log odds of being main text: the mean of trees and network."""
    if judge.first_forest is None:
        scores = score_rows(judge.forest, features)
        is_open = scores > HOPELESS
    else:
        scores = score_rows(judge.first_forest, features)
        add_context(page, features, to_chances(scores))
        is_open = abs(scores) < _SURE + 1
        scores[is_open] = score_rows(judge.forest, features[is_open])
        is_open = abs(scores) < _SURE
    scores[is_open] = (scores[is_open] + network_scores(judge.network, features[is_open])) / 2
    return scores


def find_size_breach(document: Document, budget: Budget) -> str | None:
    """As ``Budget.size_breach``, without decoding a page that is within the limits."""
    data = document.content
    if isinstance(data, bytes) and len(data) <= budget.max_characters:
        is_short = len(data) <= budget.max_tags
        if is_short or count_tags(np.frombuffer(data, np.uint8)) <= budget.max_tags:
            return None
    return budget.size_breach(document.text)


def load_models(version: int) -> None:
    """Fill the caches that the first page would fill."""
    _own_judge(version)
    phrase_names()


@cache
def _own_judge(version: int) -> BlockJudge:
    return read_judge({path.stem: path.read_text() for path in (WEIGHTS / str(version)).iterdir()})


def read_judge(texts: Mapping[str, str]) -> BlockJudge:
    """Return the models of some texts, which are named as the files of a version are."""
    first = read_forest(texts["first_trees"]) if "first_trees" in texts else None
    return BlockJudge(read_forest(texts["trees"]), read_network(texts["network"]), first)
