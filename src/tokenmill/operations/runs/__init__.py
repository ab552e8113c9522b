"""Find runs and summarize each as a whole, for lists of runs.

disk        measures the disk usage of runs and caches
listing     finds the runs below folders, and polls a summary of each
remaining   estimates the progress and the remaining time of a run from those of its jobs
table       prints the summaries as a table in the terminal
"""
