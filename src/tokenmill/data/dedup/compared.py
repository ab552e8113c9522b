"""Split texts into the normalised words and sentences that deduplication compares.

The words are taken from a text's plain form (``data.text.plain``).

A script without spaces has no word boundaries, unless the document names its language and so selects a word
splitter. Without one, every character counts as a word (Chinese, Japanese), or every character trigram where
the alphabet is small (Thai, Lao, Khmer, Burmese, Tibetan). Five or seven characters are then as distinctive
as five English words.
"""

from itertools import pairwise

import numpy as np

from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.jit import compiled_lean
from tokenmill.data.dedup.order import content_hash
from tokenmill.data.dedup.sentence_ends import Places, Sentences
from tokenmill.data.document import Document
from tokenmill.data.text.plain import plain_of
from tokenmill.data.words import lexicon, lexicon_of, normalise, words_of
from tokenmill.data.words.hashes import Bytes, Hashes

PLAIN = 1
"""Flag in stored files: texts were compared in plain form. Without it, raw texts were compared."""
NUMBERS = 2
"""Flag in stored files: numbers were distinguished. Without it, all numbers were treated as equal."""

# Scripts without spaces: few characters (Thai, Lao, Tibetan, Burmese, Khmer) or many (Chinese, Japanese).
SMALL_ALPHABETS = "\u0e00-\u0fff\u1000-\u109f\u1780-\u17ff"
IDEOGRAPHS = "\u3005-\u3007\u3041-\u30ff\u3400-\u9fff\uf900-\ufaff\U00020000-\U0003ffff"
_CHARACTER = lazy_pattern(f"([{IDEOGRAPHS}])")
_TRIGRAM = lazy_pattern(f"[{SMALL_ALPHABETS}](?=([{SMALL_ALPHABETS}]?[{SMALL_ALPHABETS}]?))")
# A sentence ends at a terminator, at a line end after such a script, or at a space after Thai or Lao.
_SENTENCE_END = lazy_pattern(
    "[。！？｡។៕။།༎]+[」』）”’》〉】]*|[.!?]+(?=\\s)"
    f"|(?<=[{SMALL_ALPHABETS}{IDEOGRAPHS}])(?=\n)|(?<=[\u0e00-\u0eff])(?=\\s)"
)
MIN_UNSPACED_SHARE = 10
"""A text counts as a script without spaces if it has more than one such character per this many bytes."""


def has_unnamed_script(document: Document) -> bool:
    """Return whether a text is in a script without spaces and its language selects no word splitter."""
    if document.text.isascii():
        return False
    data = plain_of(document).data
    return num_unspaced(data) * MIN_UNSPACED_SHARE > len(data) and lexicon_of(document).segment is None


@compiled_lean
def num_unspaced(data: Bytes) -> int:
    """Count the characters of scripts without spaces in UTF-8 bytes, ignoring the rarest blocks."""
    has_any = False
    for byte in data:  # most texts have none, and this loop is vectorised
        has_any = has_any | ((byte >= 0xE0) & (byte <= 0xE9) & (byte != 0xE2))
    if not has_any:
        return 0
    count = 0
    before = data[:-1]
    here = data[1:]
    for index in range(len(here)):
        first = before[index]
        second = here[index]
        count += (
            ((first == 0xE0) & (second >= 0xB8))  # Thai, Lao, Tibetan
            | ((first == 0xE1) & ((second <= 0x82) | (second == 0x9E) | (second == 0x9F)))  # Burmese, Khmer
            | ((first == 0xE3) & (second >= 0x81))  # kana
            | ((first >= 0xE4) & (first <= 0xE9))  # Chinese characters
        )
    return count


def compared_words(document: Document, *, numbers: bool) -> Hashes:
    """Return the hashes of the words that deduplication compares for a document.

    With ``numbers``, different numbers get different hashes. A text of only symbols counts as one word, and a
    blank text has none.
    """
    if has_unnamed_script(document):
        hashes = unspaced_words(plain_of(document).text, numbers=numbers)
    else:
        hashes = words_of(document, numbers=numbers).normal_hashes
    if len(hashes) or not document.text.strip():
        return hashes
    return np.array(content_hash(plain_of(document).data)[:1], np.uint64)


def unspaced_words(text: str, *, numbers: bool) -> Hashes:
    """Return the word hashes of a text in a script without spaces, by characters or trigrams."""
    spaced = " ".join(_CHARACTER.split(normalise(text, numbers=numbers)))
    spaced = _TRIGRAM.sub(r" \g<0>\1 ", spaced)
    return lexicon(numbers=numbers).words(spaced).normal_hashes


class UnspacedSentences:
    r"""``Sentences`` of a text in a script without spaces.

    >>> UnspacedSentences("河流。「好！」人们\n筑墙", numbers=True).pieces()
    ['河流。', '「好！」', '人们', '\n筑墙']
    """

    def __init__(self, text: str, *, numbers: bool) -> None:
        cuts = dict.fromkeys([0, *[match.end() for match in _SENTENCE_END.finditer(text)], len(text)])
        self._pieces = [text[start:end] for start, end in pairwise(cuts)]
        self._numbers = numbers

    def __len__(self) -> int:
        return len(self._pieces)

    def pieces(self) -> list[str]:
        """Return the text of each sentence. Concatenated, they give the whole text."""
        return self._pieces

    def normal_words(self) -> tuple[Hashes, Places]:
        """Return the hashes of the words to compare, and the number of words before each sentence.

        The second array has one extra entry at the end, the total number of words.
        """
        hashes = [unspaced_words(piece, numbers=self._numbers) for piece in self._pieces]
        return np.concatenate([np.empty(0, np.uint64), *hashes]), np.cumsum([0, *map(len, hashes)])


def sentences_of(document: Document, made: int = PLAIN | NUMBERS) -> Sentences | UnspacedSentences:
    """Split a document into sentences, as the flags ``PLAIN`` and ``NUMBERS`` in ``made`` prescribe."""
    if not made & PLAIN:
        return Sentences(document.text, lexicon_of(document).words(document.text))
    numbers = bool(made & NUMBERS)
    text = plain_of(document).text
    if has_unnamed_script(document):
        return UnspacedSentences(text, numbers=numbers)
    return Sentences(text, words_of(document, numbers=numbers))


def num_words(document: Document) -> int:
    """Return a document's number of words, for checking its minimum length after a removal."""
    if has_unnamed_script(document):
        return len(compared_words(document, numbers=True))
    return len(words_of(document))
