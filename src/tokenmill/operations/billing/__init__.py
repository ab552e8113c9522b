"""The bill of a run on SLURM: the resources that were allocated, compared with those that its tasks used.

receipts ── sacct, rarely ──> billing.json ──┐
quote.json x the tasks' own times ───────────┴─> bill

records   lists a run's submissions and caches SLURM's accounting for them
bill      computes the bill from that accounting, or estimates it from the quotes
text      formats a bill for `tokenmill status` and the report
planned   estimates the bill before a run starts
"""
