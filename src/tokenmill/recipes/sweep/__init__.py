"""Sweeps: load the recipe once for each combination of values, and merge the results into one graph.

    section, --sweep ──▶ members ── stages, for each ──▶ recipes ── merging ──▶ Recipe

    tokenizer ──▶ tokens ─┬─▶ train-seed1 ──▶ evaluate-seed1
                          └─▶ train-seed2 ──▶ evaluate-seed2

An *axis* is a swept key with its values, and a *member* is one combination of values. A job that differs
between members gets one *copy* for each of its variants, such as ``train-seed1``::

    section      reads the keys, their values and the options from the file, the overrides and ``--sweep``
    members      loads each member, as if its values were given by ``--set``
    merging      shares the jobs that are equal in all members, and names the copies of the other jobs
    metric       warns about a metric that the swept jobs are unlikely to report
    gathering    adds the jobs that read all copies of a job, as ``JOB-*``
"""
