"""Store, read and plot the metric curves of running or complete training jobs.

``report.html``, ``tokenmill ui`` and ``Run.plot`` draw their charts from this package.

    job folder ──reading──> Curves ──downsampling──> points of a chart ──figures──> plots

Trainers write only rows of numbers (``curve_files``). The titles and units are in ``labels``.
"""
