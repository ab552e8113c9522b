"""The sections of a run's report, as HTML without scripts.

They are built from the values of ``operations.report.collect``.

    experiment     the method, model and data of the training jobs
    run_warnings   the warnings of all jobs, for the header
    results        key figures, curves, scores and samples
    data           the funnel of documents
    consent        tables of opt-outs, which the terminal shows too
    scheduler      failures, goodput, events, the job graph, the timeline and resource usage
    jobs           the figures, counters and outputs of one job
    parts          small elements that the sections share
    curves         reads the curves of a training job for ``collect``

The texts come from web pages and from users, so they must be escaped, which ``reporting.markup.tag`` does.
"""
