"""Remove documents from a run that has already stored them, for example after a takedown request.

This package implements ``tokenmill remove``, and ``api.removal`` calls it.

    request ──► scan ──► hits ──► staging ──► journal ──► RUN/removals/NNNN.json ──► later jobs and runs

    request             parses what the user asks to remove (``removal_rules`` stores and matches it)
    files               lists a run's files, and classifies them by kind
    hits, scan          find the matching documents, and their other copies, parts and duplicates
    earlier             finds duplicates of the documents that an earlier run has removed
    rows, shards        read and rewrite files of rows, and token shards
    exports             traces the documents of a Megatron export back to their token shards
    excerpts            removes quotations and names of the documents from records and logs
    ledgers             updates the checksums and counts in commit records and manifests
    derived             finds the outputs that cannot be edited, and must be deleted instead
    staging, journal    write the new files aside, then move them into place (both survive a kill)

Work that reads the contents of files is done in the steps of a pass, so it can run as sharded jobs. See
``operations.passes``.
"""
