"""Data inspection: kept and dropped documents by domain, full-text search, and topic maps.

    a run's documents ──page.write_page──> inspect.html     samples of kept and dropped documents by domain
    a job's rejected documents ──dropped.DroppedPage──>     those of one reason, for `tokenmill ui`
    documents ──search.run──> index/NNNNN.zip ──search.search──> the best matches
    documents ──atlas.run──> map/map.html                   clusters of documents with their words

>>> from tokenmill.data.inspect.search import EXAMPLE_QUERY
>>> EXAMPLE_QUERY
'"exact words" AND (one OR other) -without'
"""
