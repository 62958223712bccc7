# The part of ./x that divides the checks between every commit, groups that take turns, and a release.
# It runs in the root of the repository. docs/TESTING.md has the times.

# The checks of every commit take most of CI's 75 minutes, so a group should take at most 12.
TEST_GROUPS=(simulation nemesis outages storage kafka pipeline operations python sql archive azure longevity)

# Prints the checks of a group. `run_group` explains the names.
checks_of_group() {
    case "$1" in
        simulation) echo long-simulations ;;
        nemesis) echo long-faults ;;
        outages) echo outages mutants ;;
        storage) echo s3 rustdoc shipped-features ;;
        kafka) echo kafka hbase::client_2_1_3 ;;
        pipeline) echo pipeline full-nodes ;;
        operations) echo grpcurl console prometheus haproxy helm systemd ;;
        python) echo python spark ;;
        sql) echo sql ;;
        archive) echo archive ;;
        azure) echo azure spark3 ;;
        longevity) echo longevity ;;
        *) die "there is no group '$1'; choose from: ${TEST_GROUPS[*]}" ;;
    esac
}

# The checks of `./x interop` that are too heavy for a group. Only `./x test --release` runs them in full.
HEAVY_CHECKS=(hbase dist ansible helm::clusters upgrade)
# A release must be able to upgrade from this commit: 0.3.0.
PREVIOUS_RELEASE=71698ccc
# The parts of `./x test --release`. The release workflow gives each part a job, because a job ends after six hours.
RELEASE_PARTS=(rust interop upgrade soak)

# nextest filters. `./x test --commit` runs all the other tests, so a new test needs no entry here.
ESSENTIAL_FILTER="binary(/^($(IFS='|' && echo "${ESSENTIAL_TESTS[*]}"))\$/) - test(extended::)"
LONG_SIMULATIONS_FILTER='binary(scenarios) & test(extended::) - test(series_crashes)'
OUTAGES_FILTER='test(/^outages::extended::shard_/)'
LONG_FAULTS_FILTER='(binary(profiles) - test(/^(kill|power_loss|longevity)$/)) | test(abuse::costly::)'
FULL_NODES_FILTER='test(/^(abuse::slow_readers|full_tablet)::/)'
LONGEVITY_FILTER='binary(profiles) & test(/^longevity$/)'

# Prints the group that TIDEMARK_TEST_GROUP names, or else the group that the hash of the commit selects.
selected_group() {
    local commit
    if [[ -n ${TIDEMARK_TEST_GROUP:-} ]]; then
        echo "$TIDEMARK_TEST_GROUP"
        return
    fi
    commit="$(git rev-parse HEAD)" || die "no commit selects a group here; name one of: ${TEST_GROUPS[*]}"
    echo "${TEST_GROUPS[16#${commit:0:8} % ${#TEST_GROUPS[@]}]}"
}

