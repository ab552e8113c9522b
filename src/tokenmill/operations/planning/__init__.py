"""Predict the time, disk space and cost of a whole run, and show the predictions to users.

needs           estimates the time and disk space of each job without running anything
critical_path   finds the longest chain of jobs
planned_times   stores the estimated times for the live ETA
file_load       estimates the number of files and the load on a shared file system
summary         adds up the needs, and finds problems that would stop the run
summary_text    formats that summary
pilot           runs a recipe on a sample of its input, and measures every job
prediction      scales the pilot's measurements to the whole input
budget          compares the planned time of each stage with the time that it took
"""
