"""From a config of nanotron or TRL to a recipe, once. Nothing else reads such configs.

::

    config ── keys ──▶ nanotron*, trl* ──▶ Conversion ── writing ──▶ the recipe's text

A key is carried over by being read. So a key that no code knows is reported as lost.
``datasets`` finds the files of the splits that a config names.
"""

__all__: list[str] = []
