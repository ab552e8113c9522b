"""The names of the SLURM jobs that releases up to 0.8.0 have submitted, which may still be in the queue."""

FIXED_PREFIX = "tokenmill-"
"""The start of all such names. The records of their launches do not name a prefix."""
