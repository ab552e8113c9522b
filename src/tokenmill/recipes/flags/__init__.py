"""Translate a recipe's flags, such as ``--lr 1e-4`` and ``--nodes 2``, into ``--set`` overrides.

Only the overrides are saved with a run, so no later code knows of flags::

    typed         a flag as it was typed, and the conversion of its value for a key
    declared      the section ``options``, and the flags that the help and completion list
    resources     the flags of sbatch
    allocation    ``--fill-allocation``
    built_in      flags that ask for what tokenmill always does
    computed      flags from which other flags' values are computed
    lists         several paths or rewards in one flag, with their weights
    trl_values    the values that TRL names differently, also used by ``convert``
    tables        several text columns, and a JSON schema
    translation   turns flags into overrides
    description   says which values the flags have set
"""
