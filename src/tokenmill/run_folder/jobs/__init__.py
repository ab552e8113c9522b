"""The definitions of recipes and jobs, as a run folder records them.

The main modules::

    job             ``Recipe``, ``Job``, and the ``Task`` that a job's entry function receives
    ports           an entry function's inputs, outputs and role
    workload        an entry function's cost per byte of input
    sources         where the files of each input come from
    plan            cuts the inputs into shards
    sizes           chooses the shard size if the recipe sets none
    document_ends   finds the last jobs that write documents

The modules budget, hardware, sweep and tracking hold the other sections of a recorded recipe.
"""
