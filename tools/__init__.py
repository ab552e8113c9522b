"""Programs for a checkout of tokenmill; README.md lists them. This package is not installed.

bench/, compare/ and faults/ have no __init__.py on purpose. A run freezes all regular packages beside the
entries of its jobs, so every driver would parse every program.
"""
