"""Make trafilatura faster without changing its text, by replacing some of its internal parts.

``marks`` answers the attribute tests of its XPath expressions in one pass over the page. ``fallbacks`` spares
work in Readability and jusText, the two extractors with which trafilatura compares its own result.
``replacements`` puts these parts in place while a page is extracted.

The shortcuts are exact only for the releases of trafilatura whose code they were written against. Any other
release runs its own code. ``python -m tools.compare.same_text`` compares the texts on real pages.
"""
