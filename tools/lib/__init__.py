"""Modules shared by programs and tests, and the parts of the quickstart."""
