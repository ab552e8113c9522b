"""Predictions of a whole run, as users see them.

needs        time and disk of each job, without running anything; critical_path has their longest chain
             and planned_times keeps the times for the live ETA
summary      their totals and what would stop the run; summary_text makes its lines
pilot        runs a recipe on a sample of its input, and measures every job
prediction   scales the pilot's measurements to the whole input
budget       shows the planned time of each stage beside the time that it took
"""

__all__: list[str] = []
