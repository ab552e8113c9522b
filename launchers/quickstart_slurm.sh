#!/bin/sh
# The quickstart on a SLURM cluster: print the plan, submit everything, watch. RUN_DIR is on shared storage.
#   launchers/quickstart_slurm.sh SITE RUN_DIR CRAWL ITEMS LANGUAGE_MODEL
set -eu
[ $# -eq 5 ] || { echo "usage: $0 SITE RUN_DIR CRAWL ITEMS LANGUAGE_MODEL" >&2; exit 2; }
site=$1 run=$2
shift 2
set -- quickstart --run-dir "$run" --site "$site" --data "$1" --items "$2" --language-model "$3"

tokenmill plan "$@"
tokenmill run "$@"
