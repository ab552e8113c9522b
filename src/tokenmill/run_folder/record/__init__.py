"""The record of a run: how it began, and with which software it has worked.

    command + RunChoices ──▶ passes ──▶ jobs ──▶ driver ──▶ <run>/run_record.json
                                                       └──▶ <run>/sources/sources-DIGEST.zip

``fields`` defines the record, and ``stored`` reads and writes it. ``executors.frozen.software`` adds versions
and the user's modules. ``compat.unrecorded`` guesses the record of a folder without one.
"""

__all__: list[str] = []
