"""Whole repositories as training data, from the documents that ``source_files`` has read.

    filtered files ──► grouping ──► one document for each repository (``parts``) ──► layout ──► tokens

``layout`` is the option ``repositories`` of tokenization.
"""

__all__: list[str] = []
