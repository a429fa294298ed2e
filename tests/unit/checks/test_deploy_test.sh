#!/bin/bash
# deploy/test adds up what ctest reports: what could not be run is a failure, what skipped itself is
# none, and ctest's own exit status counts.
# usage: test_deploy_test.sh TOP_FOLDER
# shellcheck disable=SC2034,SC2154,SC2317 # variables and functions of deploy/test
set -eu
top=$1
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT
mkdir "$tmp/bin" "$tmp/logs"

# A ctest that writes the report of the case in hand.
cat >"$tmp/bin/ctest" <<'END'
#!/bin/sh
while [ $# -gt 0 ]; do
    [ "$1" != --output-junit ] || cp "$CASE_REPORT" "$2"
    shift
done
exit "$CASE_STATUS"
END
chmod +x "$tmp/bin/ctest"

report() {
    printf '<testsuite>\n'
    for word; do
        case $word in
        run) printf '\t<testcase name="a" classname="a" time="0" status="run">\n\t\t<system-out></system-out>\n' ;;
        fail) printf '\t<testcase name="b" classname="b" time="0" status="fail">\n\t\t<failure message=""/>\n' ;;
        skip) printf '\t<testcase name="c" classname="c" time="0" status="notrun">\n\t\t<skipped message="SKIP_RETURN_CODE=77"/>\n' ;;
        missing) printf '\t<testcase name="d" classname="d" time="0" status="notrun">\n\t\t<skipped message="Unable to find executable"/>\n' ;;
        disabled) printf '\t<testcase name="e" classname="e" time="0" status="disabled">\n\t\t<system-out>Disabled</system-out>\n' ;;
        esac
        printf '\t</testcase>\n'
    done
    printf '</testsuite>\n'
}

# expect STATUS "PASSED FAILED SKIPPED" TEST ...
expect() {
    local status=$1 wanted=$2 got
    shift 2
    report "$@" >"$tmp/report"
    rm -f "$tmp/logs/verdicts"
    got=$(
        export CASE_REPORT=$tmp/report CASE_STATUS=$status PATH=$tmp/bin:$PATH
        set +eu
        # shellcheck source=/dev/null
        . "$top/deploy/test"
        logs=$tmp/logs
        ctest_skips() { :; } # reads another log
        run_ctest case preset >/dev/null
        printf '%s %s %s' "$(count run)" "$(count fail)" "$(count skip)"
    )
    if [ "$got" != "$wanted" ]; then
        printf '%s with status %s: passed, failed, skipped are %s, not %s\n' "$*" "$status" "$got" "$wanted" >&2
        exit 1
    fi
}

expect 0 '2 0 0' run run
expect 8 '1 1 0' run fail
expect 0 '1 0 1' run skip
expect 0 '1 0 1' run disabled
expect 8 '1 1 0' run missing
expect 8 '1 2 2' run fail missing skip disabled
expect 3 '1 1 0' run

# A check_each that starts while another one is under way leaves that one's results alone.
got=$(
    set +eu
    # shellcheck source=/dev/null
    . "$top/deploy/test"
    logs=$tmp/logs jobs=1
    rm -f "$logs/verdicts"
    outer() { [ "$1" = first ] || { check_each inner test ok ''; true; }; }
    check_each outer outer first second >/dev/null
    grep -c '^run outer first$' "$logs/verdicts"
    count fail
)
if [ "$(echo "$got" | xargs)" != '1 1' ]; then
    printf 'nested check_each: passes of the first check, and failures, are %s, not 1 1\n' "$got" >&2
    exit 1
fi
