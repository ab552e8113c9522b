"""The keys of ``--set``: ``options`` lists those of a recipe, and ``short`` completes a short one."""

__all__: list[str] = []
