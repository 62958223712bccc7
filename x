#!/usr/bin/env bash
# Builds, checks and runs Tidemark from a clone. `./x help` lists the commands.
#
# Needs only rustup's cargo: on Debian each command first installs the packages it needs (with sudo when not root).
# The installers and the versions that they install are in tests/tools/install.sh.
set -eo pipefail
# The bash of macOS takes an empty array for an unset variable.
if ((BASH_VERSINFO[0] >= 5)); then set -u; fi
CALLER_DIR="$PWD"
cd "$(dirname "${BASH_SOURCE[0]}")"

TARGET="${CARGO_TARGET_DIR:-target}"
CACHE="${XDG_CACHE_HOME:-$HOME/.cache}/tidemark"
# Property tests draw the same cases in every run. ./x soak draws new ones.
export PROPTEST_RNG_SEED="${PROPTEST_RNG_SEED:-1}"

# Each build always selects the same packages and then names its targets, because other packages would have other
# features and compile everything again (ADR 79).
# This build serves the demo, all tests and all mutants: TIDEMARK_MUTANT selects a mutant at run time.
# tests/mutants passes the same arguments.
TEST_BUILD=(--locked --workspace --features mutants)
# This build serves the programs that we ship. It leaves out the test crates, which would enable test features in them.
SHIPPED_BUILD=(--locked --package=tidemark-{node,cli,kafka,hbase})
# This build serves the optimized benchmarks and measuring tools.
OPTIMIZED_BUILD=(--locked --workspace --profile release)
# The test targets of `./x test`: storage, Raft, tablets, the catalog, replication, the Rust client, the simulation.
ESSENTIAL_TESTS=(conformance groups tablets catalog regions client scenarios)
# How many commits keep their optimized binaries in the cache.
BASELINES_MAX=10
INTEROP_CHECKS=(prometheus console grpcurl haproxy helm s3 azure systemd python spark spark3 kafka pipeline hbase sql
    archive upgrade dist ansible helm::clusters)
# tidemark-sql and tidemark-archive are workspaces of their own. They share our target directory, so that a library
# with the same features is compiled once.
SQL_MANIFEST=client/gateways/sql/Cargo.toml
SQL_BUILD=(--locked --manifest-path "$SQL_MANIFEST" --target-dir "$TARGET")
ARCHIVER_MANIFEST=client/gateways/archive/Cargo.toml
ARCHIVER_BUILD=(--locked --manifest-path "$ARCHIVER_MANIFEST" --target-dir "$TARGET")

say() { printf '==> %s\n' "$*" >&2; }
die() { printf 'x: %s\n' "$*" >&2; exit 1; }
is_macos() { [[ $OSTYPE == darwin* ]]; }

