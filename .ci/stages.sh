# Usage, in bash: source .ci/stages.sh [STAGE...]
#
# Runs named stages, continues after failures, and reports all results in one summary. The caller
# lists the names in STAGES and defines a function `stage_NAME` for each, whose exit code is the
# result. The arguments select stages; the default is all. `$scratch` is a temporary directory.

for name in "$@"; do
    [[ " ${STAGES[*]} " == *" $name "* ]] ||
        { echo "Unknown stage '$name'. Choose from: ${STAGES[*]}" >&2; exit 2; }
done
selected=" ${*:-${STAGES[*]}} "
scratch="$(mktemp -d)" || exit
trap finish EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP

is_selected() { [[ "$selected" == *" $1 "* ]]; }

# run "STAGE..." ["STAGE..."]: runs the first list in order, and the second list beside it. The
# output of the second list follows that of the first.
run() {
    local first
    : >"$scratch/first.log"
    set -m # each list gets a process group, so that `finish` can stop all its processes
    run_in_order $1 </dev/null >>"$scratch/first.log" 2>&1 &
    first=$!
    run_in_order ${2:-} </dev/null >"$scratch/second.log" 2>&1 &
    # Unlike a pipe, this does not wait for a process that a failed test has left behind.
    tail --lines=+1 --follow --sleep-interval=0.1 --pid="$first" "$scratch/first.log" &
    set +m
    wait
    cat "$scratch/second.log"
    grep -ahE '^(FAILED|ERROR) tests/' "$scratch"/{first,second}.log >>"$scratch/failed-tests"
}

run_in_order() {
    local name started result
    for name in "$@"; do
        is_selected "$name" || continue
        printf '\n=== %s ===\n' "$name"
        started=$SECONDS result=passed
        ("stage_$name") || result=FAILED
        echo "$result $((SECONDS - started))" >"$scratch/$name.result"
    done
}

# Prints the summary. The run passes only if every selected stage has finished and passed.
finish() {
    local name result seconds group overall=passed
    for group in $(jobs -p); do kill -- "-$group" 2>/dev/null; done
    printf '\n=== summary ===\n'
    cat "$scratch/failed-tests" 2>/dev/null
    for name in "${STAGES[@]}"; do
        is_selected "$name" || continue
        read -r result seconds 2>/dev/null <"$scratch/$name.result" || result=UNFINISHED seconds=-
        printf '%-12s %-10s %5s s\n' "$name" "$result" "$seconds"
        test "$result" = passed || overall=FAILED
    done
    printf '%-12s %-10s %5s s\n' total "$overall" "$SECONDS"
    rm -rf "$scratch"
    test "$overall" = passed
    exit $?
}
