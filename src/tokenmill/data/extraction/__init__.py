"""Main-text extraction from HTML, isolated in a child process that may crash.

    page ─budget─> too large: refused, with a reason
             └──> Worker ═══pipe═══> child: extractors ───> text, or an error with its name

>>> from tokenmill.data.extraction.budget import Budget
>>> Budget(max_tags=2).breach("<p>One.</p><p>Two.</p>")
'too_many_tags'
"""
