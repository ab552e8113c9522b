"""The record of a run: the choices that it started with, and the software that has worked on it.

The command and the ``RunChoices`` together determine the run's jobs. The driver stores the record::

    command + RunChoices ──▶ passes ──▶ jobs ──▶ driver ──▶ <run>/run_record.json
                                                       └──▶ <run>/sources/sources-DIGEST.zip

``fields`` defines the record, and ``stored`` reads and writes it. ``executors.frozen.software`` adds package
versions and the user's modules.
"""
