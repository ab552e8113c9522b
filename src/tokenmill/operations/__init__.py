"""Operations that users run on a run folder. No job depends on them.

watch, cost                              poll the progress and resource usage of jobs
progress, tables, terminal, job_labels   print them
report, funnel, report_page, results     report.json, report.html, and the summary in the terminal
explain, attach, cancel                  examine or stop a job or a shard
verify, gc, idle                         check and remove files, unless tasks may still need them
notify, prometheus                       notifications and metrics
pilot, prediction                        a sample through the recipe, and what follows for the whole
site_probe                               a first site file for a cluster
"""
