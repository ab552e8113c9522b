"""The flags of a recipe, such as ``--lr 1e-4`` and ``--nodes 2``. Each becomes overrides, as ``--set`` gives.

Only the overrides are saved with a run, so nothing after this package knows of flags::

    typed         a flag as it was typed, and its value for a key
    declared      the section ``options``, and the flags that the help and completion list
    resources     the flags of sbatch
    built_in      flags that ask for what always happens
    computed      flags that determine other flags' values
    lists         several paths or rewards in one flag, with their weights
    trl_values    the values that TRL names differently, also for ``convert``
    tables        several text columns, and a JSON schema
    translation   from flags to overrides
"""

__all__: list[str] = []
