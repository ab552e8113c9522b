"""The parts of tools/reference."""
