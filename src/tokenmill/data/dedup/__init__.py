"""Deduplication, as a chain of jobs that exchange files of sorted integers.

    documents ──> signatures ──> buckets ──> clusters ──> filter ──> documents
      shard        per shard      per hash    whole, or   per shard
      of input     of input       range       a gang      of input
                        └─────> index ─────────> buckets of later documents

MinHash (``minhash``) and exact hashes of contents or URLs (``exact``) differ only in their signatures, which
``signing`` computes and ``signatures`` stores. ``buckets`` finds the pairs of documents that match.
``clusters`` joins the pairs into connected ``components``, and picks the *survivor* of each cluster, the one
document that is kept (``survivors``, ``order``). Very many documents are clustered range by range
(``sweeps``) or by several shards. The clusters of MinHash are only candidates, whose texts the package
``check`` compares. ``drop`` then filters the documents.

A *gang* is a job whose tasks run at the same time and communicate. The module ``gang`` runs all steps but
the filter in the memory of one such job. ``workloads`` has the cost estimates of all jobs.

Repeated parts of documents follow the same scheme: ``lines``, ``sentences`` and exact ``substrings`` (by
suffix arrays) are found per range of hashes or windows and removed per input shard. A Bloom filter
(``bloom``) needs one pass and has a configurable false positive rate.

>>> from tokenmill.data.dedup.minhash import SignaturesConfig, match_probability
>>> round(match_probability(0.8, SignaturesConfig()), 3)
0.924
"""
