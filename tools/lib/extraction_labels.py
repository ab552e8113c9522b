"""Labels and weights of blocks for the training of the extractor ``fast``, and made-up pages beside them."""

import random
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import numpy.typing as npt
from tools.lib.extraction_pages import OTHER_TYPES, Page
from tools.lib.extraction_threads import thread_html

from tokenmill.data.extraction.agreement import token_list
from tokenmill.data.extraction.extractors import extractor_of
from tokenmill.data.extraction.fast.block_text import block_texts
from tokenmill.data.extraction.fast.features import LENGTH, MASS, Floats
from tokenmill.data.extraction.fast.scan import ScannedPage, scan
from tokenmill.data.extraction.fast.text import describe_blocks

__all__ = ["LabelledPage", "align", "bare", "label_pages", "shortened", "threads", "undeclared"]

_SHINGLE, _MIN_FOUND = 4, 0.6
_WEIGHTS = {
    "benchmark": 3.0,
    "daniel": 0.7,
    "newspaper": 0.5,
    "readability": 1.0,
    "snippets": 1.5,
    "manuals": 0.7,
    **dict.fromkeys(OTHER_TYPES, 1.0),
}
"""DANIEL has many pages of few sites; newspaper's texts are a tool's, without lists and headings."""
_SHORTENED_SHARE, _BARE_SHARE, _THREAD_SHARE, _LONG = 0.5, 0.5, 0.1, 150
_EMPTY_SHARE = 0.1
"""Of pages whose copy has no text. With more, the models would take listings for such pages."""
_LOST_WEIGHT = 2.0
"""Of the text of pages that are no articles: their F1 is lower, and then a loss costs more than a surplus."""
_GUESSED = 0.5
"""Weight of a label on which two extractors agree, beside one by hand."""


@dataclass(frozen=True, kw_only=True)
class LabelledPage:
    """A page's blocks with features, labels and weights."""

    page: Page
    scanned: ScannedPage
    features: Floats
    labels: npt.NDArray[np.bool_]
    trust: npt.NDArray[np.float64]
    """0 for a block without a label."""
    weights: npt.NDArray[np.float64]


def label_pages(pages: Sequence[Page]) -> list[LabelledPage]:
    """Label the blocks; where only snippets are known, trafilatura and ``article`` label the others."""
    teachers = [extractor_of(name, frozenset({"precision", "tables"})) for name in ("trafilatura", "article")]
    labelled = []
    for page in pages:
        scanned = scan(page.html)
        if not len(scanned.blocks):
            continue
        texts = block_texts(scanned, np.arange(len(scanned.blocks)))
        if page.gold:
            labels, trust = align(texts, page.gold), np.ones(len(texts))
        else:
            labels, other = (align(texts, teacher(page.html)) for teacher in teachers)
            trust = _GUESSED * (labels == other)
            _apply_snippets(page, texts, labels, trust)
        labelled.append(_weighted(page, scanned, labels, trust))
    return labelled


def _weighted(
    page: Page, scanned: ScannedPage, labels: npt.NDArray[np.bool_], trust: npt.NDArray[np.float64]
) -> LabelledPage:
    """A block weighs about what an error in it costs the page's F1."""
    features = describe_blocks(scanned)
    lengths = features[:, LENGTH].astype(np.float64)
    if page.group == "forum":  # the annotation of a long thread ends early, so later posts get no label
        paths = scanned.elements["path"][scanned.blocks["holder"]]
        trust = trust * (labels | ~np.isin(paths, paths[labels & (features[:, MASS] >= _LONG)]))
    weights = np.minimum((lengths + 30) / (lengths[labels].sum() + 1000), 0.15) * _WEIGHTS[page.group]
    weights[labels] *= _LOST_WEIGHT if page.group in OTHER_TYPES else 1
    return LabelledPage(
        page=page, scanned=scanned, features=features, labels=labels, trust=trust, weights=trust * weights
    )


def shortened(pages: Sequence[LabelledPage]) -> list[LabelledPage]:
    """Copies of some pages with only the beginning of their text, or with none.

    Nearly all annotated pages are long articles, and a crawl's are not. Without the text, other long
    paragraphs get no label: they may be all that a forum has.
    """
    rng, copies = np.random.default_rng(0), []
    for page in pages:
        draw, features = rng.random(), page.features
        if draw > _SHORTENED_SHARE or page.page.group == "manuals" or (~page.labels).sum() < 5:
            continue
        kept_length = 0 if draw < _EMPTY_SHARE else rng.integers(200, 800)
        before = np.cumsum(features[:, LENGTH] * page.labels) - features[:, LENGTH]
        stays = ~page.labels | (before < kept_length)
        trust = _GUESSED * page.trust * ((kept_length > 0) | (features[:, MASS] < _LONG))
        scanned = page.scanned._replace(blocks=page.scanned.blocks[stays])
        copies.append(_weighted(page.page, scanned, page.labels[stays], trust[stays]))
    return copies


