"""The reader for MediaWiki dumps, which yields one document per article.

``data.readers`` calls ``read_mediawiki`` for XML dumps and for Wikimedia's HTML dumps. Pages that are not
wanted, such as redirects, are counted by their reason. Wikitext is parsed in a separate extraction process,
so a page that exceeds the CPU limit costs only that page.
"""

import re
from collections import Counter
from collections.abc import Iterator
from typing import Any, BinaryIO

import orjson

from tokenmill.data.document import Document
from tokenmill.data.extraction.budget import Budget
from tokenmill.data.extraction.worker import Worker
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.reading import ReadContext, ReaderConfig
from tokenmill.data.wiki.chunks import open_dump
from tokenmill.data.wiki.pages import WikiPage, read_pages
from tokenmill.data.wiki.site import WikiSite, read_site
from tokenmill.data.wiki.snapshots import open_snapshot
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Job

REVISION_KEY = "wiki_revision_id"
"""Metadata key of the revision id. It also marks a text that needs no further extraction."""
_INLINE_KEY = "wiki_lost_inline"
_BLOCK_KEY = "wiki_lost_blocks"
_SHORTENED_KEY = "wiki_shortened"
SENTENCES_KEY = "wiki_sentences_left_out"
"""Metadata key and reader counter for the sentences that were left out because of a lost template or tag.

It is the reader's only note that counts sentences.
"""
_REDIRECT = re.compile(r"\s*#redirect\s*:?\s*\[\[", re.IGNORECASE)
_NUMBER = re.compile(r"\s*-?[0-9]{1,18}\s*")
_SENTENCE_ENDS = (". ", "\n", "。", "। ", "։ ", "። ", "۔ ")
_MIN_LOST_SENTENCES = 50
"""Fewer lost sentences never fail a shard, since they may all be in one odd page."""
_MAX_REPORTED = 10
"""Number of lost templates (those that could not be expanded) to report per piece, most frequent first."""
_MAX_COUNTED = 10_000
"""Maximum number of template names that are counted at a time. A wiki has far more."""
_SET_READER_OPTION = "--set jobs.JOB.config.reader."


def wiki_worker(config: ReaderConfig) -> Worker:
    """Return a client for the process that parses wikitext. The process starts at the first article."""
    budget = Budget(max_cpu_seconds=config.max_wiki_cpu_seconds)
    return Worker("tokenmill.data.wiki.render.wiki_extractor", frozenset({"binary"}), budget)


