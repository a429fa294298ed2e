#!/bin/bash
# deploy/test adds up what ctest reports: what could not be run is a failure, what skipped itself is
# none, and ctest's own exit status counts. `deploy/test failed` repeats exactly what failed.
# usage: test_deploy_test.sh TOP_FOLDER
# shellcheck disable=SC2034,SC2154,SC2317 # variables and functions of deploy/test
set -eu
top=$1
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT
mkdir -p "$tmp/logs" "$tmp/build/preset"

# expect "PASSED FAILED SKIPPED" TEST ...
expect() {
    local wanted=$1 got word
    shift
    for word; do
        case $word in
        run*) echo "add_test($word true)" ;;
        fail) echo 'add_test(fail false)' ;;
        skip) printf '%s\n' 'add_test(skip false)' 'set_tests_properties(skip PROPERTIES SKIP_RETURN_CODE 1)' ;;
        missing) echo 'add_test(missing ./missing)' ;;
        disabled) printf '%s\n' 'add_test(disabled false)' 'set_tests_properties(disabled PROPERTIES DISABLED ON)' ;;
        esac
    done >"$tmp/build/preset/CTestTestfile.cmake"
    rm -f "$tmp/logs/verdicts"
    got=$(
        set +eu
        # shellcheck source=/dev/null
        . "$top/deploy/test"
        cd "$tmp"
        logs=$tmp/logs
        ctest_skips() { :; } # these tests give no reason
        run_ctest case preset >/dev/null
        printf '%s %s %s' "$(count run)" "$(count fail)" "$(count skip)"
    )
    if [ "$got" != "$wanted" ]; then
        printf '%s: passed, failed, skipped are %s, not %s\n' "$*" "$got" "$wanted" >&2
        exit 1
    fi
}

expect '2 0 0' run run_too
expect '1 1 0' run fail
expect '1 0 1' run skip
expect '1 0 1' run disabled
expect '1 1 0' run missing
expect '1 2 2' run fail missing skip disabled
expect '0 1 0'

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

# `deploy/test failed` in a scratch checkout, with the real ctest. The test or check NAME appends its
# name to ./ran, and fails while ./broken/NAME exists.
mkdir -p "$tmp"/top/{deploy,broken,build/{release,asan},.cache/test-venv/bin}
cd "$tmp/top"
cp "$top/deploy/test" deploy
ln -s /bin/true deploy/install-deps
unset SEQSYNC_TEST_THOROUGH
cat >probe <<END
#!/bin/sh
echo "\$1\${SEQSYNC_TEST_THOROUGH:+-full}" >>$PWD/ran
[ ! -e "$PWD/broken/\$1" ]
END
for preset in release asan; do
    for name in one one_more; do
        echo "add_test($name $PWD/probe $preset-$name)"
    done >"build/$preset/CTestTestfile.cmake"
done
echo 'set_tests_properties(one PROPERTIES LABELS full-size)' >>build/release/CTestTestfile.cmake
echo 'set_tests_properties(one_more PROPERTIES LABELS thorough)' >>build/release/CTestTestfile.cmake
echo 'set_tests_properties(one_more PROPERTIES LABELS slow)' >>build/asan/CTestTestfile.cmake
cat >.cache/test-venv/bin/pytest <<'END'
#!/bin/bash
arguments=$(printf '%s\n' "$@")
list=$(sed -n 's/^cache_dir=//p' <<<"$arguments")/v/cache/lastfailed
names=(test_a test_b)
! grep -qx 'thorough and not prerelease' <<<"$arguments" || names=(test_costly)
! grep -qx prerelease <<<"$arguments" || names=(test_prerelease)
! grep -qx -e --last-failed <<<"$arguments" || mapfile -t names < <(jq -r 'keys[]' "$list" | cut -d: -f3)
status=0 failed=()
for name in "${names[@]}"; do
    ./probe "$name" || { failed+=("x.py::$name") && status=1; }
done
mkdir -p "${list%/*}"
jq -n '$ARGS.positional | map({(.): true}) | add // {}' --args "${failed[@]}" >"$list"
echo "=== $((${#names[@]} - ${#failed[@]})) passed in 0.01s ==="
exit $status
END
chmod +x probe .cache/test-venv/bin/pytest

