"""Smoke tests of a user's own command, for ``tokenmill submit`` and ``tokenmill map``.

The command runs under tokenmill's ordinary workers, which get SLURM's variables and signals from a stand-in:

    start ─▶ the script makes progress ─▶ time limit ─▶ restart ─▶ progress ─▶ stop ─▶ compare the two starts

``script``, ``items``
    The tests of a submitted script, and of a few items of a map.
``size``
    Shrinks the nodes and ranks of a script.
``nodes``, ``task``, ``slurm_variables``
    The simulated SLURM job, the process of one of its tasks, and that task's environment.
``start``
    Watches one start of a script, and decides when the time limit comes.
``progress``, ``written_files``, ``failures``
    The evidence: step numbers in the output, changed files, and the error of a failed command.
``protection``, ``leftovers``
    Keep copies of existing weights, and keep the real run from resuming from the test's.
"""
