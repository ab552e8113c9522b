"""The values beside a document's text that came from the user, which a removal and a search read too.

Readers and blocks keep their annotations in the same metadata. Were these searched, a customer's number would
also match the digits of a score or of a cluster's id, and remove an unrelated document.
"""

from collections.abc import Iterator

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.copy_ids import original_id
from tokenmill.data.document import Document
from tokenmill.data.row_layout import RowLayout, find_owners

__all__: list[str] = []

_OWN_NAME = lazy_pattern(
    r"(identified_languages|perplexity_bucket|quality_bucket|content_kinds|converted_from|upsampled"
    r"|robots_(directives|txt_disallows)|contaminated_(by|ngrams)|pdf_(pages|scanned_pages|running_lines)"
    r"|wiki_(namespace|lost_\w+|shortened|sentences_left_out)|.+_(finish_reason|num_tokens))"
)
_OWN_PAIRS = {
    ("language_score", "language"): ("languages",),
    ("cluster_size", "cluster_id"): (),
    ("topic_label", "topic"): (),
    ("opt_outs", "encoding"): ("date", "licence", "licence_urls", "linked_licences", "tdm_policy"),
    ("wiki_revision_id", "wiki_page_id"): ("id", "url", "date", "language", "licence", "licence_urls"),
    ("is_vendored", "lang"): ("revision", "excluded", "licence", "licence_file"),
}
"""Two annotations -> others that come with them. Alone, a name such as ``language`` is the user's column."""
_OF_ARCHIVE = ("id", "url", "date", "encoding", "opt_outs", "truncated", "file", "offset")
_SCORES = ("score", "classifier", "perplexity", "toxicity", "unigram_log_probability")
_VERDICT = lazy_pattern(r"[\w./-]+")
_MADE_ID = lazy_pattern(r"[^@]*\.\w+(/\d+)+")
"""A row without an id is called FILE/OFFSET."""


def list_user_values(document: Document) -> Iterator[tuple[str, str]]:
    """Yield the column and the text of each value; a nested value has a dotted column.

    >>> list(list_user_values(Document("a.csv/0", "Hello", metadata={"to": [{"zip": 1067}], "pdf_pages": 2})))
    [('to.zip', '1067')]
    """
    own = _find_annotations(document)
    names = {"id": original_id(document.id), "url": document.url}
    layout = document.row_layout or RowLayout()
    owners = find_owners(layout)
    has_given_id = any(place == "id" for _, place in layout.places)
    if not has_given_id and _MADE_ID.fullmatch(names["id"]):
        del names["id"]
    for column, value in (*names.items(), *document.metadata.items()):
        if column in owners:  # a row's layout knows, whatever the name
            yield from _flatten(owners[column], value)
        elif column not in own and not _OWN_NAME.fullmatch(str(column)):
            yield from _flatten(str(column), value)
    yield from ((column, text) for column, text in layout.spellings if column != "metadata")


def _find_annotations(document: Document) -> set[str]:
    """Return the names that are ours in this document, although a user's column may have them in another."""
    metadata = document.metadata
    own = {name for name in _SCORES if isinstance(metadata.get(name), float | dict)}
    for (first, second), others in _OWN_PAIRS.items():
        if first in metadata and second in metadata:
            own.update((first, second, *others))
    if document.id.startswith("<urn:"):  # the id of a WARC record
        own.update(_OF_ARCHIVE)
    if "repository" in metadata and "#part=" in document.id:
        own.update(("files", "licence"))
    if all(_VERDICT.fullmatch(str(metadata.get(name, ""))) for name in ("rejected_by", "reason")):
        own.update(("rejected_by", "reason"))
    return own


def _flatten(column: str, value: object) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict):
        for key, item in value.items():
            if str(key).isidentifier():
                yield from _flatten(f"{column}.{key}", item)
            else:  # the key is data, as in votes by e-mail address
                yield from _flatten(column, (key, item))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _flatten(column, item)
    elif value is not None and not isinstance(value, bool) and str(value):
        yield column, str(value)
