"""Four whole models for docs/any-model.md; each is a plain torch module."""