help() {
    cat <<'TEXT'
Examples:
  ./x demo                     see two regions survive the loss of a leader, two zones, a region and its disks
  ./x demo --keep              the same, then leave the regions running and print the URL of their web console
  ./x check engine             format, lint and test one crate
  ./x test                     run the essential tests; --all runs all Rust tests and lints
  ./x interop pipeline         ingest from Kafka, destroy a region, and check the other with Spark and DuckDB
  ./x install --prefix ~/opt   install tidemarkd and tidemark

Usage: ./x COMMAND [ARGUMENTS]

Use
  demo [--seconds N] [--csv DIR] [--seed S] [--json FILE] [--keep] [--dir DIR]
           run two regions of three nodes on this machine under load and faults, then print a report
  build    build tidemarkd and tidemark into target/debug
  install [--prefix DIR] [--kafka] [--hbase] [--sql] [--archive]
           build release binaries, strip and install them into DIR/bin (default: ~/.local); --kafka adds tidemark-kafka,
           --hbase tidemark-hbase, --sql tidemark-sql, and --archive tidemark-archive
  dist [--sql]
           build the release archive, its SBOM, the Helm chart, the Python wheel and their checksums into target/dist;
           --sql adds tidemark-sql, which the image needs

Develop
  check [CRATE]
           formatting, repository rules and clippy; with CRATE (such as `tablet`), clippy and tests of that crate
  check advisories
           known vulnerabilities of the dependencies; downloads the RustSec database
  check lints
           ruff, mypy, ShellCheck, ESLint, go vet and javac, for the files that are not Rust
  check release
           the licences and features of all dependencies, the workflows and the version numbers
  test     storage, consensus, replication, the Rust client, and a simulated loss of a region; needs no root
  test --commit
           what CI adds for every commit: formatting, clippy of all three workspaces, and the other Rust tests except
           the long ones; prints the time of each stage, the slowest tests, and those skipped for lack of root
  test --group [NAME]
           one group of the longer checks, which take turns in CI; by default the group that the commit selects
           NAME: simulation, nemesis, outages, storage, kafka, pipeline, operations, python, sql, archive, azure, longevity
  test --all
           all lints and Rust tests, rustdoc and the fast mutants; the lints need Go
  test --release [PART]
           every check, including those that are too heavy for a group; takes many hours and needs root
           PART: rust, interop, upgrade, soak; the parts can run on different machines
  fmt      format the code
  docs     regenerate docs/reference from the code, and the Rust client's protobuf code from proto/tidemark

Test for longer
  interop [NAME[::TEST]]...
           install other programs and check Tidemark against them
           NAME: prometheus, console, grpcurl, haproxy, helm, s3, systemd, python, spark, kafka, pipeline, hbase, sql,
                 archive, spark3, azure, ansible, upgrade, dist, helm::clusters
  interop ansible --archive FILE
           deploy that release archive, which needs tidemark-sql, on containers with systemd; needs root
  interop helm::clusters --archive FILE
           build the image from that release archive, and run the chart in two Kubernetes clusters; needs root
  interop upgrade --from BINARY
           upgrade two regions under load from that tidemarkd, roll back, upgrade again and finalize
  soak --minutes N
           all mutants and the region tests at full size, then about N minutes of new simulation seeds, fault
           injection and fuzzing
  simulate [--release] [--scenario NAME,...] [--seed S] [--seeds N] [--minutes M]
           seeded simulation of two or three regions under faults; --help lists the NAMEs
  nemesis --profile P [--minutes M] [--seed S] [--kills N] [--count N] [--json FILE] [--show-plan] [--without-root]
           inject faults into real servers and check the history; needs root unless --without-root is given
           P: kill, pause, partition, wan-cut, region-kill, power-loss, disk-full, fsync, clock, topology, mix
  nemesis --profile operator [--seed S] [--count N] [--binaries DIR] [--show-plan]
           run recovery commands and faults in random order, follow the errors' advice and audit; needs no root
  longevity [--minutes M] [--seed S] [--binaries DIR] [--chart FILE] [--without-root]
           run a fleet on small nodes with a fault every few minutes, and fail unless all counts are exact and all
           resources stay level; builds optimized binaries unless DIR has some, and draws target/longevity.svg
  mutants [--mutant NAME] [--layer rules|groups|simulation|servers]... [--json FILE] [--list]
           enable one deliberate bug at a time, and fail unless the tests detect it
  fuzz [TARGET] [--seconds N]
           run one decoder, or each in turn, under libFuzzer (default: 60 s); targets: tests/decoders/corpus

Measure
  performance --victoria-metrics PATH [--scale F] [--resume]
           measure a release, and write the tables of docs/PERFORMANCE.md and the README, and their chart
  bench [NAME] [FILTER]
           criterion benchmarks of the codecs, the head, the merge and the Raft log
           NAME: layouts or raft_log; series, throughput and ship_codecs print reports instead
  baseline COMMIT
           print the directory with that commit's optimized binaries, as --baseline takes it; builds them once
  link [--rtt-ms MS] [--jitter-ms MS] [--loss-per-million N] -- COMMAND
           run a tidemark command, such as `bench lag`, against two regions joined by a slow link; needs root
  compare [--shape cpu-only|narrow|wide|fleet] [--store NAME,...] [--binary NAME=PATH] [--runs N] [--json FILE]
           load the same rows into Tidemark and other stores, and compare ingest, size and query times
  floors [NAME...] [--devices N] [--scale F] [--runs N] [--tidemarkd PATH] [--baseline DIR] [--json FILE]
           count what a fleet, unusual devices, history and backups cost, and measure latency; --help lists the NAMEs
  kafka-rate [--devices N] [--points N]
           compare the ingest rate of tidemark-kafka, from a real broker, with that of the Rust client
  hbase-rate
           compare puts, gets and scans of an HBase client on tidemark-hbase with those on HBase

RocksDB: ./x links the library in ROCKSDB_LIB_DIR, or downloads conda-forge's build. Except on x86-64 Linux, that needs
micromamba, mamba or conda. Otherwise, or with ROCKSDB_COMPILE=1, it compiles RocksDB: about 25 minutes on two cores.
TEXT
}

