"""Passes for recipes that read source code. ``inputs`` lists their inputs by repository."""
