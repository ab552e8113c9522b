# Data: Drop documents by their opt-outs and licences
#
# For the result of a recipe that only records them, such as `fineweb`; see docs/reference/compliance.md.
#
#     tokenmill run consent --data runs/fineweb
#
# - Only open licences: --set 'jobs.consent.config.blocks.consent.licences=[CC0, CC-BY, CC-BY-SA]'
name: consent

inputs:
  documents: null  # a run, RUN:job.port, or files
  robots_txt: []   # WARC files with robots.txt records, such as commoncrawl://DUMP/robotstxt

options: [text-column]

jobs:
  consent:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: documents}
    config:
      blocks:
        - {kind: consent}
