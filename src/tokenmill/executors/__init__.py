"""Executors: a job is cut into shards, tasks lease shards, and commit records mark them done.

A recipe passes one file per step::

    graph       gives every job its identity and folder
    plan        cuts a job's inputs into shards
    driver      polls the jobs and launches those that can run
    launch      the interface of the executors: local, processes, mpi, torchrun, slurm
    worker      one task; works through shards (array) or as one rank (gang)
    attempt     calls the entry, ``run(config, task)``, and commits its outputs

The other modules, by subject::

    entries     job, ports, estimate, world, secrets
    run folder  ledger, commits, run_state, latest, driver_lock
    inputs      sources, other_runs, changes
    failures    failures, postmortem, leases, stop; in gangs roll_call, hang, pace
    SLURM       site, slurm_script, slurm_client, slurm_limits, slurm_states, controller
    GPUs        gpus, where no scheduler hands them out
    MPI         mpi_start, mpi_rank, mpi_world
    dry run     preview

>>> from tokenmill.executors.plan import InputFile, cut
>>> files = [InputFile(url="/in/a.jsonl", name="a.jsonl", num_bytes=250)]
>>> for part in cut(files, target_bytes=100, split_files=True):
...     print([(piece.name, piece.start, piece.end) for piece in part])
[('a.jsonl', 0, 83)]
[('a.jsonl', 83, 167)]
[('a.jsonl', 167, 250)]
"""
