"""Find the sentence boundaries of a text, and the normalised words of each sentence.

Sentence deduplication uses this module. The rules are those of spaCy's sentencizer. A sentence ends at a
terminator and includes the punctuation after it. White space belongs to the next sentence. After a
terminator, any white space other than a single space closes the sentence, whatever follows.

A *chunk* is a run of text between white space. For English there is a shortcut: only the chunks with a
possible terminator, and those right after them, are split into words. In array shapes, S is the number of
sentences, C of chunks and W of words.
"""

from itertools import pairwise

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled, compiled_inner
from tokenmill.base.jit.arrays import copy_into
from tokenmill.data.words import PUNCTUATION, SENTENCE_END, Words, languages, lexicon
from tokenmill.data.words.characters import character_tables
from tokenmill.data.words.chunks import chunk_layout, letters_of
from tokenmill.data.words.hashes import ONE, Bytes, Hashes, Integer, Ints, blank_width
from tokenmill.data.words.rules import MAX_CHUNK_BYTES
from tokenmill.data.words.table import normals_of

Places = npt.NDArray[np.int64]


class Sentences:
    """The sentences of a text.

    With ``whole``, all words are examined even in English, and the shortcut is not used.

    Attributes:
        begins: [S + 1] the byte offset of each sentence, including its leading white space, and then the
            length of the text in bytes.
    """

    def __init__(self, text: str, words: Words, *, whole: bool = False) -> None:
        self._text = text
        self._words = words
        self._is_english = words.lexicon.is_english and not whole
        shortcut_begins = _begins_near_ends(words.data) if self._is_english else None
        self.begins = self._begins_of_all() if shortcut_begins is None else shortcut_begins

    def __len__(self) -> int:
        return len(self.begins) - 1

    def pieces(self) -> list[str]:
        """Return the text of each sentence. Concatenated, they give the whole text."""
        data = self._words.data.tobytes()
        begins = self.begins.tolist()
        return [data[a:b].decode("utf-8", "surrogatepass") for a, b in pairwise(begins)]

    def normal_words(self) -> tuple[Hashes, Places]:
        """Return the hashes of the normalised words, and the number of words before each sentence.

        The second array has one extra entry at the end, the total number of words.
        """
        if self._is_english:
            characters = self._words.lexicon.characters
            hashes, first_words, is_complete = normals_between(
                self._words.data, self.begins, characters.folded, characters.bytes
            )
            if is_complete:
                return hashes, first_words
        _, chunks, offsets_in_chunk, spans = self._layout()
        words_before_chunk = np.append(0, np.cumsum(self._words.chunk_normal_words, dtype=np.int64))
        first_words = words_before_chunk[np.append(chunks, len(words_before_chunk) - 1)]
        # For a sentence that starts inside a chunk, also count the chunk's words before it.
        for index in np.flatnonzero(offsets_in_chunk):
            start = int(spans[chunks[index], 0])
            chunk_prefix = self._text[start : start + int(offsets_in_chunk[index])]
            first_words[index] += len(self._words.lexicon.normalised(chunk_prefix))
        return self._words.normal_hashes, first_words

    def _layout(self) -> tuple[npt.NDArray[np.uint32], Places, Places, Places]:
        """Locate the sentences from all words of the text.

        Returns the text's code points, the chunk in which each sentence starts, the sentence's character
        offset within that chunk, and the [C, 2] character spans of the chunks.
        """
        words = self._words
        codes = letters_of(self._text)
        spans, is_broken = chunk_layout(codes, words.lengths, words.chunk_words)
        return codes, *sentence_starts(words.flags, words.lengths, words.chunk_words, is_broken), spans

    def _begins_of_all(self) -> Places:
        """Return the byte offsets of the sentences and the text's length, without the English shortcut."""
        codes, chunks, offsets_in_chunk, spans = self._layout()
        if not len(chunks):
            return np.zeros(1, np.int64)
        # A sentence starts either inside a chunk, or at the end of the previous chunk.
        starts = np.where(offsets_in_chunk > 0, spans[chunks, 0] + offsets_in_chunk, spans[chunks - 1, 1])
        starts[0] = 0
        # Convert character offsets to byte offsets, using each character's width in UTF-8.
        widths = 1 + (codes >= 0x80).astype(np.int64) + (codes >= 0x800) + (codes >= 0x10000)
        begins: Places = np.append(0, np.cumsum(widths))[np.append(starts, len(codes))]
        return begins


