"""List the values of a document, other than its text, that came from the user's data.

Removal rules and the search of documents look at these values as well as the text. Readers and blocks store
their annotations in the same metadata, and this module leaves those out. Otherwise a customer's number could
match the digits of a score or of a cluster id, and remove an unrelated document.
"""

from collections.abc import Iterator

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.copy_ids import original_id
from tokenmill.data.document import Document
from tokenmill.data.row_layout import RowLayout, find_owners

# Metadata keys that are taken to be tokenmill's annotations by their name alone.
_ANNOTATION_NAME = lazy_pattern(
    r"(identified_languages|perplexity_bucket|quality_bucket|content_kinds|converted_from|upsampled"
    r"|robots_(directives|txt_disallows)|contaminated_(by|ngrams|score)"
    r"|pdf_(pages|scanned_pages|running_lines)"
    r"|wiki_(namespace|lost_\w+|shortened|sentences_left_out)|.+_(finish_reason|num_tokens))"
)
_ANNOTATION_PAIRS = {
    ("language_score", "language"): ("languages",),
    ("cluster_size", "cluster_id"): ("duplicate_of", "duplicate_similarity"),
    ("topic_label", "topic"): (),
    ("opt_outs", "encoding"): ("date", "licence", "licence_urls", "linked_licences", "tdm_policy"),
    ("wiki_revision_id", "wiki_page_id"): ("id", "url", "date", "language", "licence", "licence_urls"),
    ("is_vendored", "lang"): ("revision", "excluded", "licence", "licence_file"),
}
"""Maps two keys that together identify annotations to the other annotations that come with them.

On its own, a key such as ``language`` is taken to be the user's column.
"""
# The keys that the reader of web archives adds.
_WARC_KEYS = ("id", "url", "date", "encoding", "opt_outs", "truncated", "file", "offset")
_SCORES = ("score", "classifier", "perplexity", "toxicity", "unigram_log_probability")
_VERDICT = lazy_pattern(r"[\w./-]+")
_GENERATED_ID = lazy_pattern(r"[^@]*\.\w+(/\d+)+")
"""Matches the id that a reader generates for a row without one: FILE/OFFSET."""


def list_user_values(document: Document) -> Iterator[tuple[str, str]]:
    """Yield the column name and the text of each value that came from the user.

    A nested value gets a dotted column name.

    >>> list(list_user_values(Document("a.csv/0", "Hello", metadata={"to": [{"zip": 1067}], "pdf_pages": 2})))
    [('to.zip', '1067')]
    """
    annotations = _find_annotations(document)
    identifiers = {"id": original_id(document.id), "url": document.url}
    layout = document.row_layout or RowLayout()
    column_of_key = find_owners(layout)
    has_id_column = any(place == "id" for _, place in layout.places)
    if not has_id_column and _GENERATED_ID.fullmatch(identifiers["id"]):
        del identifiers["id"]
    for column, value in (*identifiers.items(), *document.metadata.items()):
        if column in column_of_key:  # the row's layout says that this is the user's column, whatever its name
            yield from _flatten(column_of_key[column], value)
        elif column not in annotations and not _ANNOTATION_NAME.fullmatch(str(column)):
            yield from _flatten(str(column), value)
    # The original text of parsed cells, such as "007" for the number 7, is searched too.
    yield from ((column, text) for column, text in layout.spellings if column != "metadata")


def _find_annotations(document: Document) -> set[str]:
    """Return the metadata keys that are tokenmill's annotations in this particular document.

    In another document, the same keys may be the user's columns.
    """
    metadata = document.metadata
    annotations = {name for name in _SCORES if isinstance(metadata.get(name), float | dict)}
    for (first, second), companion_keys in _ANNOTATION_PAIRS.items():
        if first in metadata and second in metadata:
            annotations.update((first, second, *companion_keys))
    if document.id.startswith("<urn:"):  # the id of a WARC record
        annotations.update(_WARC_KEYS)
    if "repository" in metadata and "#part=" in document.id:
        annotations.update(("files", "licence"))
    if all(_VERDICT.fullmatch(str(metadata.get(name, ""))) for name in ("rejected_by", "reason")):
        annotations.update(("rejected_by", "reason"))
    return annotations


def _flatten(column: str, value: object) -> Iterator[tuple[str, str]]:
    """Yield the column name and the text of each string or number in a nested value."""
    if isinstance(value, dict):
        for key, item in value.items():
            if str(key).isidentifier():
                yield from _flatten(f"{column}.{key}", item)
            else:  # the key itself is data, such as an e-mail address, so search it too
                yield from _flatten(column, (key, item))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _flatten(column, item)
    elif value is not None and not isinstance(value, bool) and str(value):
        yield column, str(value)
