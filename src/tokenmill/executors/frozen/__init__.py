"""Frozen code: tasks and drivers on SLURM import a snapshot, so that later edits do not change a run.

    tokenmill, with its configs ──────────▶ <run>/code/tokenmill-DIGEST.zip ─┐  unpacked once
    entries and dotted names ──▶ imports ─▶ <run>/code/modules-DIGEST.zip ───┤  on each node
    versions of packages, and the loader ─▶ <run>/code/snapshot-DIGEST.zip ──┴─ on PYTHONPATH of every script
                                            <run>/code/current.json names the snapshot of new launches

``modules`` finds the user's files, ``archives`` packs files, ``snapshot`` stores them in the run, and
``loader`` imports from the snapshot. ``read_paths`` finds the data files that modules read in place.

A script is frozen with its whole project: ``scripts`` parses its command, ``project`` and ``project_search``
find its files, and ``script_code`` leaves out the files that ``script_history`` shows to be outputs.
``job_code`` decides for each job whether to freeze its imports or its whole project.

``packages`` compares the versions of installed packages, and ``software`` records them. ``pickles`` freezes
objects of a script or a notebook, which no task can import. ``assignments`` finds module variables that the
user has changed at run time, which tasks will not see.
"""
