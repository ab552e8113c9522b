"""Token shards, made once."""

import pytest


@pytest.fixture(scope="session")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[str]]:
    """Two shards to train on and one held out."""
    from training_programs import write_tokens

    folder = tmp_path_factory.mktemp("tokens")
    return {
        "tokens": [write_tokens(folder / f"train{index}.tokens", seed=index) for index in range(2)],
        "heldout": [write_tokens(folder / "heldout.tokens", seed=9, num_documents=60)],
    }
