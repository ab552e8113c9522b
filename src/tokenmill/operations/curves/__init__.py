"""The curves of trainings, running or complete, for ``report.html``, ``tokenmill ui`` and ``Run.plot``.

job folder ──reading──> Curves ──downsampling──> points of a chart ──figures──> plots

Trainers write only rows. ``labels`` has the titles and units.
"""

__all__: list[str] = []
