r"""Read MediaWiki's XML dumps and Wikimedia's HTML dumps as documents, one per page.

The first two lines below show how a piece of a dump is read, with the modules that do each step. The last
two show how a page's wikitext is converted to plain text.

    piece ─chunks, bzip2─> XML ─pages, site─> wikitext ─reader─> extraction process ─> Document
    piece ─snapshots─> HTML ─reader, rendered, sections─> Document

    wikitext ─preprocess─> mwparserfromhell ─render─> text with ``marks`` ─layout, sentences, sections─> text
                                                └─ templates, quantities, french; tables

>>> from tokenmill.data.wiki.render import render_page
>>> from tokenmill.data.wiki.site import WikiSite
>>> render_page("A '''[[loch|lake]]''' of {{convert|3|km2}}.<ref>Survey</ref>", WikiSite()).text
'A lake of 3 square kilometres.'
"""
