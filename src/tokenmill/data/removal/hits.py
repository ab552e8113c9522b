"""Match documents against a removal request, and follow each match to the document's other copies.

The scan of ``tokenmill remove`` passes every document to a ``Matcher``. A *hit* is a matching document in one
file. A run stores a document at several stages, and an entry of the request often matches only some of them,
because markup hides a sentence or a filter has cut it out. So each hit *announces* some hashed keys, and
every document that *answers* to an announced key becomes a hit too. These are the kinds of keys:

    name        the id and URL, without a copy suffix. A part ``ID/3`` also answers to ``ID``
    whole       announced by a part, and answered by the document that the part was cut from
    member      the name of a source file, answered by the part of a repository that contains the file
    duplicate   announced by the document kept from a cluster, and answered by its dropped duplicates
    survivor    announced by a dropped duplicate, and answered by the document that was kept instead.
                That document is a different page, so it is only reported, not removed
    text        the text itself, for tokenized documents that have no id

Ids without a URL, such as 5, can recur in other files. For such a document, a name, whole or member key
counts only if the two texts overlap. A name has the same key before and after the block ``pii`` has given
pseudonyms to its parts.
"""

import base64
import hashlib
import re
import zlib
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, fields, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill.data.code.parts import split_files
from tokenmill.data.copy_ids import original_id
from tokenmill.data.document import Document
from tokenmill.data.pseudonyms import replace_all_parts
from tokenmill.data.removal.earlier import hash_signed
from tokenmill.data.removal_rules.rules import Rules, digest_document, fold_text, is_markup, list_member_ids
from tokenmill.errors import FormatError
from tokenmill.run_folder.masking import Mask

Grams = NDArray[np.uint64]
"""The sorted, distinct hashes of a text's word n-grams."""
GRAM_WORDS = 5
_MIN_OVERLAP = 0.2
"""Two texts overlap if they have at least this share of the shorter text's n-grams in common.

The limit is low because HTML tags break many n-grams, while unrelated texts share almost none.
"""
_OPENING_CHARACTERS = 1000
"""Length of the start of a page that is hashed to recognize its excerpts, which are shorter."""
_SHOWN_CHARACTERS = 60
_MAX_COMPARED = 100
"""Maximum number of documents with the same id that a hit is compared with.

The limit keeps the time linear if a whole id column has a single value.
"""
_CAUSES = {
    "name": "copy",
    "whole": "copy",
    "text": "copy",
    "duplicate": "duplicate",
    "survivor": "survivor",
    "member": "one of its files",
}
"""The cause that is reported for a document that was found through each kind of key."""
OF_EARLIER = "duplicate of earlier"
"""The cause of a hit that duplicates a document which an earlier run has removed."""
_WORD = re.compile(r"\w+")
_PART_SUFFIX = re.compile(r"/\d+$")


