"""The side of submitit's API that runs on the nodes; ``tokenmill.api.submitit`` is the caller's side.

    an item of a map, or a rank of a script ─▶ ``supervisor`` ─▶ a fork in which submitit runs the call
                                                    │            ``call``
                                               ``job_files`` ◀─▶ the caller's ``Job``

``slurm_ids`` gives each call its own ``SLURM_JOB_ID``.
``items`` gives the items of a plain map the surroundings that submitit's helpers expect.
"""

__all__: list[str] = []
