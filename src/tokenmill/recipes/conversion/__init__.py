"""Convert a nanotron or TRL config to a recipe file. No other part of tokenmill reads such configs.

::

    config ── keys ──▶ nanotron*, trl* ──▶ Conversion ── writing ──▶ the recipe's text

A key counts as converted once the code has read it, so any key that no code knows is reported as lost.
``datasets`` finds the files of the dataset splits that a config names.
"""
