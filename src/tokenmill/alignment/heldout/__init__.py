"""The choice of the rows that a fine-tuning holds out.

    rows ─ fingerprints ─▶ signatures of the questions ─ groups ─▶ the held-out questions

``survey`` does this once for all shards of a job. ``files`` finds the splits that a data set already has.
"""

__all__: list[str] = []