def _begins_near_ends(data: Bytes) -> Places | None:
    """Return the byte offsets of English sentences and the text's length, using the shortcut.

    Returns None if a chunk is too long.
    """
    selected_text, is_broken, spans, is_complete = near_ends(data, character_tables().bytes)
    if not is_complete:
        return None
    words = lexicon(languages.ENGLISH).words(selected_text.tobytes().decode("utf-8", "surrogatepass"))
    assert len(words.chunk_words) == len(spans)
    chunks, letters = sentence_starts(words.flags, words.lengths, words.chunk_words, is_broken)
    begins: Places = begins_of(data, spans, chunks, letters)
    return begins


_OTHER, _LETTER, _MARK, _AMBIGUOUS, _BLANK = range(5)
_ROLES = np.full(256, _OTHER, np.uint8)
"""The role of each UTF-8 byte. An ambiguous byte may begin white space, a terminator, or neither."""
_ROLES[[*range(0x30, 0x3A), *range(0x41, 0x5B), *range(0x61, 0x7B)]] = _LETTER  # ASCII digits and letters
_ROLES[[0x21, 0x2E, 0x3F]] = _MARK  # ! . ?
_ROLES[[0xC2, *range(0xD6, 0x100)]] = _AMBIGUOUS
_ROLES[[*range(0x09, 0x0E), *range(0x1C, 0x21)]] = _BLANK


@compiled_inner
def _role_of(data: Bytes, offset: Integer) -> int:
    """Classify the character at an ambiguous byte as white space, a possible terminator, or other."""
    byte = data[offset]
    if blank_width(data, offset) > 0:
        return _BLANK
    # Of the quotes, dashes and other marks from U+2000 to U+203F, only U+203C and U+203D can end a sentence.
    if byte == 0xE2 and data[offset + 1] == 0x80:
        return _MARK if data[offset + 2] in (0xBC, 0xBD) else _OTHER
    return _MARK if byte >= 0xD6 else _OTHER


