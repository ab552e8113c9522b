"""Fixtures for tests of the executors."""

from training_recipe import recipe  # noqa: F401 - a fixture
