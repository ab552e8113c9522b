"""The program ``python -m tools.bench.file_system`` and its parts."""
