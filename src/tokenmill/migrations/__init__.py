"""Convert what earlier releases stored to today's form, so that no other package knows about releases.

    run.json ──► upgrade_run ─────────┐
                                      ├──► upgrade_definition, for each job ──► today's code
    job.yaml ──► upgrade_job_record ──┘

A migration is a pure function from an old dictionary to today's. It runs in memory whenever a record is read,
and leaves a current record as it is. Nothing is converted on disk, so a read-only folder opens, and a
``status`` cannot break the queued tasks of another release. The run's next driver rewrites the records.

``records`` lists the conversions, and each subject has a module of its own. Large files, such as token shards
and checkpoints, have versioned readers in their own packages instead.

>>> from tokenmill.migrations.records import upgrade_definition
>>> upgrade_definition({"entry": "tokenmill.alignment.dpo.run", "config": {}})["entry"]
'tokenmill.alignment.preferences.dpo.run'
"""
