"""The part of takedowns that every reader and writer needs. ``removal`` carries a takedown out.

    record        the removals that a run has stored
    rules         matches documents against their entries
    later_jobs    drops the matches, wherever a job reads or writes documents or rows
    frames        rewrites a documents file without the matches

>>> from tokenmill.data.document import Document
>>> from tokenmill.data.removal_rules.rules import Rules
>>> Rules(domains=["a.test"]).match(Document(id="1", text="", url="https://www.a.test/cv"))
[('domain', 'a.test')]
"""

__all__: list[str] = []
