"""The record of a run: how it began, and with which software it has worked.

    command + RunChoices ──▶ passes ──▶ jobs ──▶ driver ──▶ <run>/run_record.json
                                                       └──▶ <run>/sources/sources-DIGEST.zip

``fields`` defines the record, ``stored`` reads and writes it, and ``software`` adds versions and the user's
modules. ``repeating`` takes them into a new run, and ``originals`` leads back from that.
``files`` recognises runs and jobs.
``compat.unrecorded`` guesses the record of a folder without one.
"""

__all__: list[str] = []
