# Runs the fake program that sources this file. Drivers repeat their queries many times a second, and starting
# Python is most of the cost, so an answer is stored and reused while the queue and the settings are the same.
program=${0##*/}
state=${FAKE_SLURM_STATE:-}
run() { # an imported module has bytecode, unlike a script
    exec "${FAKE_SLURM_PYTHON:-python3}" -S -P -c \
        'import sys; sys.path.insert(0, sys.argv[1]); from fake_programs import run; sys.exit(run(sys.argv[2], sys.argv[3:]))' \
        "${0%/*}/.." "$program" "$@"
}
digest() { # under the queue's lock, since a job starts before the queue says so
    { printf '%s\n' "$program" "$@" && flock "$state/lock" cat "$state/config.json" "$queue"; } 2>/dev/null | md5sum
}
has_crashed() {
    [ "$code" -ge 126 ] || { [ "$code" != 0 ] && grep -q '^Traceback' "$answer-$$.err"; }
}

case "$program $*" in
squeue*%M* | squeue*[0-9]M*) run "$@" ;; # the elapsed time changes by itself
squeue*--format=*) queue=$state/queue.json ;;
sinfo* | scontrol*'show config' | scontrol*'show partition') queue=/dev/null ;;
*) run "$@" ;;
esac
command -v flock >/dev/null || run "$@"
if [ ! -d "$state" ] || [ -e "$state/fail/$program.json" ] || ! key=$(digest "$@" 2>/dev/null); then run "$@"; fi

answer=$state/answer-${key%% *}
if [ ! -e "$answer" ]; then
    (run "$@") >"$answer-$$.out" 2>"$answer-$$.err"
    code=$? writer=$$
    echo "$writer $code" >"$answer-$$"
    if ! has_crashed && [ "$(digest "$@")" = "$key" ] && [ ! -e "$state/fail/$program.json" ]; then
        ln "$answer-$$" "$answer" 2>/dev/null
    fi
else
    read -r writer code <"$answer"
fi
cat "$answer-$writer.out"
[ ! -s "$answer-$writer.err" ] || cat "$answer-$writer.err" >&2
exit "$code"
