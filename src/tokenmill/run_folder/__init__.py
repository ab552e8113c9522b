"""The run folder: the formats of all files that a run stores.

This package reads and writes those files. It starts no task and never queries a scheduler.

The modules are layered. A line does not import from the lines above it::

    graph, ledger, reading, leases, ...   a run and its job folders as a whole
    job_records                           the base of the ledger: definition, launches, attempts, quarantine
    quota/                                merges small files, and removes intermediate results
    evidence/  secrets/                   attempts and their failures; secrets that must stay out of files
    jobs/                                 a job's definition, its ports (named outputs) and its shard plan
    record/  task/                        the choices that a run started with; the parts of a ``Task``
    files/                                paths, and the formats that do not depend on a job's definition

For example, planning a job cuts its input files into shards:

>>> from tokenmill.run_folder.listing.input_files import InputFile
>>> from tokenmill.run_folder.jobs.plan import cut
>>> files = [InputFile(url="/in/a.jsonl", name="a.jsonl", num_bytes=250)]
>>> for part in cut(files, target_bytes=100, split_files=True):
...     print([(piece.name, piece.start, piece.end) for piece in part])
[('a.jsonl', 0, 83)]
[('a.jsonl', 83, 167)]
[('a.jsonl', 167, 250)]
"""
