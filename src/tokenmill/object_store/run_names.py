"""Names of the files that make a folder a run, a job, or a complete job. No other module spells them.

They are in this layer because ``sharing`` chooses a file's mode by its name.
"""

__all__: list[str] = []

RUN_JSON = "run.json"
JOB_YAML = "job.yaml"
MANIFEST_JSON = "manifest.json"
RECORD_JSON = "run_record.json"
