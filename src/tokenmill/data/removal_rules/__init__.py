"""The part of document removal (takedowns) that every reader and writer of documents needs.

The package ``removal`` carries out a takedown. This package stores it, and keeps the documents out of later
jobs.

    record        reads and writes the records of a run's removals
    rules         matches documents against the entries of those removals
    later_jobs    drops matching documents wherever a job reads or writes documents or rows
    frames        rewrites a documents file without the matching documents

>>> from tokenmill.data.document import Document
>>> from tokenmill.data.removal_rules.rules import Rules
>>> Rules(domains=["a.test"]).match(Document(id="1", text="", url="https://www.a.test/cv"))
[('domain', 'a.test')]
"""