@dataclass(frozen=True, kw_only=True, slots=True)
class DocumentHit:
    """One occurrence of a matching document in one file."""

    path: str
    position: int
    """The position that ``read_rows`` gives the document. In a token shard, the document's index."""
    id: str
    url: str
    causes: tuple[tuple[str, str], ...]
    """The reasons for the hit, as pairs of a kind and an entry.

    A direct match has the pairs from ``Rules.match``. An indirect match has a cause such as those in
    ``_CAUSES``, with an empty entry.
    """
    keys: tuple[int, ...]
    """The hashed keys by which the document's other copies, parts and duplicates are found."""
    text_key: int
    """A hash of the document's text, by which its copies without an id are found."""
    signed: int
    """The hash that identifies the document in MinHash signature files (see ``hash_signed``)."""
    digest: str
    """A digest of the document for the removal's record.

    It is empty if the document was matched by its domain or its URL, or has neither a URL nor a text. It is
    also empty for a row without a URL that matched only in columns other than its text.
    """
    grams: Grams
    """N-gram hashes by which excerpts are recognized.

    They cover the whole text of a document without a URL, and otherwise only the start of the text.
    """
    is_code: bool = False
    """Whether the document is from a code repository, whose files all share one URL."""
    members: tuple[str, ...] = ()
    """The ids of the source files in this document, if it is a part of a repository."""
    num_tokens: int = 0
    """Number of tokens, if the document is a fine-tuning example."""
    columns: tuple[str, ...] = ()
    """The columns in which a pattern or text was found (see ``Rules.find_columns``)."""
    description: str = ""
    """The document's first words and its row's columns, to show to the user.

    It is set only if the document has no URL and was matched by its id, because such ids are not unique.
    """

    @property
    def is_removed(self) -> bool:
        """Whether the document is removed, and not only reported.

        A document is only reported if deduplication kept it in place of a matching duplicate.
        """
        return self.causes[0][0] != "survivor"

    def to_plain(self) -> dict[str, Any]:
        """Return the hit as a JSON-serializable dictionary."""
        values = {hit_field.name: getattr(self, hit_field.name) for hit_field in fields(self)}
        return values | {"grams": dump_grams(self.grams)}

    @classmethod
    def of(cls, values: Mapping[str, Any]) -> "DocumentHit":
        """Rebuild a hit from the dictionary that ``to_plain`` returned."""
        restored: dict[str, Any] = {key: tuple(values.get(key, ())) for key in ("keys", "members", "columns")}
        restored |= {"causes": tuple(map(tuple, values["causes"])), "grams": load_grams(values["grams"])}
        return cls(**{**values, **restored})


def dump_grams(grams: Grams) -> str:
    """Encode n-gram hashes as a base64 string."""
    return base64.b64encode(grams.tobytes()).decode()


def load_grams(text: str) -> Grams:
    """Decode the n-gram hashes that ``dump_grams`` has encoded."""
    return np.frombuffer(base64.b64decode(text), np.uint64)


def hash_grams(text: str) -> Grams:
    """Return the sorted, distinct hashes of a text's word n-grams."""
    words = _WORD.findall(text.casefold())
    hashes = np.array([zlib.crc32(word.encode(errors="replace")) for word in words], np.uint64)
    gram_length = min(GRAM_WORDS, len(words))
    grams = np.zeros(len(words) - gram_length + 1 if words else 0, np.uint64)
    # Combine the word hashes into a polynomial hash, for all n-grams at once. It wraps around at 64 bits.
    for offset in range(gram_length):
        grams = grams * np.uint64(0x9E3779B97F4A7C15) + hashes[offset : offset + len(grams)]
    return np.unique(grams)


def hash_key(*parts: object) -> int:
    """Hash the kind of a key and its values into a 64-bit key."""
    data = "\n".join(map(str, parts)).encode(errors="backslashreplace")
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little")


def _hash_name(kind: str, document_id: str, url: str) -> int:
    """Return the key of an id and a URL, whether or not the block ``pii`` has replaced parts of them."""
    return hash_key(kind, replace_all_parts(document_id), replace_all_parts(url))


def list_wholes(document_id: str) -> Iterator[str]:
    """Yield the ids of the documents that a document may have been cut from, nearest first.

    >>> list(list_wholes("book#copy=2/7/1"))
    ['book/7', 'book']
    """
    whole = original_id(document_id)
    while suffix := _PART_SUFFIX.search(whole):
        whole = whole[: suffix.start()]
        yield whole


def list_answered_keys(document: Document, job: str) -> dict[int, str]:
    """Return the hashed keys that make a document a copy of a hit, each mapped to its kind.

    The module's docstring lists the kinds.
    """
    if not document.id:
        return {hash_key("text", fold_text(document.text)): "text"} if document.text else {}
    base_id = original_id(document.id)
    keys = {_hash_name("name", name, document.url): "name" for name in (base_id, *list_wholes(base_id))}
    keys[_hash_name("whole", base_id, document.url)] = "whole"
    keys = dict.fromkeys(_read_members(document), "member") | keys
    if cluster := _find_cluster(document, job):
        kind = "duplicate" if _is_dropped_duplicate(document) else "survivor"
        keys[hash_key(kind, cluster)] = kind
    return keys


