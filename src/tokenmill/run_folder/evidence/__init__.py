"""Typed records of failed attempts, and the decisions that are based on them.

``records`` parses the stored files, and ``earlier`` fills in the fields that a record with only a message
lacks. From the records, ``failures`` decides whether a shard is retried or quarantined, and ``nodes`` decides
whether a node or the job is at fault::

    attempts/*.json, quarantine/*.json ─▶ records ─▶ failures, nodes
    such a file, with only a message ─▶ earlier ─┘

A record has a field for everything that a decision needs, so a decision depends neither on the wording of a
message nor on the clock of a node.
"""
