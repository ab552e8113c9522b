"""Combine the results of several extractors on one page, for the extractor ``best``.

No extractor is best on all pages, but where independent ones agree they are mostly right. So we take the text
that has most in common with the others (Kumar & Byrne 2004, "Minimum Bayes-risk decoding", HLT-NAACL),
without the lines that no other has. Similarity is token F1 over words, or over characters in scripts without
spaces.

The three extractors are called *careful*, *quick* and *generous*. ``consensus_extractor`` describes them.
"""

from collections import Counter
from collections.abc import Callable, Sequence

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.extraction.prepare import ITEM

# The scripts without spaces: Thai, Lao, Burmese, Khmer, kana and Chinese characters.
_UNSPACED_SCRIPTS = (
    "\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\u3400-\u4dbf\u4e00-\u9fff\uf900-\ufaff"
)
_TOKEN = lazy_pattern(f"[{_UNSPACED_SCRIPTS}]|[^\\W_{_UNSPACED_SCRIPTS}]+")
_MIN_F1_TO_SKIP_CAREFUL = 0.85
"""Token F1 between the quick and the generous extractor from which the careful one is not run."""
_MIN_F1_TO_CONFIRM = 0.8
"""Token F1 from which the careful extractor's text counts as confirmed by the quick one."""
_MIN_CONFIRMED_SHARE = 0.7
"""Share of a line's tokens that another text must contain to confirm it."""


def token_list(text: str) -> list[str]:
    """Split a text into lower-case words, or into characters in scripts without spaces."""
    return _TOKEN.findall(text.lower())


def tokens_of(text: str) -> Counter[str]:
    """Count the tokens of a text, as ``token_list`` splits them."""
    return Counter(token_list(text))


def token_f1(text: Counter[str], other: Counter[str]) -> float:
    """Return the F1 score of two texts' token counts: 2 * shared tokens / all tokens of both."""
    total = text.total() + other.total()
    return 2 * (text & other).total() / total if total else 1.0


def consensus_text(texts: Sequence[str]) -> str:
    """Return the text that agrees best with the other texts, without the lines that no other confirms.

    In a tie, the earlier text wins.
    """
    tokens = [tokens_of(text) for text in texts]
    best = max(range(len(texts)), key=lambda index: _sum_agreement(tokens, index))
    others = [counts for index, counts in enumerate(tokens) if index != best]
    return common_lines(texts[best], others)


def _sum_agreement(tokens: Sequence[Counter[str]], index: int) -> float:
    """Return the sum of the token F1 scores between the text at ``index`` and each other text."""
    return sum(token_f1(tokens[index], counts) for other, counts in enumerate(tokens) if other != index)


def common_lines(text: str, others: Sequence[Counter[str]]) -> str:
    """Keep the lines of a text that another text confirms, by containing most of their tokens.

    ``others`` are the token counts of the other texts. List items and lines without tokens are always kept.
    """
    lines = []
    for line in text.split("\n"):
        line_tokens = tokens_of(line)
        needed = _MIN_CONFIRMED_SHARE * line_tokens.total()
        if (
            not line_tokens
            or ITEM in line
            or any((line_tokens & other).total() >= needed for other in others)
        ):
            lines.append(line)
    return "\n".join(lines).strip("\n")


def consensus_extractor(
    careful: Callable[[str], str], quick: Callable[[str], str], generous: Callable[[str], str]
) -> Callable[[str], str]:
    """Build an extractor that combines three others, and runs the slowest only when needed.

    If the quick and the generous one agree, the quick one's text is used. Otherwise the careful one's is, if
    it agrees with the quick one. Otherwise all three vote. Unconfirmed lines are always removed.

    Args:
        careful: the slowest; favours precision.
        quick: uses a different method.
        generous: favours recall.
    """

    def extract(html: str) -> str:
        quick_text = quick(html)
        generous_text = generous(html)
        quick_tokens = tokens_of(quick_text)
        generous_tokens = tokens_of(generous_text)
        if quick_text and token_f1(quick_tokens, generous_tokens) >= _MIN_F1_TO_SKIP_CAREFUL:
            return common_lines(quick_text, (generous_tokens,))
        careful_text = careful(html)
        if token_f1(tokens_of(careful_text), quick_tokens) >= _MIN_F1_TO_CONFIRM:
            return common_lines(careful_text, (quick_tokens, generous_tokens))
        return consensus_text((careful_text, quick_text, generous_text))

    return extract