# expect_run "BROKEN ..." "ARGUMENT ..." STATUS "RAN ...": RAN is sorted.
expect_run() {
    local status=0 got name
    rm -f broken/*
    : >ran
    for name in $1; do touch "broken/$name"; done
    (
        set +eu
        # shellcheck source=/dev/null
        . deploy/test
        build_now() { SEQSYNC_TEST_THOROUGH='' ./probe "build-$1"; }
        venv_make() { :; }
        kernel_libraries() { :; }
        wheel_make() { :; }
        wheel_install() { :; }
        part_docs() { check "a check" ./probe check; }
        part_service() { check_each each ./probe first second; }
        for name in part_{style,lint,compilers,oldest{,-prerelease},older,cpu,tsan,valgrind,fuzz,package,debian13} \
            python_lint; do
            eval "$name() { check $name ./probe ${name#part_}; }"
        done
        changed() { [ -z "${c_is_as_released-}" ]; }
        has_gpu() { false; }
        last_release() { echo 1234567; }
        cpu_prepare() { :; }
        package_prepare() { :; }
        package_build() { :; }
        # shellcheck disable=SC2086 # several words
        main $2
    ) >out 2>&1 || status=$?
    got=$(LC_ALL=C sort ran | xargs)
    if [ "$status: $got" != "$3: $4" ]; then
        cat out
        printf 'deploy/test %s with broken "%s": got "%s", not "%s"\n' "$2" "$1" "$status: $got" "$3: $4" >&2
        exit 1
    fi
}

expect_run '' failed 64 ''
expect_run 'release-one second test_b' '' 1 \
    'build-release check first release-one second test_a test_b'
for name in release pytest 'build release' 'in all'; do
    grep -qE "^ +[0-9]+ $name\$" out || { cat out && echo "no CPU time of: $name" >&2 && exit 1; }
done
expect_run 'test_b' failed 1 'build-release release-one second test_b'
expect_run '' failed 0 'build-release test_b'
expect_run '' failed 0 ''

# A test is repeated in the preset in which it failed.
expect_run 'asan-one check' 'docs release asan' 1 \
    'asan-one asan-one_more build-asan build-release check release-one release-one_more'
expect_run '' failed 0 'asan-one build-asan check'

# CI's set. The checks that run in the background can be repeated too.
expect_run 'lint python_lint test_costly asan-one' all 1 "asan-one build-asan-quick build-release check first lint \
older oldest python_lint release-one release-one_more second style test_a test_b test_costly"
expect_run '' failed 0 'asan-one build-asan-quick build-release lint python_lint test_costly'

# If C is as in the last release, CI leaves out the thorough C tests and ASan, and says so.
c_is_as_released=yes expect_run '' all 0 "build-release check first lint \
older oldest python_lint release-one second style test_a test_b test_costly"
grep -q '^skipped: the thorough C tests.*1234567' out
expect_run '' 'all --base no-commit' 64 ''
expect_run '' gpu 69 ''
grep -q 'needs an NVIDIA GPU' out

# The set of a release has all of those, and repeats a test at the size at which it failed.
expect_run 'package test_prerelease' prerelease 1 "asan-one asan-one_more build-asan build-fuzz build-release \
build-tsan check compilers cpu debian13 first fuzz lint older oldest oldest-prerelease package python_lint \
release-one release-one-full release-one_more second style test_a test_b test_costly test_prerelease tsan valgrind"
expect_run '' failed 0 'build-release package test_prerelease'
expect_run release-one full-size 1 'build-release release-one-full'
expect_run '' failed 0 'build-release release-one-full'

echo 'all *' >build/test-logs/failed
expect_run '' failed 0 "asan-one build-asan-quick build-release check first lint \
older oldest python_lint release-one release-one_more second style test_a test_b test_costly"

expect_run test_a quick 1 'build-release check release-one style test_a test_b'
expect_run '' failed 0 'build-release test_a'

# A failed build keeps all tests of its part pending.
expect_run build-asan 'docs asan' 1 'build-asan check'
expect_run build-asan failed 1 'build-asan'
expect_run asan-one failed 1 'asan-one asan-one_more build-asan'

# A failed test that has disappeared has not passed.
expect_run 'asan-one asan-one_more' asan 1 'asan-one asan-one_more build-asan'
sed -i /one_more/d build/asan/CTestTestfile.cmake
expect_run '' failed 1 'asan-one build-asan'

# What counts as a change of C, in a scratch repository.
mkdir -p "$tmp"/repository/{deploy,docs,daemon,client/python}
cd "$tmp/repository"
cp "$top/deploy/test" deploy
touch daemon/{a.c,README.md} client/python/a.py
git init --quiet
git add .
git -c user.name=test -c user.email=test@localhost commit --quiet --message release
printf '| 0.2.0 | | 2 |\n| 0.1.0 | %s | 1 |\n' "$(git rev-parse --short HEAD)" >docs/changelog.md

# expect_change FILE yes|no
expect_change() {
    local got
    echo edit >>"$1"
    got=$(
        set +eu
        # shellcheck source=/dev/null
        . deploy/test
        base=$(last_release)
        changed "${c_paths[@]}" && echo yes || echo no
    )
    git checkout --quiet .
    git clean --quiet --force daemon client
    [ "$got" = "$2" ] || { echo "is $1 a change of C? got $got" >&2 && exit 1; }
}

expect_change daemon/a.c yes
expect_change daemon/new.h yes
expect_change daemon/README.md no
expect_change client/python/a.py no
