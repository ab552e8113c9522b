"""Data selection: quality buckets by percentile, upsampling, topics and synthetic text.

    copies      ids of copies, and the base of blocks that repeat documents
    upsample    the block that repeats documents by a number in their metadata
    histogram   mergeable histograms of scores
    budget      copies per bucket for a budget of tokens
    buckets     the jobs that assign buckets and repeat by bucket
    rephrase    prompts that rewrite documents by bucket, and the cleaning of the answers
    topics      clusters of documents by topic; ``topic_jobs`` has their jobs
    prompts     prompts for synthetic text

>>> from tokenmill.data.copy_ids import copy_id, original_id
>>> original_id(copy_id("page", "2"))
'page'
"""

__all__: list[str] = []
