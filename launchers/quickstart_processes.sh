#!/bin/sh
# The quickstart on this machine, two processes at a time; run it again to resume where it stopped.
#   launchers/quickstart_processes.sh CRAWL ITEMS LANGUAGE_MODEL [RUN_DIR]
set -eu
[ $# -ge 3 ] || { echo "usage: $0 CRAWL ITEMS LANGUAGE_MODEL [RUN_DIR]" >&2; exit 2; }

tokenmill run quickstart --run-dir "${4:-runs/quickstart}" --executor processes \
    --data "$1" --items "$2" --language-model "$3"
