"""Removal of documents from a run that has stored them, as after a takedown request.

    request ──► scan ──► hits ──► staging ──► journal ──► RUN/removals/NNNN.json ──► later jobs and runs

    request, record, rules    the entries as typed, as stored, and as they match
    later_jobs                drops what they match, wherever a job reads or writes documents or rows
    files                     a run's files by kind
    hits, scan                matches, and the other copies, parts and duplicates of each
    earlier                   duplicates of the documents that an earlier run has removed
    frames, rows, shards      read and rewrite documents files; other files of rows; tokens
    exports                   the shards behind a pair of Megatron, which name its documents
    excerpts, ledgers         samples in records and logs; checksums and counts
    derived                   outputs that cannot be edited, and are released
    staging, journal          write every new file aside, then put all in place; either may be killed

All that reads the content of files is a step of a pass; see ``operations.passes``.

>>> from tokenmill.data.document import Document
>>> from tokenmill.data.removal.rules import Rules
>>> Rules(domains=["a.test"]).match(Document(id="1", text="", url="https://www.a.test/cv"))
[('domain', 'a.test')]
"""

__all__: list[str] = []
