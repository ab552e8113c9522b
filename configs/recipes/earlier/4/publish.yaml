# Data: Parquet files and a data set card, also on the Hub
#
# Metadata becomes typed columns. The card has the sources, steps, funnel, opt-outs and licences; see
# docs/reference/compliance.md.
#
#     tokenmill run publish --run-dir runs/publish --set inputs.documents=runs/web --set jobs.publish.config.folder=FOLDER
#
# - To the Hub, as a private repository: --set jobs.publish.config.folder=hf://datasets/OWNER/NAME
name: publish

inputs:
  documents: null  # a run, RUN:job.port, or files; of files the card knows no steps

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
  publish:
    entry: tokenmill.data.publishing.jobs.run_publish
    inputs: {dataset: parquet.dataset, schema: schema.schema}
    config:
      folder: ""   # required
      licence: ""  # of the collection, such as odc-by
    sharding: {mode: whole}
