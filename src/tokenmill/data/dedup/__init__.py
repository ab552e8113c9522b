"""Deduplication as local passes that exchange files of sorted integers.

    documents ──> signatures ──> buckets ──> clusters ──> filter ──> documents
      shard        per shard      per hash    whole, or   per shard
      of input     of input       range       a gang      of input
                        └─────> index ─────────> buckets of later documents

MinHash (``minhash``) and exact hashes of contents or URLs (``exact``) differ only in their signatures, which
``signing`` computes and ``signatures`` stores. ``buckets`` finds pairs, ``clusters`` joins them
(``components``) and picks ``survivors`` by ``order``, in ``sweeps`` over ranges if they are many, and
``drop`` filters. The clustering of a large corpus is divided among shards.
``gang`` runs all but the filter in memory. ``workloads`` has the costs of all jobs.

Repeated parts of documents follow the same scheme: ``lines``, ``sentences`` and exact ``substrings`` (by
suffix arrays) are found per range of hashes or windows and removed per input shard. A Bloom filter
(``bloom``) needs one pass and has a configurable false positive rate.

>>> from tokenmill.data.dedup.minhash import SignaturesConfig, match_probability
>>> round(match_probability(0.8, SignaturesConfig()), 3)
0.924
"""

__all__: list[str] = []
