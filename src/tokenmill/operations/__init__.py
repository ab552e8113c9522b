"""Operations that users run on a run folder. No job depends on them.

watch, cost, goodput                     poll the progress and resource usage of jobs and training runs
progress, tables, terminal, job_labels   print progress and usage
training_labels                          texts about training runs and events, for terminal and report
report, funnel, report_page, results     report.json, report.html, and all results in the terminal
run_summary                              the short summary at the end of a run
sources                                  the documents, drops and tokens of each source
report_sections/                         the parts of report.html, which the live pages share
runs/                                    lists of runs, and the remaining time of a whole run
explain, attach, cancel                  examine or stop a job or a shard
verify, gc, idle                         check and remove files, unless tasks may still need them
passes/                                  run the steps of verify, remove and similar commands as jobs
alerts, notify, prometheus               alerts, notifications and metrics
planning/                                pilot runs, their predictions, and the time budget
site_probe                               draft a site file for a cluster
"""
