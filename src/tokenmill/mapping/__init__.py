"""Jobs that run a user's own code: a function or command for many items, or a script on many ranks.

A *map* calls a function or a command for each item. ``tokenmill.api.mapping`` creates its run, and the data
flows through these modules:

    function, items ─▶ RUN/pickles/ ─▶ a shard for each batch ─▶ a child process ─▶ results and failures
                       ``batches``     ``job``                   ``process``        ``outcomes``
                                                                 ``calls``

If an item fails, its shard saves the other results and then fails. So ``status`` shows the failure, and
``resume`` runs only that item again.

``item_files``, ``opened_files``, ``listed_folders``, ``named_files`` and ``template_files`` find the data on
which a result depends, so that a repeated map notices its changes.

``script`` is the job entry of ``tokenmill submit``. Like a map, it starts its command with ``shell_process``.
``stopping`` defines how a request to stop reaches functions, commands and scripts, and ``process_tree`` finds
the processes of a script that must get it. ``launcher_hook`` keeps torchrun from killing workers while they
save.
"""
