"""Removal of documents from a run that has stored them, as after a takedown request.

    request ──► scan ──► hits ──► staging ──► journal ──► RUN/removals/NNNN.json ──► later jobs and runs

    request                   the entries as typed; ``removal_rules`` stores and matches them
    files                     a run's files by kind
    hits, scan                matches, and the other copies, parts and duplicates of each
    earlier                   duplicates of the documents that an earlier run has removed
    rows, shards              read and rewrite files of rows, and token shards
    exports                   the shards behind a pair of Megatron, which name its documents
    excerpts, ledgers         samples in records and logs; checksums and counts
    derived                   outputs that cannot be edited, and are released
    staging, journal          write every new file aside, then put all in place; either may be killed

All that reads the content of files is a step of a pass; see ``operations.passes``.
"""

__all__: list[str] = []
