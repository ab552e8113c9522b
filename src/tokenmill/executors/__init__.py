"""Running jobs: a driver launches tasks through an ``Executor``, and workers commit shards to the run folder.

Each line imports only those below it, and none imports a back end::

    control/              the driver polls the jobs and launches those that can run; the dry run
    planning/             chooses tasks, time and memory, where the recipe names none
    adapter               gives an executor the defaults of the optional protocols (capabilities)
    launch                the interface that each back end implements
    worker                one task; it works through shards (array) or as one rank (gang_rank)
    attempt               calls the entry, ``run(config, task)``, and commits its outputs
    attempt_end           records how an attempt has ended, also after a hang
    task_process          the secrets, output and environment variables of a task
    entry_process         the signals, exits and share of cores that an entry sees
    exclusive/            one attempt at a time, for jobs that write outside the run
    frozen/               the snapshot of code that queued tasks import
    sites/                the description of a cluster
    gangs/  nodes/        rendezvous and hang detection; the nodes that failures are blamed on
    documents/  waiting/  documents that stall a task; submissions and their obstacles

>>> from tokenmill.executors.launch import BlockingExecutor
>>> BlockingExecutor().num_tasks(8)
1
"""

__all__: list[str] = []
