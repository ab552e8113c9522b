# Data: Parquet files and a data set card, also on the Hub
#
# Metadata becomes typed columns. The card has the sources, steps, funnel, opt-outs and licences; see
# docs/reference/compliance.md.
#
#     tokenmill run publish --data runs/web --to my-dataset
#
# - To the Hub, as a private repository: --to hf://datasets/OWNER/NAME
# - A table with its own columns: --keep-columns
name: publish

inputs:
  documents: null  # a run, RUN:job.port, or files; of files the card knows no steps

options:
  - {name: to, key: jobs.publish.config.folder, help: A folder or hf://datasets/OWNER/NAME.}
  - {name: title, key: jobs.publish.config.title}
  - {name: licence, key: jobs.publish.config.licence}
  - {name: private, key: jobs.publish.config.private, help: With false the repository is public.}
  - {name: keep-columns, key: jobs.survey.config.keep_columns, help: Keep the names and types of your columns.}
  - text-column

jobs:
  # A first pass finds the types of the metadata, so that all files have one schema.
  survey:
    entry: tokenmill.data.publishing.jobs.run_survey
    inputs: {documents: documents}
    config:
      reader: {input: documents}
  schema:
    entry: tokenmill.data.publishing.jobs.run_schema
    inputs: {survey: survey.survey}
    sharding: {mode: whole}
  parquet:
    entry: tokenmill.data.dataset_folder.run
    inputs: {documents: documents, schema: schema.schema}
    config:
      reader: ${jobs.survey.config.reader}
      schema_input: schema
      split: train
    sharding: {over: documents}
  # No data leaves before the destination and the card have been checked.
  destination:
    entry: tokenmill.data.publishing.jobs.run_destination
    inputs: {dataset: parquet.dataset, schema: schema.schema}
    config: ${jobs.publish.config}
    sharding: {mode: whole}
  upload:
    entry: tokenmill.data.publishing.jobs.run_upload
    inputs: {dataset: parquet.dataset, schema: schema.schema, layout: destination.layout}
    config: ${jobs.publish.config}
    sharding: {over: dataset, split_files: false}
  # One task makes the Hub's commits, removes stale files and writes the card. Resources that are set here
  # also go to the two jobs above.
  publish:
    entry: tokenmill.data.publishing.jobs.run_commit
    inputs: {dataset: parquet.dataset, schema: schema.schema, receipts: upload.receipts}
    config:
      folder: ""   # required
      licence: ""  # of the collection, such as odc-by
    sharding: {mode: whole}