@compiled
def near_ends(data: Bytes, kinds: Bytes) -> tuple[Bytes, npt.NDArray[np.bool_], Places, bool]:
    """Select the chunks that can affect sentence boundaries.

    These are the first chunk, each chunk with a possible terminator, and the chunks after those up to the
    next one with a letter or digit.

    Args:
        data: the text in UTF-8.
        kinds: see ``words.hashes.chunk_end``.

    Returns:
        The K selected chunks, joined by spaces.
        [K] whether white space other than a single space precedes each.
        [K, 3] the start and end of each, and the end of the chunk before it.
        False if a chunk is too long, in which case the arrays are empty.
    """
    selected_text = np.empty(len(data) + 1, np.uint8)
    filled = 0
    spans = np.empty((len(data) // 2 + 1, 3), np.int64)
    count = 0
    is_broken = np.zeros(len(data) // 2 + 1, np.bool_)
    offset = np.uint64(0)
    previous_end = np.uint64(0)
    size = np.uint64(len(data))
    is_pending = True  # whether the next chunk is selected even without a terminator
    while offset < size:
        # Skip white space. ``kind`` is the width in bytes of the white space that a byte may begin, or 0.
        kind = kinds[data[offset]]
        if kind and (kind == 1 or blank_width(data, np.int64(offset)) > 0):
            offset += np.uint64(kind)
            continue
        # Scan one chunk.
        start = offset
        has_mark = False
        has_letter = False
        while offset < size:
            role = _ROLES[data[offset]]
            if role == _AMBIGUOUS:
                role = _role_of(data, np.int64(offset))
            if role == _BLANK:
                break
            has_mark |= role == _MARK
            has_letter |= role == _LETTER
            offset += ONE
        if offset - start > MAX_CHUNK_BYTES:
            return selected_text[:0], is_broken[:0], spans[:0], False
        if is_pending or has_mark:
            spans[count, 0] = start
            spans[count, 1] = offset
            spans[count, 2] = previous_end
            is_broken[count] = start - previous_end > ONE or (
                start > previous_end and data[previous_end] != 0x20
            )
            for index in range(start, offset):
                selected_text[filled] = data[index]
                filled += 1
            selected_text[filled] = 0x20
            filled += 1
            count += 1
        is_pending = has_mark or (is_pending and not has_letter)
        previous_end = offset
    return selected_text[:filled], is_broken[:count], spans[:count], True


@compiled
def begins_of(data: Bytes, spans: Places, chunks: Places, letters: Places) -> Places:
    """Return the byte offset of each sentence, starting with 0, and then the text's length.

    Args:
        data: the text in UTF-8.
        spans: the chunks' offsets from ``near_ends``.
        chunks: [S] the chunk in which each sentence begins.
        letters: [S] the number of characters of that chunk before the sentence.
    """
    begins = np.zeros(len(chunks) + 1, np.int64)
    for index in range(1, len(chunks)):
        chunk = chunks[index]
        begins[index] = (
            _skip_characters(data, spans[chunk, 0], letters[index]) if letters[index] else spans[chunk, 2]
        )
    begins[len(chunks)] = len(data) if len(chunks) else 0
    return begins


@compiled_inner
def _skip_characters(data: Bytes, offset: Integer, letters: Integer) -> Integer:
    """Return the byte offset that is ``letters`` UTF-8 characters after ``offset``."""
    for _ in range(letters):
        offset += 1
        while offset < len(data) and data[offset] & 0xC0 == 0x80:
            offset += 1
    return offset


@compiled
def normals_between(data: Bytes, begins: Places, folded: Ints, kinds: Bytes) -> tuple[Hashes, Places, bool]:
    """Hash the normalised words of each sentence.

    Args:
        data: the text in UTF-8.
        begins: [S + 1] the byte offsets of the sentences, and the text's length.
        folded: the normalised form of each character.
        kinds: see ``words.hashes.chunk_end``.

    Returns:
        The hashes, the index of each sentence's first word, and whether the whole text could be normalised.
    """
    hashes = np.empty(len(data) // 2 + 2, np.uint64)
    firsts = np.zeros(len(begins), np.int64)
    for index in range(len(begins) - 1):
        words, is_complete = normals_of(data[begins[index] : begins[index + 1]], folded, kinds)
        if not is_complete:
            return hashes[:0], firsts[:0], False
        firsts[index + 1] = firsts[index] + len(words)
        copy_into(hashes[firsts[index] :], words)
    return hashes, firsts, True


@compiled
def sentence_starts(
    flags: npt.NDArray[np.uint8],
    lengths: npt.NDArray[np.int32],
    chunk_words: npt.NDArray[np.int32],
    is_broken: npt.NDArray[np.bool_],
) -> tuple[Places, Places]:
    """Return the chunk in which each sentence begins, and its character offset in that chunk.

    Args:
        flags: [W] the flags of each word.
        lengths: [W] the number of characters of each word.
        chunk_words: [C] the number of words in each chunk. They add up to W.
        is_broken: [C] whether the white space before the chunk closes a terminated sentence.
    """
    chunks = np.empty(len(flags) + 1, np.int64)
    letters = np.empty(len(flags) + 1, np.int64)
    count = 0
    word = 0
    has_terminator = True
    for chunk in range(len(chunk_words)):
        offset_in_chunk = 0
        for _ in range(chunk_words[chunk]):
            flag = flags[word]
            follows_break = offset_in_chunk == 0 and is_broken[chunk]
            if count == 0 or (has_terminator and (follows_break or not flag & (SENTENCE_END | PUNCTUATION))):
                chunks[count] = chunk
                letters[count] = offset_in_chunk
                count += 1
                has_terminator = flag & SENTENCE_END != 0
            elif flag & SENTENCE_END:
                has_terminator = True
            offset_in_chunk += lengths[word]
            word += 1
    return chunks[:count].copy(), letters[:count].copy()
