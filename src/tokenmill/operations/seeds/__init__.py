"""The seeds of a sweep: ``groups`` averages them and names a best, by the test in ``significance``."""

__all__: list[str] = []
