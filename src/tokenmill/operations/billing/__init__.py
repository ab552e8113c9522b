"""The bill of a run on SLURM: what was allocated, beside what its tasks used.

receipts ── sacct, rarely ──> billing.json ──┐        records
quote.json x the tasks' own times ───────────┴─> Bill    bill, text
"""

__all__: list[str] = []
