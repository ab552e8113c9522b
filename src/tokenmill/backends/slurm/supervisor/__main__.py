"""Entry of a gang's batch script."""

import sys

from tokenmill.backends.slurm.supervisor.restarts import main

__all__: list[str] = []

if __name__ == "__main__":
    sys.exit(main())
