"""The jobs that run a user's own code: a function or a command for each of many items, or a script as a gang.

    function, items ─▶ RUN/pickles/ ─▶ a shard for each batch ─▶ a child process ─▶ results and failures
                       ``batches``     ``job``                   ``process``        ``outcomes``
                                                                 ``calls``

A shard with a failed item fails, after it has saved its other results. So ``status`` shows the failure, and
``resume`` runs only that item. ``tokenmill.api.mapping`` makes the run.

``script`` is the entry of ``tokenmill submit``. It starts its command as a map does, with ``shell_process``.
``stopping`` has the one rule by which a stop reaches functions, commands and scripts, and ``process_tree``
finds the processes of a script that get it. ``launcher_hook`` keeps torchrun from ending workers that save.
"""

__all__: list[str] = []
