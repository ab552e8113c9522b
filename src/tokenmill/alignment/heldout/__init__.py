"""Choose the rows that fine-tuning holds out for validation.

    rows ─ fingerprints ─▶ signatures of the questions ─ groups ─▶ the held-out questions

Near-copies of a question stay on the same side of the split, so that they cannot inflate the held-out score.
``survey`` makes the choice once for all shards of a job. ``files`` finds the splits that a data set already
has.
"""
