"""Simulation of a run: the real driver, on a simulated cluster, in simulated time.

::

    scenario ──> simulate ──> driver (the real one) ───> executor ──> cluster ──> tasks
                    │                                                               │
                 outcome <── usage <───────────────── ledger (in memory) <──────────┘

``scenario`` holds the assumptions, ``expected`` takes them from the input's size and ``measured`` from an
earlier run, ``events`` is the clock, ``cluster`` queues, starts and kills tasks, ``tasks`` follows the
worker's rules, ``compare`` runs variants, and ``tables`` and ``page`` present the results.
"""

__all__: list[str] = []
