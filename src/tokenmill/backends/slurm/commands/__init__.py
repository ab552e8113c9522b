"""Wrappers around SLURM's command-line programs.

- ``client`` runs the programs, and submits a job exactly once. ``retry`` repeats a controller's submission.
- ``clusters`` selects the cluster that the programs talk to. ``routing`` finds the cluster of a job.
- ``headers`` reads the flags of a script. ``history`` knows whether SLURM has accepted them before.
- ``queue_view`` holds one answer of squeue, ``states`` interprets it, and ``queued`` changes pending jobs.
- ``queue_access`` gives commands without an executor access to the queue.
- ``launcher_jobs`` finds a user's own batch job that drives a run.
- ``unattended`` polls the queue for a run that has no driver.
- ``accounting`` queries slurmdbd for a run's bill. ``forgotten_jobs`` asks it how an awaited job has ended.
- ``sleeping_gates`` lets an evaluation wait in the queue for a training's next checkpoint.
- ``outcome`` is the job behind a detached run, for which a user's own job can wait.
"""
