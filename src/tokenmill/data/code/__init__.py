"""Turn whole code repositories into training data, from the files that ``source_files`` has read.

    filtered files ──► grouping ──► one document for each repository (``parts``) ──► layout ──► tokens

``layout`` implements tokenization's option ``repositories``.
"""
