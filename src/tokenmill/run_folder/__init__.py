"""The run folder: the formats of all that a run stores. Nothing here starts a task or asks a scheduler.

Each line imports only those below it::

    graph, ledger, reading, leases, ...   a run and its job folders as a whole
    job_records                           the base of the ledger: definition, launches, attempts, quarantine
    quota/                                folds small files, and releases intermediate results
    evidence/  secrets/                   attempts and their failures; values that no file may hold
    jobs/                                 a job's definition, its ports and its plan
    record/  task/                        the choices that a run began with; the parts of a ``Task``
    files/                                paths, and the formats that need no job's definition

>>> from tokenmill.listing.input_files import InputFile
>>> from tokenmill.run_folder.jobs.plan import cut
>>> files = [InputFile(url="/in/a.jsonl", name="a.jsonl", num_bytes=250)]
>>> for part in cut(files, target_bytes=100, split_files=True):
...     print([(piece.name, piece.start, piece.end) for piece in part])
[('a.jsonl', 0, 83)]
[('a.jsonl', 83, 167)]
[('a.jsonl', 167, 250)]
"""

__all__: list[str] = []
