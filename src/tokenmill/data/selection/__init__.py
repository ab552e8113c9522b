"""Data selection: quality buckets by percentile, upsampling, topics and synthetic text.

    copies      the base class of the blocks that repeat documents
    upsample    a block that repeats each document according to a number in its metadata
    histogram   histograms of scores that can be merged across shards
    budget      the number of copies per bucket that fills a token budget
    buckets     the jobs that assign quality buckets and repeat documents by bucket
    rephrase    prompts that rewrite documents by bucket, and a block that cleans the answers
    topics      clustering of documents by topic, whose jobs are in ``topic_jobs``
    prompts     prompts for synthetic text

>>> from tokenmill.data.copy_ids import copy_id, original_id
>>> original_id(copy_id("page", "2"))
'page'
"""
