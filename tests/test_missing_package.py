"""A missing package is named also by a tokenmill that was copied into an image and not installed."""

import importlib.metadata

import pytest

from tokenmill.config.values import missing_package


def test_a_missing_package_is_named_without_metadata(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.metadata.Distribution, "discover", lambda **_: iter(()))
    assert "pip install safetensors" in str(missing_package("safetensors", "my.entry"))
