"""The parts of tests/test_programs.py: the needs, inputs and results of the programs of tools/."""
