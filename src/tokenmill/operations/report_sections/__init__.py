"""The parts of a report, as HTML without scripts, from the values of ``operations.report.collect``.

results     what was made: key figures, curves, scores and samples
data        the funnel of documents
consent     tables of opt-outs, which the terminal shows too
scheduler   failures, goodput, events, the job graph, the timeline and resource usage
jobs        the figures, counters and outputs of one job
parts       small elements that these share
curves      reads the curves of a training for ``collect``

``run_warnings`` gathers the warnings of all jobs for the header.
Texts come from web pages and from users: everything passes ``escape``.
"""

__all__: list[str] = []
