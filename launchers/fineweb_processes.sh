#!/bin/sh
# From crawl archives to clean, deduplicated, tokenised documents on this machine, then what was kept and dropped.
#   launchers/fineweb_processes.sh CRAWL LANGUAGE_MODEL [RUN_DIR]
set -eu
[ $# -ge 2 ] || { echo "usage: $0 CRAWL LANGUAGE_MODEL [RUN_DIR]" >&2; exit 2; }
run=${3:-runs/fineweb}

tokenmill run fineweb --run-dir "$run" --executor processes --data "$1" --language-model "$2"
tokenmill inspect "$run"
