"""The node side of tokenmill's submitit-compatible API. ``tokenmill.api.submitit`` is the caller's side.

A *call* is one submitted function call, which submitit would run as a SLURM job. Here it runs as an item of a
map, or as the ranks of a script, so many calls can share one SLURM job:

    an item of a map, or a rank of a script ─▶ ``supervisor`` ─▶ a fork in which submitit runs the call
                                                    │            ``call``
                                               ``job_files`` ◀─▶ the caller's ``Job``

``slurm_ids`` gives each call its own ``SLURM_JOB_ID``. ``items`` gives the items of an ordinary map the
environment that submitit's helpers expect.
"""