def read_mediawiki(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield the articles that start in a piece of a dump.

    Raises:
        InputError: the file is XML, but not a MediaWiki dump.
        FormatError: the dump's header is damaged.
    """
    worker = source.wiki_worker or wiki_worker(source.config)
    lost_templates: Counter[str] = Counter()
    pages = _read_pages(file, source) if source.piece.num_bytes else ()
    for page, site in pages:
        document = _build_document(page, site, source, worker) if _is_wanted(page, site, source) else None
        if document is None:
            continue
        lost_templates.update(document.metadata.get(_INLINE_KEY, ()))
        if len(lost_templates) > _MAX_COUNTED:
            lost_templates = Counter(dict(lost_templates.most_common(_MAX_COUNTED // 2)))
        keys = source.config.metadata_keys
        if keys is not None:
            kept_keys = (*keys, REVISION_KEY)
            document.metadata = {key: value for key, value in document.metadata.items() if key in kept_keys}
        source.account.documents += 1
        yield document
    for name, count in lost_templates.most_common(_MAX_REPORTED):
        source.account.note("wiki_lost_inline_" + re.sub(r"\W+", "_", name), count)


def refuse_lost_text(job: Job, account: Account) -> None:
    """Raise InputError if most sentences were left out for their templates, unless the job tolerates it."""
    num_lost = account.noted.get(SENTENCES_KEY, 0)
    num_sentences = num_lost + account.num_wiki_sentences
    if num_lost >= _MIN_LOST_SENTENCES and num_lost > max(0.5, job.tolerance.broken_share) * num_sentences:
        raise InputError(
            "most sentences of the wiki were left out, because they have templates that cannot be expanded",
            where=f"job {job.name}",
            got=f"{num_lost:,} of about {num_sentences:,} sentences",
            fix="read the wiki's HTML snapshot from enterprise.wikimedia.com; or continue without these "
            f"sentences: --set jobs.{job.name}.tolerance.broken_share=1",
        )


def _read_pages(file: BinaryIO, source: ReadContext) -> Iterator[tuple[WikiPage, WikiSite]]:
    """Yield each page of the piece with its wiki, from an HTML dump or else from an XML dump."""
    if pages := open_snapshot(file, source):
        yield from pages
    elif opened := open_dump(file, source):
        head, chunks = opened
        site = read_site(head, source.piece.url)
        yield from ((page, site) for page in read_pages(chunks, source))


def _find_namespace(page: WikiPage, site: WikiSite) -> int:
    """Return a page's namespace number. Dumps before format version 0.6 have it only in the title."""
    stated = page.fields.get("ns", "")
    return int(stated) if _NUMBER.fullmatch(stated) else site.find_namespace(page.fields["title"])


def _is_wanted(page: WikiPage, site: WikiSite, source: ReadContext) -> bool:
    """Return whether a page should become a document. If not, count the reason."""
    title = page.fields.get("title", "")
    text = page.revision.get("text", "")
    account = source.account
    if not title or not page.revision:
        source.fault("xml", f"page {title!r}", "the page lacks a title or a revision")
    elif (namespace := _find_namespace(page, site)) not in source.config.wiki_namespaces:
        account.skip(f"wiki_namespace_{namespace}")
    elif "redirect" in page.fields or _REDIRECT.match(text):
        account.skip("wiki_redirect")
    elif page.revision.get("model", "wikitext") != "wikitext":
        account.skip("wiki_not_wikitext")
    elif page.is_too_large:
        where = f"{source.piece.url} at page {title!r}"
        account.pass_over("too_large", where, f"(raise the limit: {_SET_READER_OPTION}max_page_bytes=N)")
    elif not text and page.revision.get("bytes", "") not in ("", "0"):
        detail = "this is a stub dump, which has no texts; use the pages-articles dump"
        source.fault("wiki_stub", f"page {title!r}", detail)
    else:
        return True
    return False


def _render_html(page: WikiPage, source: ReadContext) -> dict[str, Any] | None:
    """Return the fields of an HTML page's ``Article``, or report the failure and return None."""
    from tokenmill.data.wiki.rendered import render_html  # deferred, because it needs Numba

    try:
        return vars(render_html(page.revision["text"]))
    except ValueError as error:
        where = f"{source.piece.url} at page {page.fields['title']!r}"
        source.account.pass_over("wiki_not_parsed", where, f"({error})")
        return None


def _render_wikitext(
    page: WikiPage, site: WikiSite, source: ReadContext, worker: Worker
) -> dict[str, Any] | None:
    """Convert a page's wikitext in the extraction process, and return the fields of its ``Article``.

    If the conversion fails, the reason is counted and the result is None.
    """
    title = page.fields["title"]
    request = {"site": site, "text": page.revision.get("text", "")}
    answer = worker.extract_bytes(orjson.dumps(request))
    if answer.reason:
        is_slow = answer.reason == "cpu_limit"
        fix = f"; raise the limit: {_SET_READER_OPTION}max_wiki_cpu_seconds=N" if is_slow else ""
        reason = "wiki_cpu_limit" if is_slow else "wiki_not_parsed"
        source.account.pass_over(reason, f"{source.piece.url} at page {title!r}", f"({answer.detail}){fix}")
        return None
    return dict(orjson.loads(answer.text))


def _build_document(page: WikiPage, site: WikiSite, source: ReadContext, worker: Worker) -> Document | None:
    """Convert a page to a document. If it cannot be parsed or has no text, count that and return None."""
    title = page.fields["title"]
    article = _render_html(page, source) if page.is_html else _render_wikitext(page, site, source, worker)
    if article is None:
        return None
    if num_left_out := article["num_left_out"]:
        source.account.note(SENTENCES_KEY, num_left_out)
    if not article["text"]:
        source.account.skip("wiki_no_whole_sentence" if num_left_out else "empty")
        return None
    source.account.num_wiki_sentences += 1 + sum(map(article["text"].count, _SENTENCE_ENDS))
    date = page.revision.get("timestamp", "")
    page_id = _parse_id(page.fields)
    metadata: dict[str, Any] = {
        "title": title,
        "wiki_page_id": page_id,
        REVISION_KEY: _parse_id(page.revision),
        "wiki_namespace": _find_namespace(page, site),
    }
    # These keys are stored only if they have a value.
    optional_metadata = {"date": date, "language": site.language, **(page.licence or site.find_licence(date))}
    optional_metadata[SENTENCES_KEY] = num_left_out
    metadata |= {key: value for key, value in optional_metadata.items() if value}
    # List the lost and the shortened templates. ``Article`` has a field for each key, without "wiki_".
    for key in (_INLINE_KEY, _BLOCK_KEY, _SHORTENED_KEY):
        if names := article[key.removeprefix("wiki_")]:
            metadata[key] = names
            source.account.note(key)
    identity = f"{site.name or source.piece.name}/{page_id or title}"
    text = f"{title}\n{article['text']}"
    url = page.url or site.page_url(title)
    return Document(identity, text, url, metadata, source.piece.file_index, page.position)


def _parse_id(fields: dict[str, str]) -> int | None:
    return int(fields["id"]) if _NUMBER.fullmatch(fields.get("id", "")) else None
