"""Infer the facts that run folders of early releases did not record.

Releases before 0.5 wrote no run record (``run_record.json``). ``jobs`` rebuilds a part of the record from the
run folder alone. ``editions`` and ``choices`` also need the user's command: they build candidate jobs from
it, and check which of the job folders exist. A run started by ``run_recipe`` has a record without choices,
and its choices are inferred too. Later releases add no new candidates.

For jobs from before 0.6, ``kinds`` infers the role of a job, and ``homes`` the original location of its run.
``identities`` holds a rule for naming job folders, which is needed before any record exists.

This package writes nothing. The next driver of the run records the results.
"""
