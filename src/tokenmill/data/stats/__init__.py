"""Corpus statistics: ``measures`` of each document, summed in a ``tally`` for each of its groups.

    documents ──collect.run──> values/NNNNN.parquet       one row per document
                          └──> tallies/NNNNN.tallies      histograms of its largest groups
    tallies ────collect.run_merge──> summary/summary.json, and the report with its plots

``shard_tallies`` is the file of a shard; ``largest`` finds the largest groups of all shards.

>>> from tokenmill.data.document import Document
>>> from tokenmill.data.stats.measures import measure
>>> measure(Document(id="a", text="Two words."))["words"]
3.0
"""

__all__: list[str] = []
