"""The stored evidence of failures, as typed values.

    attempts/*.json, quarantine/*.json ─▶ records ─▶ failures (retry or quarantine), nodes (node or job)
    those of releases before 0.5.0 ─▶ earlier ─┘

A record has a field for everything that a decision needs, so neither the words of a message nor the clock of
a node can change one.
"""

__all__: list[str] = []
