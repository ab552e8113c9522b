"""kenlm is required wherever it can be installed."""

import sys

import pytest


def need_kenlm() -> None:
    """Skip a test on a Python that the extra classifiers gives no kenlm."""
    if sys.version_info >= (3, 13):
        pytest.importorskip("kenlm", reason="kenlm 0.3 does not compile for Python 3.13 or later")