# Resolves a path that the user typed against the directory in which ./x was called.
absolute() {
    local path="${1/#\~/$HOME}"
    if [[ $path == /* ]]; then echo "${path%/}"; else echo "$CALLER_DIR/${path%/}"; fi
}

require_linux() {
    [[ $OSTYPE == linux* ]] ||
        die "./x $command needs Linux; use ./x build and docs/getting-started.md instead"
}

format() {
    cargo fmt --all "$@" && cargo fmt --manifest-path "$SQL_MANIFEST" "$@" &&
        cargo fmt --manifest-path "$ARCHIVER_MANIFEST" "$@"
}

check_formatting() {
    install_linters
    format --check || die "the code is not formatted; run ./x fmt"
}

# Builds the named programs into target/release. Those of a clean commit are kept as its baseline.
build_optimized() {
    local commit program shipped=() tools=()
    for program; do
        case "$program" in
            tidemarkd | tidemark | tidemark-kafka | tidemark-hbase) shipped+=("--bin=$program") ;;
            *) tools+=("--bin=$program") ;;
        esac
    done
    announce release/tidemarkd 30
    say "building $* with optimizations"
    commit="$(clean_commit)"
    if ((${#shipped[@]})); then cargo build "${SHIPPED_BUILD[@]}" --profile release "${shipped[@]}"; fi
    if ((${#tools[@]})); then cargo build "${OPTIMIZED_BUILD[@]}" "${tools[@]}"; fi
    if [[ -n $commit && $commit == "$(clean_commit)" && " $* " == *" tidemarkd tidemark "* ]]; then
        keep_baseline "$commit" "$TARGET/release"
    fi
}

# Prints the checked-out commit, unless a file or a compiler setting differs from it.
clean_commit() {
    local changes
    [[ -e .git && -z "${RUSTFLAGS:-}${!CARGO_PROFILE_RELEASE_*}" ]] || return 0
    if changes="$(git status --porcelain 2>/dev/null)" && [[ -z $changes ]]; then git rev-parse HEAD; fi
}

# Arguments: a commit, and the directory with its binaries.
keep_baseline() {
    local all="$CACHE/baselines" old
    [[ ! -e $all/$1 ]] || return 0
    mkdir -p "$all/$1.partial"
    cp "$2"/{tidemarkd,tidemark} "$all/$1.partial"
    mv "$all/$1.partial" "$all/$1"
    for old in $(ls -t "$all" | tail -n "+$((BASELINES_MAX + 1))"); do rm -r "${all:?}/$old"; done
}

# Prints the directory with the optimized binaries of a commit, and builds them if they were not kept.
run_baseline() {
    (($# == 1)) || die "usage: ./x baseline COMMIT"
    local commit work
    commit="$(git rev-parse --quiet --verify "$1^{commit}")" || die "'$1' is not a commit; see git log"
    if [[ ! -e $CACHE/baselines/$commit ]]; then
        say "no binaries of $1 were kept; building them"
        rm -rf "$TARGET/baseline/source"
        mkdir -p "$TARGET/baseline/source"
        work="$(cd "$TARGET/baseline" && pwd)"
        # With the current time, or cargo would take the previous baseline's crates for up to date.
        git archive "$commit" | tar -xmf - -C "$work/source"
        CARGO_TARGET_DIR="$work" "$work/source/x" install --prefix "$work/installed" >&2
        keep_baseline "$commit" "$work/release"
    fi
    touch "$CACHE/baselines/$commit"
    echo "$CACHE/baselines/$commit"
}

# Incremental compilation makes a first test build slower. Set CARGO_INCREMENTAL=1 while you edit.
select_test_build() { export CARGO_PROFILE_DEV_INCREMENTAL=false; }

# Builds tidemark-sql next to the other binaries. Argument: debug or release.
build_sql() {
    say "building tidemark-sql; the first time, DataFusion takes about as long as the server"
    cargo build "${SQL_BUILD[@]}" --profile "${1/debug/dev}"
}

# The same for tidemark-archive.
build_archiver() {
    say "building tidemark-archive"
    cargo build "${ARCHIVER_BUILD[@]}" --profile "${1/debug/dev}"
}

build_tests() {
    select_test_build
    say "building all binaries and tests"
    # Tells the test harness that the binaries are current.
    export TIDEMARK_TEST_PREBUILT=1
    cargo build "${TEST_BUILD[@]}" --bins --tests
}

# Says how long a first build takes. Arguments: a file that it creates, and its minutes on two cores.
announce() {
    [[ -e "$TARGET/$1" ]] ||
        say "the first run takes about $2 minutes on two cores, mostly to compile; this machine has $(getconf _NPROCESSORS_ONLN)"
}

# Builds the named programs into target/debug.
build_programs() {
    announce debug/tidemarkd "8 to 20"
    setup
    select_test_build
    say "building $*"
    cargo build "${TEST_BUILD[@]}" "${@/#/--bin=}"
}

run_demo() {
    require_linux
    local programs=(tidemarkd tidemark-demo) binaries
    # Only regions that keep running need the CLI.
    [[ " $* " != *" --keep "* ]] || programs+=(tidemark)
    build_programs "${programs[@]}"
    binaries="$(cd "$TARGET/debug" && pwd)"
    cd "$CALLER_DIR"
    exec "$binaries/tidemark-demo" "$@"
}

# Copies the libraries of ROCKSDB_LIB_DIR that a file needs into a directory, and then those that they need.
copy_libraries() {
    local library list=(ldd)
    if is_macos; then list=(otool -L); fi
    for library in $("${list[@]}" "$1" | awk '{ sub(".*/", "", $1); print $1 }'); do
        [[ -f "$ROCKSDB_LIB_DIR/$library" && ! -e "$2/$library" ]] || continue
        install -m 644 "$ROCKSDB_LIB_DIR/$library" "$2/$library"
        copy_libraries "$ROCKSDB_LIB_DIR/$library" "$2"
    done
}

run_install() {
    local prefix="$HOME/.local" binary libraries binaries=(tidemarkd tidemark) packages=() with_sql= with_archiver=
    while (($#)); do
        case "$1" in
            --prefix=?*) prefix="${1#--prefix=}" ;;
            --prefix) prefix="${2:?--prefix needs a directory}" && shift ;;
            --kafka) binaries+=(tidemark-kafka) packages=("${KAFKA_PACKAGES[@]}") ;;
            --hbase) binaries+=(tidemark-hbase) ;;
            --sql) with_sql=1 ;;
            --archive) with_archiver=1 ;;
            *) die "usage: ./x install [--prefix DIR] [--kafka] [--hbase] [--sql] [--archive]" ;;
        esac
        shift
    done
    prefix="$(absolute "$prefix")"
    mkdir -p "$prefix/bin" && [[ -w "$prefix/bin" ]] || die "cannot write to $prefix/bin; choose another --prefix"
    setup "${packages[@]}"
    build_optimized "${binaries[@]}"
    if [[ -n $with_sql ]]; then
        build_sql release
        binaries+=(tidemark-sql)
    fi
    if [[ -n $with_archiver ]]; then
        build_archiver release
        binaries+=(tidemark-archive)
    fi
    # Copies RocksDB and its dependencies, so that the installation works without the clone and the download cache.
    if [[ -n "${ROCKSDB_LIB_DIR:-}" && "$ROCKSDB_LIB_DIR" != /usr/lib* ]]; then
        libraries="$(mktemp -d)"
        copy_libraries "$TARGET/release/tidemarkd" "$libraries"
        mkdir -p "$prefix/lib/tidemark"
        install -m 644 "$libraries"/* "$prefix/lib/tidemark"
        # macOS would reject the signature of a stripped library.
        is_macos || strip --strip-unneeded "$prefix"/lib/tidemark/*
        rm -rf "$libraries"
    fi
    for binary in "${binaries[@]}"; do
        install -s -m 755 "$TARGET/release/$binary" "$prefix/bin/$binary"
        "$prefix/bin/$binary" --version >&2 || die "$prefix/bin/$binary does not start"
    done
    say "installed ${binaries[*]} into $prefix/bin"
    [[ ":$PATH:" == *":$prefix/bin:"* ]] || say "add $prefix/bin to your PATH"
}

run_check() {
    (($# <= 1)) || die "usage: ./x check [CRATE]"
    local package="${1:+tidemark-${1#tidemark-}}"
    case "${1:-}" in
        release) check_release; return ;;
        lints) run_linters; return ;;
        advisories) check_dependencies advisories; return ;;
    esac
    setup_with_kafka
    if [[ $package == tidemark-sql ]]; then
        check_formatting
        exec cargo clippy "${SQL_BUILD[@]}" -- --deny warnings
    elif [[ $package == tidemark-archive ]]; then
        check_formatting
        exec cargo clippy "${ARCHIVER_BUILD[@]}" -- --deny warnings
    fi
    [[ -z "$package" ]] || grep -qxF "name = \"$package\"" Cargo.lock ||
        die "no crate '$1'; choose one of: $(sed -n 's/^name = "tidemark-\(.*\)"/\1/p' Cargo.lock | xargs)"
    say "formatting"
    check_formatting
    say "repository rules"
    cargo test --locked --quiet --package tidemark-tidy --test tidy
    say "clippy"
    if [[ -z "$package" ]]; then
        cargo clippy "${TEST_BUILD[@]}" --features interop --all-targets -- --deny warnings
    else
        cargo clippy --locked --package "$package" --all-targets -- --deny warnings
        say "tests of $package"
        cargo test --locked --quiet --package "$package"
    fi
}

# The workspace enables every feature of the client, so only this step sees what its users compile.
check_minimal_client() {
    local client=(--locked --package tidemark-client) crates
    cargo clippy "${client[@]}" --no-default-features -- --deny warnings
    crates="$(cargo tree "${client[@]}" --edges normal,build --prefix none)"
    if grep -E '^(rcgen|protox|prost-build|axum) ' <<<"$crates"; then
        die "the client depends on the crates above by default; put them behind a feature"
    fi
}

# Ends the current stage and starts the named one. The times are printed when ./x exits, also after a failure.
stage() {
    if [[ -n "${STAGE:-}" ]]; then STAGE_TIMES+=("$((SECONDS - STAGE_BEGAN))" "$STAGE"); fi
    STAGE="$1" STAGE_BEGAN=$SECONDS
    trap print_stages EXIT
    [[ -z "$1" ]] || say "$1"
}

print_stages() {
    local status=$? last="$STAGE"
    stage ""
    trap - EXIT
    echo "Stages:"
    printf '%7d s  %s\n' "${STAGE_TIMES[@]}" "$SECONDS" total
    ((status == 0)) || echo "x: FAILED: ${FAILED_STAGES:-$last}" >&2
}

run_essential_tests() {
    local failed=0 log="$TARGET/essential-tests.log" targets=("${TEST_BUILD[@]}" "${ESSENTIAL_TESTS[@]/#/--test=}")
    require_linux
    say "on two slow cores expect about 16 minutes the first time, 4 after ./x demo, and 2 once it is compiled"
    stage "tools"
    setup
    select_test_build
    stage "build"
    cargo build "${targets[@]}"
    stage "tests"
    # More threads than two cores have, because many tests wait for the disk.
    cargo test "${targets[@]}" --no-fail-fast -- --skip extended:: --test-threads 4 | tee "$log" || failed=1
    print_stages
    echo "Left out: lints, unit tests, real server processes, the CLI, the gateways, the slowest property tests, most"
    echo "simulation scenarios and the mutants. ./x test --all runs them too."
    summarize "$failed" "$log"
}

# Lists the skipped tests and prints the totals. A crashed test binary or a broken build counts as a failure, so that
# the last line never looks better than the exit code.
summarize() {
    awk -v broken="$1" '
        /^SKIPPED: / { skipped++; print }
        /^ +Summary \[/ { sub(/.*\] /, ""); passed += $4; failed += $1 - $4; in_nextest = 0 }
        /^[0-9]+ passed, [0-9]+ failed/ { passed += $1; failed += $3 }
        /^=+ .* in [0-9.]+s/ {
            for (i = 2; i < NF; i++) {
                if ($(i + 1) ~ /^passed/) passed += $i
                if ($(i + 1) ~ /^(failed|error)/) failed += $i
            }
        }
        # nextest repeats the output of a test that it does not capture, and has its own summary.
        /^ +Starting [0-9]+ tests? across/ { in_nextest = 1 }
        /^test result:/ && !in_nextest { passed += $4; failed += $6 }
        END {
            if (broken && !failed) failed = 1
            # A test that skips itself counts as passed.
            printf "%d passed, %d failed, %d skipped\n", passed - skipped, failed, skipped
            exit (failed || !passed) ? 1 : 0
        }' "${@:2}"
}

# Tests the installed package, not the source directory, so that a file that is missing from it is noticed.
run_pytest() {
    local binaries
    binaries="$(realpath "$TARGET/debug")"
    (cd client/python && TIDEMARK_BIN_DIR="$binaries" PYSPARK_PYTHON="$TIDEMARK_TEST_PYTHON" \
        "$TIDEMARK_TEST_PYTHON" -m pytest --durations 5 "$@")
}

run_integration_tests() {
    cargo nextest run "${TEST_BUILD[@]}" --test all --config-file tests/nextest.toml --no-capture \
        --filterset "package(tidemark-integration) & test(/^$1/)"
}

run_interop_tests() {
    cargo nextest run "${TEST_BUILD[@]}" --features interop --test interop --config-file tests/nextest.toml \
        --no-capture --filterset "test(/^$1/)"
}

# A NAME that check_interop does not list is a module of tests/interop.
run_interop() {
    if [[ $# -eq 3 && $1 == upgrade* && $2 == --from ]]; then
        TIDEMARK_TEST_UPGRADE_FROM="$(absolute "$3")"
        export TIDEMARK_TEST_UPGRADE_FROM
        "$TIDEMARK_TEST_UPGRADE_FROM" --version | grep '^tidemarkd ' >&2 || die "--from needs the path of a tidemarkd"
        set -- "$1"
    fi
    if [[ $# -eq 3 && $1 == ansible && $2 == --archive ]]; then
        check_playbook "$(absolute "$3")"
        return
    fi
    if [[ $# -eq 3 && $1 == helm::clusters && $2 == --archive ]]; then
        check_chart "$(absolute "$3")"
        return
    fi
    local name names=("$@") packages=() failed=() needs_python=
    (($#)) || names=("${INTEROP_CHECKS[@]}")
    require_linux
    stage "tools"
    for name in "${names[@]}"; do
        case "${name%%::*}" in
            prometheus) packages+=(prometheus) ;;
            haproxy) packages+=(haproxy) ;;
            systemd) packages+=(systemd strace) ;;
            console) packages+=(chromium chromium-driver fonts-dejavu-core) ;;
            helm) packages+=(curl jq openssl iproute2 util-linux) && install_program helm kubernetes-helm "$HELM_VERSION" ;;
            s3) install_program weed seaweedfs "$SEAWEEDFS_VERSION" ;;
            grpcurl)
                packages+=(jq protobuf-compiler{,-grpc-java-plugin} protoc-gen-go{,-grpc})
                install_program grpcurl grpcurl "$GRPCURL_VERSION"
                ;;
            python) ;;
            spark) needs_python=1 && install_java ;;
            spark3) install_java_17 ;;
            azure) needs_python=1 && packages+=(openssl) && install_azurite && install_kafka_broker ;;
            kafka) install_kafka_broker && install_mirror_maker ;;
            pipeline)
                install_kafka_broker
                [[ $name == pipeline::disaster* ]] || needs_python=1
                if [[ $name == pipeline || $name == pipeline::disaster* ]]; then
                    packages+=(util-linux mount)
                    install_mirror_maker
                    install_azurite
                fi
                ;;
            hbase)
                prepare_hbase
                if [[ hbase::generations == "$name"* || $name == hbase::generations* ]]; then
                    install_java_8
                    require_go
                fi
                ;;
            sql) needs_python=1 && packages+=(postgresql odbc-postgresql unixodbc) && install_sql_drivers ;;
            archive) install_azurite && install_kafka_broker && install_delta && install_java_17 ;;
            upgrade | ansible) ;;
            dist) ((EUID == 0)) && packages+=(debootstrap util-linux) || die "the check 'dist' needs root" ;;
            *) die "unknown check '$name'; choose from: ${INTEROP_CHECKS[*]}" ;;
        esac
    done
    if [[ -n $needs_python ]]; then install_python; fi
    # Cargo runs the tests in another directory.
    if [[ -n "${TIDEMARK_TEST_SENSORS:-}" ]]; then TIDEMARK_TEST_SENSORS="$(absolute "$TIDEMARK_TEST_SENSORS")"; fi
    setup_with_kafka "${packages[@]}"
    install_nextest
    stage "build"
    build_tests
    for name in "${names[@]}"; do
        stage "$name"
        check_interop "$name" || failed+=("$name")
    done
    FAILED_STAGES="${failed[*]}"
    [[ -z $FAILED_STAGES ]]
}

# Argument: a release archive.
check_playbook() {
    ((EUID == 0)) || die "the check 'ansible' needs root"
    [[ -f $1 ]] || die "$1 does not exist; build an archive with ./x dist --sql"
    install_packages systemd-container debootstrap openssh-client iproute2 util-linux
    install_kafka_broker
    bash tests/interop/ansible/check.sh "$1" "$CACHE/debian-hosts"
}

# Argument: a release archive.
check_chart() {
    local client=client-2.6.4
    ((EUID == 0)) || die "the check 'helm::clusters' needs root"
    [[ -f $1 ]] || die "$1 does not exist; build an archive with ./x dist --sql"
    install_packages buildah mmdebstrap bubblewrap iproute2 iptables nftables conntrack util-linux procps curl jq \
        openssl python3 postgresql-client || return
    install_program helm kubernetes-helm "$HELM_VERSION"
    install_kubernetes
    install_azurite
    install_kafka_broker
    install_java_17
    export TIDEMARK_TEST_HBASE_CLIENT="$CACHE/hbase/$client" TIDEMARK_TEST_BASE_IMAGE="$CACHE/debian-trixie.tar"
    install_jars tests/interop/tests/all/hbase/pom.xml "$TIDEMARK_TEST_HBASE_CLIENT" -P "$client"
    tests/kubernetes/check.sh "$1"
}

# Both test runners fail if no test matches.
check_interop() {
    local name="${1%%::*}" test=
    [[ $1 != *::* ]] || test="${1#*::}"
    case "$name" in
        python)
            (install_python -package "$PACKAGE_PYTHON_VERSION" &&
                run_pytest tests --ignore-glob '*/test_spark*.py' -k "$test")
            ;;
        sql) build_sql debug && run_pytest ../gateways/sql/tests -k "$test" ;;
        archive)
            build_archiver debug && (install_spark3 -archive && run_pytest ../../tests/interop/archive -k "$test")
            ;;
        upgrade) run_integration_tests "upgrade::$test" ;;
        dist) check_archive ;;
        helm)
            if [[ $test == clusters ]]; then
                ./x dist --sql && (check_chart "$DIST/$ARCHIVE.tar.gz")
            else
                run_interop_tests "helm::$test"
            fi
            ;;
        ansible) ./x dist --sql && (check_playbook "$DIST/$ARCHIVE.tar.gz") ;;
        spark) (cd client/python && "$TIDEMARK_TEST_PYTHON" -m mypy) && run_pytest tests/test_spark.py -k "$test" ;;
        spark3) (install_spark3 -spark3 && run_pytest tests/test_spark_cluster.py -k "$test") ;;
        azure) run_pytest ../../tests/interop/azure -k "$test" ;;
        hbase) (select_java 17 && run_interop_tests "hbase::$test") ;;
        *) run_interop_tests "$name::$test" ;;
    esac
}

