"""Four whole models for docs/reference/custom-models.md; each is a plain torch module."""
