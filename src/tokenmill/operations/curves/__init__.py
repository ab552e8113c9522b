"""The curves of trainings, running or complete, for ``report.html`` and ``tokenmill ui``.

job folder ──reading──> Curves ──downsampling──> points of a chart ──figures──> plots of the report
"""

__all__: list[str] = []
