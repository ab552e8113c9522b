"""Extract the main text of HTML pages and PDF files, in a child process that may safely crash.

    page ─budget─> too large: refused, with a reason
             └──> Worker ═══pipe═══> child: extractors ───> text, or an error with its name

``reuse`` keeps the child for a task's next shard, and ``shortcuts`` makes trafilatura faster.

``pdf`` reads the lines of a PDF file in the same kind of process, with ``pdf_glyphs`` and ``pdf_direction``.
``pdf_margins`` removes running headers, and ``pdf_layout`` joins the remaining lines into text.

>>> from tokenmill.data.extraction.budget import Budget
>>> Budget(max_tags=2).breach("<p>One.</p><p>Two.</p>")
'too_many_tags'
"""
