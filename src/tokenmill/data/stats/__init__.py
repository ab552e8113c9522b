"""Corpus statistics: ``measures`` of each document, summed in a ``tally`` for each of its ``groups``.

    documents ──collect.run──> values/NNNNN.parquet       one row per document
                          └──> tallies/NNNNN.json         histograms, by group
    tallies ────collect.run_merge──> summary/summary.json, and the report with its plots

>>> from tokenmill.data.document import Document
>>> from tokenmill.data.stats.measures import measure
>>> measure(Document(id="a", text="Two words."))["words"]
3.0
"""
