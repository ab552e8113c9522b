"""Passes over a run's files, for the commands and for the methods of ``Run``.

A *pass* reads the stored data of a run, as ``verify``, ``remove``, ``training-summary`` and the search do.
``operations.passes`` has their steps.

    runner     where the steps run, with their plan and their bill
    commands   each pass as a function
"""
