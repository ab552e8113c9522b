"""The program ``python -m tools.bench.ledger`` and its parts."""