def _read_members(document: Document) -> dict[int, list[str]]:
    """Return the texts of the source files in a part of a repository, by the name key of each file."""
    ids = list_member_ids(document)
    try:
        texts = [text for _, text in split_files(document)] if ids else []
    except FormatError:  # a later job has changed the text
        texts = [document.text] * len(ids)
    members: dict[int, list[str]] = {}
    for name, text in zip(ids, texts, strict=True):
        members.setdefault(_hash_name("name", original_id(name), document.url), []).append(text)
    return members


def _find_cluster(document: Document, job: str) -> str:
    """Return a name for a document's cluster of duplicates, or "" if the document is in none.

    The name includes the job, because the cluster ids of different jobs are unrelated.
    """
    metadata = document.metadata
    if "cluster_id" not in metadata:
        return ""
    return f"{job} {metadata['cluster_id']} {metadata.get('cluster_size')}"


def _is_dropped_duplicate(document: Document) -> bool:
    return document.metadata.get("rejected_by") == "dedup"


@dataclass(kw_only=True)
class Matcher:
    """Matches documents by a removal's rules, or as copies of the documents that have matched so far."""

    entries: Mapping[str, Any]
    """The keyword arguments from which the ``Rules`` are built."""
    duplicates: Set[int] = frozenset()
    """The ``hash_signed`` values of the duplicates of documents that earlier runs have removed."""
    keys: dict[int, list[Grams]] = field(default_factory=dict)
    """The hashed keys of the hits so far. Each maps to the n-grams of its hits that have no URL."""

    def __post_init__(self) -> None:
        self.rules = Rules(**self.entries)

    def to_plain(self) -> dict[str, Any]:
        """Return the matcher's state as a JSON-serializable dictionary."""
        keys = [(key, list(map(dump_grams, known))) for key, known in self.keys.items()]
        return {"entries": self.entries, "duplicates": sorted(self.duplicates), "keys": keys}

    @classmethod
    def of(cls, values: Mapping[str, Any]) -> "Matcher":
        """Rebuild a matcher from the dictionary that ``to_plain`` returned."""
        keys = {key: list(map(load_grams, known)) for key, known in values["keys"]}
        return cls(entries=values["entries"], duplicates=set(values["duplicates"]), keys=keys)

    def announce(self, hit: DocumentHit) -> list[int]:
        """Add the keys of a hit, and return the keys that may now match additional documents."""
        if not hit.is_removed:
            return []
        keys_to_search = []
        for key in (*hit.keys, hit.text_key):
            may_match_more = key not in self.keys
            known_grams = self.keys.setdefault(key, [])
            if not hit.url and not any(np.array_equal(hit.grams, grams) for grams in known_grams):
                known_grams.append(hit.grams)
                # More texts may now overlap. A text key is matched without n-grams, so it gains nothing.
                if key != hit.text_key:
                    may_match_more = True
            if may_match_more and key != hash_key("text", ""):  # no document answers to an empty text
                keys_to_search.append(key)
        return keys_to_search

    def is_named(self, document_id: str, url: str) -> bool:
        """Return whether a document may be a hit by its id and URL alone."""
        if self.rules.match_url(url) or self.rules.match_id(document_id):
            return True
        return not self.keys.keys().isdisjoint(list_answered_keys(Document(document_id, "", url), ""))

    def match_rules(self, document: Document, path: str, job: str) -> DocumentHit | None:
        """Return a hit if the request matches a document directly, or None.

        A duplicate of a document that an earlier run has removed also counts as a direct match.
        """
        causes = self.rules.match(document)
        # A shared band only made the document a candidate. Its other copies are found through this hit.
        was_dropped = self.duplicates and document.metadata.get("reason") == "duplicate_of_earlier"
        if was_dropped and hash_signed(document) in self.duplicates:
            causes.append((OF_EARLIER, ""))
        if not causes:
            return None
        hit = replace(_build_hit(document, path, job, causes), columns=self.rules.find_columns(document))
        if hit.columns and "text" not in hit.columns and not document.url:
            # The row matched only in columns other than its text. Drop its digest and its cluster key, which
            # would also remove another customer's row that has the same text.
            duplicate_key = hash_key("duplicate", _find_cluster(document, job))
            return replace(hit, digest="", keys=tuple(key for key in hit.keys if key != duplicate_key))
        return hit

    def match_keys(self, document: Document, path: str, job: str) -> DocumentHit | None:
        """Return a hit if a document is a copy, a part or a duplicate of an earlier hit, or else None."""
        # Content is needed to compare two documents with the same id. A row with an empty text still has its
        # other cells, while a row of statistics has only a name.
        has_content = bool(document.text) or document.row_layout is not None
        for key, kind in list_answered_keys(document, job).items():
            if key not in self.keys:
                continue
            needs_overlap = kind in ("name", "whole", "member") and not document.url and has_content
            texts = _read_members(document)[key] if kind == "member" else [document.text]
            if not needs_overlap or any(_overlaps(hash_grams(text), self.keys[key]) for text in texts):
                return _build_hit(document, path, job, [(_CAUSES[kind], "")])
        return None


