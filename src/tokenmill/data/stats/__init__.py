"""Corpus statistics: measure each document, and sum the measures by group, such as by domain.

    documents ──collect.run──> values/NNNNN.parquet       one row per document
                          └──> tallies/NNNNN.tallies      histograms of the shard's largest groups
    tallies ────collect.run_merge──> summary/summary.json, and the report with its plots

``measures`` defines what is measured. A ``tally`` holds the moments and the histogram of one measure in one
group. ``shard_tallies`` reads and writes a shard's file of tallies, and ``largest`` finds the largest groups
across all shards.

>>> from tokenmill.data.document import Document
>>> from tokenmill.data.stats.measures import measure
>>> measure(Document(id="a", text="Two words."))["words"]
3.0
"""