# Runs every stage even after a failure, and names the failed ones at the end.
run_soak() {
    [[ $# -eq 2 && "$1" == --minutes && "$2" =~ ^[1-9][0-9]*$ ]] || die "usage: ./x soak --minutes N"
    local third=$((($2 + 2) / 3)) seed failed=() targets=(tests/decoders/corpus/*)
    seed="$(date +%s)"
    setup_for_faults
    build_tests
    # Two mutants need the longevity test, which runs the archiver.
    build_archiver debug
    say "all mutants"
    "$TARGET/debug/tidemark-mutants" || failed+=(mutants)
    say "region tests at full size, with time limits; keep other load off this machine"
    TIDEMARK_TEST_SOAK=1 cargo test "${TEST_BUILD[@]}" --test all regions:: -- --nocapture --test-threads 1 ||
        failed+=(regions)
    say "simulation: $third min and at least 40 seeds, from seed $seed"
    "$TARGET/debug/tidemark-simulate" --seed "$seed" --seeds 40 --minutes "$third" || failed+=(simulation)
    "$TARGET/debug/tidemark-simulate" --scenario random-witness --seed "$seed" --seeds 40 || failed+=(witness)
    "$TARGET/debug/tidemark-simulate" --scenario named --seed "$seed" || failed+=(scenarios)
    say "property tests with PROPTEST_RNG_SEED=$seed"
    PROPTEST_RNG_SEED="$seed" cargo test "${TEST_BUILD[@]}" --quiet --lib --test={conformance,replay,rules,flight,kafka} ||
        failed+=(properties)
    local faults=(--profile mix)
    if [[ $EUID -ne 0 ]]; then
        say "SKIPPED: network, disk and clock faults need root; injecting process kills only"
        faults=(--profile kill --without-root)
    fi
    say "nemesis: $third min with seed $seed"
    "$TARGET/debug/tidemark-nemesis" "${faults[@]}" --seed "$seed" --minutes "$third" || failed+=(nemesis)
    say "nemesis: $third operator sequences from seed $seed"
    seq "$seed" $((seed + third - 1)) | xargs -n 1 "$TARGET/debug/tidemark-nemesis" --profile operator --seed ||
        failed+=(operator)
    ./x fuzz all --seconds $((third * 60 / ${#targets[@]} + 1)) || failed+=(fuzzing)
    ((${#failed[@]} == 0)) || die "soak failed: ${failed[*]}"
    say "soak passed"
}

# Runs a binary of the test build, so that it shares its compilation with ./x test.
run_test_binary() {
    setup_for_faults
    build_tests
    local selected="$*"
    # Wrong arguments are reported by the run itself.
    if [[ $1 == mutants ]]; then selected="$("$TARGET/debug/tidemark-mutants" --list "${@:2}" 2>/dev/null)" || true; fi
    # The longevity test runs the archiver.
    if [[ $selected == *longevity* ]]; then build_archiver debug; fi
    exec "$TARGET/debug/tidemark-$1" "${@:2}"
}

# The servers are optimized. The nemesis that drives them needs little CPU, so it comes from the test build.
run_longevity() {
    local arguments=() binaries= chart="$TARGET/longevity.svg"
    while (($#)); do
        case "$1" in
            --binaries) binaries="$(absolute "${2:?--binaries needs a directory}")" && shift ;;
            --binaries=?*) binaries="$(absolute "${1#*=}")" ;;
            --chart) chart="$(absolute "${2:?--chart needs a file}")" && shift ;;
            --chart=?*) chart="$(absolute "${1#*=}")" ;;
            *) arguments+=("$1") ;;
        esac
        shift
    done
    setup_for_faults
    build_programs tidemark-nemesis
    if [[ -z $binaries ]]; then
        build_optimized tidemarkd tidemark
        build_archiver release
        binaries="$TARGET/release"
    fi
    exec "$TARGET/debug/tidemark-nemesis" --profile longevity --binaries "$binaries" --chart "$chart" "${arguments[@]}"
}

# The optimized build pays off for more than a few dozen runs.
run_simulation() {
    require_linux
    local argument others=()
    for argument; do [[ $argument == --release ]] || others+=("$argument"); done
    if ((${#others[@]} == $#)); then
        build_programs tidemark-simulate
        exec "$TARGET/debug/tidemark-simulate" "$@"
    fi
    setup
    build_optimized tidemark-simulate
    exec "$TARGET/release/tidemark-simulate" "${others[@]}"
}

run_benchmarks() {
    local names=(layouts raft_log)
    case "${1:-}" in layouts | raft_log | series | throughput | ship_codecs) names=("$1") && shift ;; esac
    announce release/tidemarkd 30
    setup
    say "measuring after the build; keep other load off this machine"
    cargo bench "${OPTIMIZED_BUILD[@]}" "${names[@]/#/--bench=}" -- "$@"
}

run_link() {
    setup iproute2 iptables util-linux procps
    build_optimized tidemarkd tidemark tidemark-link
    exec "$TARGET/release/tidemark-link" "$@"
}

run_compare() {
    # These stores and their clients come from Maven. All get Java 17, because HBase and Cassandra need it.
    if [[ "$*" != *--store* || "$*" =~ questdb|hbase|cassandra ]]; then
        select_java 17
        install_maven
    fi
    setup util-linux
    build_optimized tidemarkd tidemark tidemark-compare
    if [[ "$*" == *tidemark-sql* ]]; then build_sql release; fi
    say "comparing; keep other load off this machine"
    exec "$TARGET/release/tidemark-compare" --packages "$TARGET/compare" "$@"
}

run_floors() {
    setup util-linux
    build_optimized tidemarkd tidemark tidemark-floors
    say "measuring; keep other load off this machine"
    exec "$TARGET/release/tidemark-floors" "$@"
}

# The script calls ./x for each measurement, and resolves the user's paths itself.
run_performance() {
    local script="$PWD/benches/performance.py"
    require_linux
    command -v python3 >/dev/null || install_packages python3
    cd "$CALLER_DIR"
    exec python3 "$script" "$@"
}

run_kafka_rate() {
    while (($#)); do
        case "$1:${2:-}" in
            --devices:[1-9]*) export TIDEMARK_TEST_DEVICES="$2" ;;
            --points:[1-9]*) export TIDEMARK_TEST_POINTS="$2" ;;
            *) die "usage: ./x kafka-rate [--devices N] [--points N]" ;;
        esac
        shift 2
    done
    install_kafka_broker
    setup_with_kafka
    # The test itself writes through the Rust client, so it must be optimized too.
    local build=("${OPTIMIZED_BUILD[@]}" --features interop)
    build_optimized tidemarkd tidemark tidemark-kafka
    cargo build "${build[@]}" --test interop
    say "measuring; keep other load off this machine"
    TIDEMARK_TEST_PREBUILT=1 cargo test "${build[@]}" --test interop -- kafka_rate::
}

# A Java client makes the load, so the test that starts the programs comes from the test build.
run_hbase_rate() {
    local build=("${TEST_BUILD[@]}" --features interop)
    prepare_hbase
    select_java 17
    setup_with_kafka
    build_optimized tidemarkd tidemark tidemark-hbase
    select_test_build
    cargo build "${build[@]}" --test interop
    say "measuring; keep other load off this machine"
    TIDEMARK_TEST_BINARIES="$(realpath "$TARGET/release")" cargo test "${build[@]}" --test interop -- hbase_rate::
}

# The wrapper adds coverage instrumentation to the workspace crates only; dependencies are reused.
run_fuzz() {
    require_linux
    local target="${1:-all}" seconds=60 targets=()
    [[ $# -eq 0 ]] || shift
    if [[ "$target" == --seconds ]]; then set -- --seconds "$@"; target=all; fi
    if [[ "$target" == all ]]; then
        # The identity file is decoded by serde_json, which has no fuzz target here.
        mapfile -t targets < <(basename -a tests/decoders/corpus/* | grep -vx identity)
    else
        [[ -d "tests/decoders/corpus/$target" ]] ||
            die "fuzz needs a target, or all: $(basename -a tests/decoders/corpus/* | xargs)"
        targets=("$target")
    fi
    if [[ "${1:-}" == --seconds && "${2:-}" =~ ^[0-9]+$ && $# -eq 2 ]]; then seconds="$2"; elif [[ $# -gt 0 ]]; then
        die "usage: ./x fuzz [TARGET] --seconds N"
    fi
    setup_with_kafka
    say "building the fuzzer (recompiles the workspace crates with coverage)"
    RUSTC_WORKSPACE_WRAPPER="$PWD/tests/decoders/with-coverage" \
        cargo build --locked --workspace --bin tidemark-fuzz --features tidemark-decoders/fuzzing
    local broken=()
    for target in "${targets[@]}"; do
        fuzz_one "$target" "$seconds" || broken+=("$target")
    done
    ((${#broken[@]} == 0)) || die "failed: ${broken[*]}; the failing inputs are in $TARGET/fuzz/artifacts"
    say "${#targets[@]} targets, $seconds s each: no failure"
}

fuzz_one() {
    local target="$1" seconds="$2" corpus="$TARGET/fuzz/corpus/$1" artifacts="$TARGET/fuzz/artifacts/$1"
    mkdir -p "$corpus" "$artifacts"
    say "$target for $seconds s; new inputs go to $corpus, failing inputs to $artifacts"
    TIDEMARK_FUZZ_TARGET="$target" "$TARGET/debug/tidemark-fuzz" "$corpus" "tests/decoders/corpus/$target" \
        -max_total_time="$seconds" -max_len=65536 -timeout=20 -rss_limit_mb=2048 -print_final_stats=1 \
        -artifact_prefix="$artifacts/"
}

source tests/tools/install.sh
source tests/tools/lint.sh
source tests/tools/ci.sh
source tests/tools/dist.sh

command="${1:-help}"
[[ $# -eq 0 ]] || shift
# The other commands pass --help to their program.
if [[ " $* " =~ \ (--help|-h)\  && ! $command =~ ^(demo|simulate|nemesis|mutants|link|compare|floors|performance)$ ]]; then
    command=help
fi
if (($#)) && [[ $command =~ ^(build|fmt|docs|hbase-rate)$ ]]; then die "./x $command takes no arguments; see ./x help"; fi
case "$command" in
    demo) run_demo "$@" ;;
    build) build_programs tidemarkd tidemark ;;
    install) run_install "$@" ;;
    dist) run_dist "$@" ;;
    check) run_check "$@" ;;
    test)
        case "$*" in
            "") run_essential_tests ;;
            --all) run_all_tests ;;
            --commit) run_commit_tests ;;
            --group | "--group "*) run_group "${2:-}" ;;
            --release | "--release "*) run_release_tests "${*:2}" ;;
            *) die "usage: ./x test [--commit | --group [NAME] | --all | --release [PART]]" ;;
        esac
        ;;
    fmt) find_cargo; install_linters; format ;;
    docs)
        setup_with_kafka
        select_test_build
        UPDATE=1 cargo test "${TEST_BUILD[@]}" --quiet --tests -- reference_page_is_current generated_code
        ;;
    interop) run_interop "$@" ;;
    soak) run_soak "$@" ;;
    simulate) run_simulation "$@" ;;
    nemesis | mutants) run_test_binary "$command" "$@" ;;
    longevity) run_longevity "$@" ;;
    fuzz) run_fuzz "$@" ;;
    bench) run_benchmarks "$@" ;;
    baseline) run_baseline "$@" ;;
    link) run_link "$@" ;;
    compare) run_compare "$@" ;;
    floors) run_floors "$@" ;;
    performance) run_performance "$@" ;;
    kafka-rate) run_kafka_rate "$@" ;;
    hbase-rate) run_hbase_rate ;;
    help | --help | -h) help ;;
    *) help >&2; die "unknown command '$command'" ;;
esac
