"""Publish documents as a data set of Parquet files, in a folder or on the Hugging Face Hub.

    documents ── jobs.run_survey ── jobs.run_schema ──> columns, counts of opt-outs and licences
        └── dataset_folder.run ──> Parquet ── jobs.run_destination    checks the folder, or the Hub
                                              jobs.run_upload         sends the files, in shards
    earlier jobs ── history ── card ───────── jobs.run_commit         completes the data set

The documents are read twice: once to survey their columns, and once to write the Parquet files. Both passes
read through ``reading``, and use ``flat_tables`` for the columns. ``layout`` chooses the paths of the Parquet
files at the destination.
"""