def bare(pages: Sequence[LabelledPage]) -> list[LabelledPage]:
    """Copies of some pages with a few lines of their text or none, and little else, as simple pages are."""
    rng, copies = np.random.default_rng(0), []
    for page in pages:
        lengths = page.features[:, LENGTH]
        wanted, others = (np.flatnonzero(side & (lengths < _LONG)) for side in (page.labels, ~page.labels))
        if min(len(wanted), len(others)) < 4 or not page.page.gold or rng.random() > _BARE_SHARE:
            continue
        lines = wanted[rng.integers(len(wanted) - 3) :][: rng.integers(4, 12) * (rng.random() > 0.3)]
        menu, footer = others[: rng.integers(1, 8)], others[::-1][: rng.integers(3)]
        stays = np.unique(np.concatenate([lines, menu, footer]))
        scanned = page.scanned._replace(blocks=page.scanned.blocks[stays])
        copies.append(_weighted(page.page, scanned, page.labels[stays], _GUESSED * page.trust[stays]))
    return copies


def threads(pages: Sequence[LabelledPage]) -> list[LabelledPage]:
    """Copies of some pages in which the paragraphs are the posts of a thread, without other long text."""
    rng, copies = random.Random(0), []
    for page in pages:
        is_paragraph = page.features[:, MASS] > 0
        paragraphs = block_texts(page.scanned, np.flatnonzero(page.labels & is_paragraph))
        place = page.page.html.rfind("<h1")
        if len(paragraphs) < 4 or place < 0 or page.page.group == "manuals" or rng.random() > _THREAD_SHARE:
            continue
        cuts = sorted(rng.sample(range(1, len(paragraphs)), min(rng.randint(2, 12), len(paragraphs) - 1)))
        posts = [paragraphs[start:end][:3] for start, end in pairwise([0, *cuts, len(paragraphs)])]
        scanned = scan(page.page.html[:place] + thread_html(posts, rng) + page.page.html[place:])
        first = len(scan(page.page.html[:place]).blocks)
        count = len(scanned.blocks) - len(page.labels)
        wanted, texts = set(paragraphs), block_texts(scanned, np.arange(first, first + count))
        is_old = page.labels | (page.features[:, MASS] >= _LONG)
        stays = np.insert(~is_old, first, np.ones(count, bool))
        labels = np.insert(np.zeros_like(is_old), first, [text in wanted for text in texts])[stays]
        scanned = scanned._replace(blocks=scanned.blocks[stays], types=0)
        # Names and dates get no label, since real threads show which of them belong to the text.
        is_added = np.insert(np.zeros_like(is_old), first, np.ones(count, bool))[stays]
        copies.append(_weighted(page.page, scanned, labels, np.where(labels | ~is_added, _GUESSED, 0.0)))
    return copies


def undeclared(pages: Sequence[LabelledPage]) -> list[LabelledPage]:
    """Copies of the threads with only their first posts and no word of their type, as in small forums."""
    rng, copies = np.random.default_rng(0), []
    for page in (page for page in pages if page.page.group == "forum" and page.labels.any()):
        first, last = np.flatnonzero(page.labels)[[0, -1]]
        stays = slice(max(first - rng.integers(20), 0), min(first + rng.integers(20, 120), last + 5))
        scanned = page.scanned._replace(blocks=page.scanned.blocks[stays], types=0)
        copies.append(_weighted(page.page, scanned, page.labels[stays], _GUESSED * page.trust[stays]))
    return copies


def _apply_snippets(
    page: Page, texts: Sequence[str], labels: npt.NDArray[np.bool_], trust: npt.NDArray[np.float64]
) -> None:
    for snippets, label in ((page.unwanted, False), (page.wanted, True)):
        for snippet in (" ".join(snippet.split()) for snippet in snippets):
            found = [index for index, text in enumerate(texts) if snippet in text]
            if not label or len(found) == 1:
                labels[found], trust[found] = label, 3.0


def align(texts: Sequence[str], gold: str) -> npt.NDArray[np.bool_]:
    """Whether each block is in the gold text. A word of it is used once, by the block nearest to the text."""
    words, blocks = token_list(gold), [token_list(text) for text in texts]
    places: dict[tuple[str, ...], list[int]] = defaultdict(list)
    for size in range(1, _SHINGLE + 1):
        for place in range(len(words) - size + 1):
            places[tuple(words[place : place + size])].append(place)
    shingles = [
        [tuple(block[start : start + _SHINGLE]) for start in range(max(len(block) - _SHINGLE + 1, 1))]
        for block in blocks
    ]
    found = np.array([sum(shingle in places for shingle in some) for some in shingles])
    sums = np.cumsum(np.where(found > 1, found, 0))
    middle = int(np.searchsorted(sums, sums[-1] / 2))
    labels, is_used = np.zeros(len(texts), bool), np.zeros(len(words), bool)
    for index in sorted(np.flatnonzero(found), key=lambda index: (found[index] < 4, abs(index - middle))):
        spans = []
        for shingle in shingles[index]:
            free = (
                place for place in places.get(shingle, ()) if not is_used[place : place + len(shingle)].any()
            )
            spans += [(place, place + len(shingle)) for place in [next(free, -1)] if place >= 0]
        labels[index] = len(spans) >= _MIN_FOUND * len(shingles[index])
        for start, end in spans if labels[index] else ():
            is_used[start:end] = True
    return labels
