"""Executors: a job is cut into shards, tasks lease shards, and commit records mark them done.

A recipe passes these steps::

    graph       gives every job its identity and folder
    plan        cuts a job's inputs into shards
    planning/   chooses the size of shards, time and memory, where the recipe names none
    control/    the driver polls the jobs and launches those that can run; the dry run
    launch      the interface of backends/: local, processes, mpi, torchrun, slurm
    worker      one task; works through shards (array) or as one rank (gangs/)
    attempt     calls the entry, ``run(config, task)``, and commits its outputs

The other modules, by subject::

    entries     job, ports, secrets
    run folder  ledger, commits, run_state, latest, quota/
    inputs      inputs/, sources, changes
    failures    evidence/, failures, nodes/, leases, stop, documents/

>>> from tokenmill.executors.plan import InputFile, cut
>>> files = [InputFile(url="/in/a.jsonl", name="a.jsonl", num_bytes=250)]
>>> for part in cut(files, target_bytes=100, split_files=True):
...     print([(piece.name, piece.start, piece.end) for piece in part])
[('a.jsonl', 0, 83)]
[('a.jsonl', 83, 167)]
[('a.jsonl', 167, 250)]
"""

__all__: list[str] = []
