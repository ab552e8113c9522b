"""Simulate a run: the real driver works on a simulated cluster, in simulated time.

``cli.simulation`` calls this package to predict how long a run takes and how it copes with faults::

    scenario ──> simulate ──> driver (the real one) ───> executor ──> cluster ──> tasks
                    │                                                               │
                 outcome <── usage <───────────────── ledger (in memory) <──────────┘

``scenario`` holds the assumptions. ``expected`` derives them from the input's size, and ``measured`` from an
earlier run. ``events`` is the clock, ``cluster`` queues, starts and kills tasks, and ``tasks`` follows the
rules of a real worker. ``compare`` runs variants, and ``tables`` and ``page`` present the results.
"""
