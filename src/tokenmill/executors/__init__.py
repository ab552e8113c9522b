"""Running jobs: a driver launches tasks through an ``Executor``, and workers commit their shards.

Each module or package below may import those listed after it, but none listed before it. None imports a
back end::

    control/              the driver, which polls the jobs and launches those that can run; the dry run.
                          Its docstring defines the words tick, successor, substitute, scope and partners.
    planning/             chooses tasks, time and memory where the recipe sets none
    adapter               gives an executor default behaviour for the optional protocols (capabilities)
    refusals              the reasons to refuse a run, which an executor returns before the run starts
    worker                one task; it works through shards (array) or as one rank (gang_rank)
    merging               the jobs that combine scores, which the last task of an evaluation runs
    attempt               calls the entry, ``run(config, task)``, and commits its outputs
    attempt_end           records how an attempt ended, also after a hang
    task_process          the secrets, output and environment variables of a task
    entry_process         the signals, exits and share of cores that an entry sees
    launch                the interface that each back end implements
    exclusive/            allows one attempt at a time, for jobs that write outside the run
    frozen/               the snapshot of code that queued tasks import
    sites/                the description of a cluster
    gangs/  nodes/        rendezvous and hang detection; the nodes that failures are blamed on
    documents/  waiting/  documents that stall a task; queued submissions and why they wait

>>> from tokenmill.executors.launch import BlockingExecutor
>>> BlockingExecutor().num_tasks(8)
1
"""
