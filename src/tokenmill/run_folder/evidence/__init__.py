"""Typed records of failed attempts, and the decisions that are based on them.

``records`` parses the stored files, and ``earlier`` fills in the fields that records from before release
0.5.0 lack. From the records, ``failures`` decides whether a shard is retried or quarantined, and ``nodes``
decides whether a node or the job is at fault::

    attempts/*.json, quarantine/*.json ─▶ records ─▶ failures, nodes
    the same files from before 0.5.0 ─▶ earlier ─┘

A record has a field for everything that a decision needs, so a decision depends neither on the wording of a
message nor on the clock of a node.
"""
