"""Small inputs, made once."""

import pytest


@pytest.fixture(scope="session")
def small(tmp_path_factory):
    from tools.lib.alignment_jobs import small_inputs

    return small_inputs(tmp_path_factory.mktemp("alignment"))
