"""The program ``python -m tools.compare.verdicts`` and its parts."""

from tools.lib.earlier_names import alias_moved_modules

alias_moved_modules()  # PYTHONPATH may name an earlier checkout
