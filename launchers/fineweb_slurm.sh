#!/bin/sh
# The same on a SLURM cluster: print the plan, submit everything, watch. RUN_DIR is on shared storage.
#   launchers/fineweb_slurm.sh SITE RUN_DIR CRAWL LANGUAGE_MODEL
set -eu
[ $# -eq 4 ] || { echo "usage: $0 SITE RUN_DIR CRAWL LANGUAGE_MODEL" >&2; exit 2; }
site=$1 run=$2
set -- fineweb --run-dir "$run" --site "$site" --data "$3" --language-model "$4"

tokenmill plan "$@"
tokenmill run "$@"
