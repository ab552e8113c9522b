"""The switches of plain mode, and what the first-step checks of trainings and engines share."""

__all__: list[str] = []
