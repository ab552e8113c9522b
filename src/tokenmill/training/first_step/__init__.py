"""The first-step check, which verifies tokenmill's fast kernels on the job's own model before training.

Pretraining and alignment jobs compute one microbatch twice: as configured, and in *plain mode*, which uses
only stock torch operators. A *fast path* (such as a Triton kernel) that disagrees with plain mode is turned
off.

    job ──► check ──► passes ──► blocks ──► sketches

``job`` stores the verdict, warns, and turns off the faulty fast paths. ``check`` judges the deviations,
``passes`` runs the microbatch, ``blocks`` isolates each transformer block, and ``sketches`` summarises
tensors for the comparison.
"""
