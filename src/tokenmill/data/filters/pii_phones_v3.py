"""The telephone number finder of version 3 of the block ``pii``, which runs of editions 4 to 6 use."""

from collections.abc import Sequence

from tokenmill.data.filters.pii_phones import Cue, PhoneFinder


class Version3PhoneFinder(PhoneFinder):
    """Accepts any existing number after a cue such as "phone", however its digits are grouped."""

    def _has_form(self, text: str, start: int, value: str, regions: Sequence[str], cue: Cue) -> bool:
        """Return True, because version 3 does not check how the digits are written."""
        return True
