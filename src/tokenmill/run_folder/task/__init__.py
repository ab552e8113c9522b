"""The components of the ``Task`` object that a job's entry function receives.

The modules are::

    world             collective operations between the ranks of a gang, through files
    pace              durations of activities, for hang detection
    clock             a clock for timeouts that does not advance while the process is suspended
    document_watch    tracks the document that an attempt is working on
    document_faults   decides which documents to skip because they make attempts fail
"""
