"""A batch holds out the same documents as ``is_heldout``, which other jobs call for single ids."""

import pytest

from tokenmill.data.document import Document
from tokenmill.data.heldout import choose_heldout, is_heldout


@pytest.mark.parametrize("stem", ["", "語😀", "\ud83d", "book#copy=2/"], ids=ascii)
def test_heldout_mask_of_a_batch_agrees_with_is_heldout(stem):
    batch = [Document(id=f"{stem}{number}", text="A text.") for number in range(100)]
    [(_, _, heldout)] = choose_heldout(iter([(batch, None)]), 0.5, 0)
    assert heldout.tolist() == [is_heldout(document.id, 0.5) for document in batch]
