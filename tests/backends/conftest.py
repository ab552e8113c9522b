"""Fixtures for tests of the back ends."""

from training_recipe import recipe  # noqa: F401 - a fixture
