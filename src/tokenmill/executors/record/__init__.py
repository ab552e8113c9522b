"""The record of a run, and the names of its files."""

__all__: list[str] = []
