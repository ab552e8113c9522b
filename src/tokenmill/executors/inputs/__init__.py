"""Inputs of recipes: from what a user typed to files. ``finder`` checks them when a recipe is loaded."""