def build_leftover_hit(document: Document, path: str, job: str) -> DocumentHit:
    """Build the hit for a copy whose original was cut by an earlier removal."""
    return _build_hit(document, path, job, [("earlier removal", "")])


def _overlaps(grams: Grams, others: list[Grams]) -> bool:
    """Return whether a text shares enough n-grams with any of the other texts (see ``_MIN_OVERLAP``)."""
    for other in others:
        shared = len(np.intersect1d(grams, other, assume_unique=True))
        if shared and shared >= _MIN_OVERLAP * min(len(grams), len(other)):
            return True
    return False


def _build_hit(document: Document, path: str, job: str, causes: list[tuple[str, str]]) -> DocumentHit:
    """Build the hit for a matched document, including the keys that it announces."""
    kinds = {kind for kind, _ in causes}
    is_matched_by_url = bool(document.url) and not kinds.isdisjoint(("domain", "url"))
    keys = []
    # A domain or URL entry matches all copies directly, unless the block `pii` may have changed their URL.
    if document.id and (not is_matched_by_url or Mask().text(document.url) != document.url):
        keys.append(_hash_name("name", original_id(document.id), document.url))
        keys += [_hash_name("whole", whole, document.url) for whole in list_wholes(document.id)]
    if cluster := _find_cluster(document, job):
        # A cluster that matches a document of an earlier run has no survivor, because all of its documents
        # were dropped in favour of that one.
        has_survivor = _is_dropped_duplicate(document) and OF_EARLIER not in kinds
        keys.append(hash_key("survivor" if has_survivor else "duplicate", cluster))
    hashed_text = document.text
    if document.url:
        # The start of a page's HTML is shared by many other pages, so it cannot identify an excerpt.
        hashed_text = "" if is_markup(hashed_text) else hashed_text[:_OPENING_CHARACTERS]
    return DocumentHit(
        path=path,
        position=document.position,
        id=document.id,
        url=document.url,
        causes=tuple(causes),
        keys=() if "survivor" in kinds else tuple(keys),
        text_key=hash_key("text", fold_text(document.text)),
        signed=hash_signed(document),
        digest=digest_document(document) if not is_matched_by_url and (document.url or document.text) else "",
        grams=hash_grams(hashed_text),
        is_code="repository" in document.metadata,
        members=list_member_ids(document),
        description=_describe_row(document) if "id" in kinds and not document.url else "",
    )


def _describe_row(document: Document) -> str:
    opening = repr(document.text[:_SHOWN_CHARACTERS])
    if document.row_layout is None:
        return opening
    return f"{opening}, from a table with the columns {', '.join(document.row_layout.columns):.200}"


def separate_namesakes(hits: Sequence[DocumentHit]) -> list[list[DocumentHit]]:
    """Group hits that share an id into distinct documents, by the overlap of their texts.

    Hits without a text join the first group.
    """
    groups: list[list[DocumentHit]] = []
    for hit in sorted(hits, key=lambda hit: not len(hit.grams)):  # the hits without a text come last
        recent_groups = groups[-_MAX_COMPARED:]
        same_text = next((group for group in recent_groups if _overlaps(hit.grams, [group[0].grams])), None)
        if same_text is not None:
            same_text.append(hit)
        elif len(hit.grams) or not groups:
            groups.append([hit])
        else:
            groups[0].append(hit)
    return groups
