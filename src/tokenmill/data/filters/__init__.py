"""Filters: pipeline blocks that keep a document, or drop it with a one-word reason.

    documents ──> judge(document) ──> None     ──> documents
                                 └──> "reason" ──> rejected, counted by reason

``base`` defines ``Block`` and ``Filter``. ``custom``, ``call`` and ``custom_code`` run user code. Most other
modules hold a built-in block with its config, and ``data.builtin_blocks`` lists these blocks.

>>> from tokenmill.data.document import Document
>>> from tokenmill.data.filters.gopher_quality import GopherQuality, GopherQualityConfig
>>> GopherQuality(GopherQualityConfig()).judge(Document(id="a", text="Too short."))
'too_few_words'
"""
