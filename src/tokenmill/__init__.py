"""tokenmill: a SLURM-native batch system that builds language models from raw web crawl.

    crawl -> documents -> filters -> dedup -> tokens -> training -> checkpoints -> evaluation -> alignment

Every arrow is a job, and one executor abstraction runs every job.
"""

import sys

from tokenmill import moved

__all__: list[str] = []

__version__ = "0.1.0"

sys.meta_path.insert(0, moved.Finder)