# The outages and the long simulations each take half an hour of CPU time, so other digits of the hash select a shard.
# Argument: the number of shards. Prints a number from 0.
selected_shard() {
    local commit
    commit="$(git rev-parse HEAD 2>/dev/null)" || commit=0000000000
    echo $((16#${commit:8:2} % $1))
}

# Checks that every check of `./x interop` is in a group or in HEAVY_CHECKS.
check_groups() {
    local assigned=" ${HEAVY_CHECKS[*]} " name
    for name in "${TEST_GROUPS[@]}"; do assigned+="$(checks_of_group "$name") "; done
    for name in "${INTEROP_CHECKS[@]}"; do
        [[ $assigned == *" $name "* ]] || die "add the check '$name' to a group in tests/tools/ci.sh"
    done
}

# Checks that the release workflow runs every part of `./x test --release`.
check_release_parts() {
    local workflow=.github/workflows/release.yml parts="${RELEASE_PARTS[*]}"
    grep -qF "part: [${parts// /, }]" "$workflow" || die "$workflow must run these parts: $parts"
}

# Runs a command as a stage. A failure does not end the run, so that one run reports every failure.
try_stage() {
    stage "$1"
    "${@:2}" || FAILED_STAGES="${FAILED_STAGES:+$FAILED_STAGES, }$1"
}

# Installs the tools, and starts the logs from which `finish_tests` counts the tests.
begin_tests() {
    TEST_LOGS="$(realpath -m "$TARGET/test-logs/$1")"
    rm -rf "$TEST_LOGS"
    mkdir -p "$TEST_LOGS"
    touch "$TEST_LOGS/tests.log"
    select_test_build
    stage "tools"
    setup_for_faults
    install_nextest
}

finish_tests() {
    echo "Slowest tests:"
    sed -nE 's/^ +[A-Z]+ \[ *([0-9.]+)s\] \([^)]*\)/\1/p' "$TEST_LOGS/tests.log" | sort -rnu |
        awk 'NR <= 15 { printf "%7d s  %s %s\n", $1, $2, $3 }'
    print_stages
    [[ -z ${FAILED_STAGES:-} ]] || echo "x: FAILED: $FAILED_STAGES" >&2
    summarize "${FAILED_STAGES:+1}" "$TEST_LOGS"/*.log
}

# Runs a command, and keeps its output for `finish_tests`.
logged() { "$@" 2>&1 | tee -a "$TEST_LOGS/tests.log"; }

# Arguments: a nextest filter, and further options of nextest.
run_rust_tests() {
    SKIPPED_TESTS_FILE="$TEST_LOGS/skipped.log" logged cargo nextest run "${TEST_BUILD[@]}" --tests \
        --config-file tests/nextest.toml --color never --filterset "$@"
}

run_long_simulations() { run_rust_tests "$LONG_SIMULATIONS_FILTER" --partition "count:$(($(selected_shard 4) + 1))/4"; }

run_longevity_test() { build_archiver debug && run_rust_tests "$LONGEVITY_FILTER"; }

run_fast_mutants() { logged "$TARGET/debug/tidemark-mutants" --layer rules --layer groups; }

check_rustdoc() { RUSTDOCFLAGS="--deny warnings" cargo doc "${TEST_BUILD[@]}" --no-deps --lib; }

# All other builds enable the test features, so only this step sees whether a release compiles without them.
check_shipped_features() { cargo check "${SHIPPED_BUILD[@]}" --bins; }

# Lints all three workspaces and the other languages, and runs the Rust tests that match a nextest filter.
lint_and_test() {
    stage "formatting"
    check_formatting
    try_stage "other languages" run_linters
    stage "clippy"
    cargo clippy "${TEST_BUILD[@]}" --features interop --all-targets -- --deny warnings
    stage "clippy of tidemark-sql"
    cargo clippy "${SQL_BUILD[@]}" --all-targets -- --deny warnings
    stage "clippy of tidemark-archive"
    cargo clippy "${ARCHIVER_BUILD[@]}" --all-targets -- --deny warnings
    stage "minimal client"
    check_minimal_client
    stage "build"
    build_tests
    try_stage "tests" run_rust_tests "$1"
    try_stage "examples in rustdoc" logged cargo test "${TEST_BUILD[@]}" --doc
}

# What every commit must pass besides `./x test`.
run_commit_tests() {
    begin_tests commit
    local of_groups="($LONG_SIMULATIONS_FILTER) | ($LONG_FAULTS_FILTER) | ($FULL_NODES_FILTER) | ($LONGEVITY_FILTER)"
    of_groups+=" | ($OUTAGES_FILTER)"
    lint_and_test "not (($ESSENTIAL_FILTER) | $of_groups)"
    finish_tests
}

# Everything except the checks against other programs.
run_all_tests() {
    announce nextest 70
    begin_tests all
    # The longevity test runs the archiver.
    build_archiver debug
    lint_and_test "all()"
    try_stage "rustdoc" check_rustdoc
    try_stage "shipped-features" check_shipped_features
    try_stage "mutants" run_fast_mutants
    finish_tests
}

# Argument: a group. Without one, it runs the selected group.
run_group() {
    local group checks check
    group="${1:-$(selected_group)}"
    checks="$(checks_of_group "$group")"
    say "group $group: $checks"
    begin_tests "$group"
    stage "build"
    build_tests
    for check in $checks; do
        case "$check" in
            long-simulations) try_stage "$check" run_long_simulations ;;
            outages) try_stage "$check" run_rust_tests "test(outages::extended::shard_$(selected_shard 8))" ;;
            long-faults) try_stage "$check" run_rust_tests "$LONG_FAULTS_FILTER" ;;
            full-nodes) try_stage "$check" run_rust_tests "$FULL_NODES_FILTER" ;;
            longevity) try_stage "$check" run_longevity_test ;;
            mutants) try_stage "$check" run_fast_mutants ;;
            rustdoc) try_stage "$check" check_rustdoc ;;
            shipped-features) try_stage "$check" check_shipped_features ;;
            *) try_stage "$check" logged ./x interop "$check" ;;
        esac
    done
    finish_tests
}

check_upgrade_from_previous_release() {
    local binaries
    binaries="$(./x baseline "$PREVIOUS_RELEASE")" && ./x interop upgrade --from "$binaries/tidemarkd"
}

# Runs every check that exists, or those of the named part. A release must pass all parts on one commit.
run_release_tests() {
    local part parts=("${RELEASE_PARTS[@]}")
    if [[ -n $1 ]]; then
        [[ $1 != *" "* && " ${parts[*]} " == *" $1 "* ]] || die "there is no part '$1'; choose from: ${parts[*]}"
        parts=("$1")
    fi
    ((EUID == 0)) || die "./x test --release needs root, because it would otherwise skip checks"
    # A test that skips itself now fails.
    export CI=true
    for part in "${parts[@]}"; do run_release_part "$part"; done
    [[ -z ${FAILED_STAGES:-} ]]
}

run_release_part() {
    case "$1" in
        rust)
            try_stage "licences and versions" ./x check release
            try_stage "advisories" ./x check advisories
            try_stage "lints and Rust tests" ./x test --all
            ;;
        interop) try_stage "other programs" ./x interop ;;
        upgrade) try_stage "upgrade from the previous release" check_upgrade_from_previous_release ;;
        soak) try_stage "soak" ./x soak --minutes 30 ;;
        *) die "the part '$1' has no checks in tests/tools/ci.sh" ;;
    esac
}
