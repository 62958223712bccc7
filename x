#!/usr/bin/env bash
# Everything that one does with a clone: build it, check it, see it work. `./x help` lists the verbs.
#
# On a fresh Debian with rustup's cargo and nothing else, every verb first installs the Debian packages it needs (asks
# sudo when not root). All verbs build the same workspace with the same flags: RocksDB, by far the longest step, is
# compiled once in a target directory, and Debian's ccache serves later clones.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

TARGET="${CARGO_TARGET_DIR:-target}"
# A fresh clone gains nothing from what incremental compilation writes, and a crate in one part takes a third less CPU than in sixteen; a
# developer, who builds the same crates again and again, gains by both.
if [[ "${CI:-}" == true ]]; then export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_CODEGEN_UNITS=1; fi
# What RocksDB, bindgen and compression need in order to build.
PACKAGES=(clang libclang-dev cmake g++ make pkg-config ccache)
# What the rig of real servers needs: namespaces, cuts, disks that lose power, wrong clocks.
NEMESIS_PACKAGES=(iproute2 iptables xfsprogs faketime util-linux procps)

say() { printf '==> %s\n' "$*" >&2; }
die() { printf 'x: %s\n' "$*" >&2; exit 1; }

help() {
    cat <<'TEXT'
./x VERB [ARGUMENTS]

  demo [--seconds N] [--csv DIR] [--seed S] [--json FILE]
           two regions of three servers on this machine: load, a lost leader, a lost region, its return, and a report
  nemesis --profile P [--minutes M] [--seed S] [--kills N] [--count N] [--json FILE] [--show-plan] [--without-root]
           real servers in network namespaces, faults, and a verdict; P: kill, pause, partition, wan-cut, region-kill,
           power-loss, disk-full, fsync, clock, mix; needs root
  link [--rtt-ms MS] [--jitter-ms MS] [--loss-per-million N] -- COMMAND
           two regions of three servers with a link of that length (80 ms) between them, and a command of tidemark beside
           them, such as `bench lag --seconds 30 --rate 100000`; needs root
  simulate [--release] [--seed S] [--seeds N] [--minutes M]
           two or three regions of three nodes in one thread, under faults, each run from its seed; says how to repeat one
           that fails; --release: a build for runs of thousands of seeds
  compare [--peer NAME,...] [--samples N] [--devices N] [--runs N] [--json FILE]
           the same rows into Tidemark, InfluxDB, VictoriaMetrics, etcd, raw RocksDB and more, one after the other, and one
           table: throughput, CPU, bytes, latency, memory; a peer that cannot be had is skipped, loudly
  test [--without-root]
           everything that must hold: formatting, clippy, tidy, all tests; ends with `N passed, N failed`
  mutants [--bug NAME] [--layer rules|groups|simulation|servers] [--json FILE] [--list] [--without-root]
           mistakes planted in a test build, one at a time: fails unless the tests find each of them
  fuzz [TARGET] [--seconds N]
           one decoder under libFuzzer, guided by coverage, for 60 seconds or N, or all of them, one after the other;
           targets: tests/decoders/corpus
  build    all binaries, into target/debug: tidemarkd, tidemark, tidemark-demo, tidemark-nemesis, tidemark-link, tidemark-compare
  fmt      formats the code
  help     this text

The first build compiles RocksDB: some 25 minutes on two cores. After that a build takes minutes, then seconds.
TEXT
}

# Installs what is missing and nothing else; silent and quick when all is there. Arguments: more packages.
setup() {
    export PATH="${CARGO_HOME:-$HOME/.cargo}/bin:$PATH"
    command -v cargo >/dev/null || die "cargo is missing; install it from https://rustup.rs and run this again"
    local missing=() package
    if command -v dpkg-query >/dev/null; then
        for package in "${PACKAGES[@]}" "$@"; do
            dpkg-query -W -f '${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || missing+=("$package")
        done
    else
        say "not a Debian: make sure that these are installed: ${PACKAGES[*]} $*"
    fi
    if ((${#missing[@]})); then
        local root=()
        [[ $EUID -eq 0 ]] || root=(sudo)
        say "installing Debian packages (about a minute): ${missing[*]}"
        "${root[@]}" apt-get update -qq >&2
        "${root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
            "${missing[@]}" >&2
    fi
    # Compilers found through here are ccache's: RocksDB in a second clone takes a minute instead of half an hour.
    if [[ -d /usr/lib/ccache ]]; then export PATH="/usr/lib/ccache:$PATH"; fi
}

# Says how long it will be, by whether RocksDB has been compiled into this target directory.
announce() {
    if compgen -G "$TARGET/debug/build/librocksdb-sys-*/out/librocksdb.a" >/dev/null; then
        say "$1"
    else
        say "$1; the first time this compiles RocksDB: some 25 minutes on two cores, a few with a filled ccache"
    fi
}

# Binaries and all tests, in one build: tests want more features of a few foreign crates, and binaries that were built without
# those would have each of our own crates compiled twice. With bugs that a process can be told to have (TIDEMARK_MUTANT), so
# that the mutants need no build of their own; tests/mutants/src/binaries.rs gives the same arguments.
TESTS=(--locked --workspace --features mutants)
build_tests() {
    announce "building binaries and tests"
    cargo build "${TESTS[@]}" --bins --tests
}

build() {
    setup "$@"
    announce "building the workspace"
    # Always the whole workspace: a part of it would resolve other features and compile RocksDB again.
    cargo build --locked --workspace --bins
}

run_demo() {
    build
    say "demo: two regions, three servers each"
    exec "$TARGET/debug/tidemark-demo" "$@"
}

# The rig installs what it needs only where it may; it names what is missing itself.
run_nemesis() {
    local packages=("${NEMESIS_PACKAGES[@]}") argument
    for argument in "$@"; do
        [[ $argument != --without-root ]] || packages=(faketime)
    done
    build "${packages[@]}"
    exec "$TARGET/debug/tidemark-nemesis" "$@"
}

run_link() {
    setup iproute2 iptables util-linux procps
    say "building with the release profile (the first time many minutes): what is measured is the product as it is used"
    cargo build --locked --release --workspace --bins
    exec "$TARGET/release/tidemark-link" "$@"
}

# With the release profile, which compiles everything but RocksDB once more: ccache has that from the other profile.
run_compare() {
    local packages=(util-linux)
    # Peers from Maven and their Java clients. Cassandra 5.0 runs with Java 11 or 17 only: under another it is skipped.
    if [[ "$*" != *--peer* || "$*" =~ questdb|hbase|cassandra ]]; then
        packages+=(maven)
        if ! command -v javac >/dev/null; then
            if apt-cache show openjdk-17-jdk-headless >/dev/null 2>&1; then
                packages+=(openjdk-17-jdk-headless)
            else
                packages+=(default-jdk-headless)
            fi
        fi
    fi
    setup "${packages[@]}"
    say "building with the release profile (the first time many minutes), for a comparison that is fair to ourselves"
    cargo build --locked --release --workspace --bins
    say "compare: no other load on this machine, please"
    exec "$TARGET/release/tidemark-compare" --packages "$TARGET/compare" "$@"
}

run_mutants() {
    local arguments=() argument packages=("${NEMESIS_PACKAGES[@]}")
    for argument in "$@"; do
        if [[ $argument == --without-root ]]; then
            export TIDEMARK_WITHOUT_ROOT=1
            packages=()
        else
            arguments+=("$argument")
        fi
    done
    setup "${packages[@]}"
    build_tests
    say "mutants: the tests against planted bugs"
    exec "$TARGET/debug/tidemark-mutants" "${arguments[@]}"
}

# A seed is the same run in both builds; the release build needs less CPU for it and many minutes to be made.
run_simulation() {
    if [[ "${1:-}" == --release ]]; then
        shift
        setup
        say "building with the release profile (the first time many minutes)"
        cargo build --locked --release --workspace --bins
        exec "$TARGET/release/tidemark-simulate" "$@"
    fi
    build
    exec "$TARGET/debug/tidemark-simulate" "$@"
}

# The test that runs pinned and fresh seeds of the simulation.
SEEDS=seeds_are_clean
run_tests() {
    if [[ ${1:-} == --without-root ]]; then
        say "without root: what needs it is left out, and says so"
        export TIDEMARK_WITHOUT_ROOT=1
        setup
    else
        setup "${NEMESIS_PACKAGES[@]}"
    fi
    local tool
    # rustup's minimal profile has neither.
    for tool in fmt clippy; do
        cargo "$tool" --version >/dev/null 2>&1 || rustup component add "${tool/fmt/rustfmt}" >&2
    done
    say "formatting (seconds)"
    cargo fmt --all --check || die "the code is not formatted: run ./x fmt"
    say "tidy (seconds)"
    cargo test --locked --package tidemark-tidy >&2
    announce "clippy over the workspace"
    cargo clippy --locked --workspace --all-targets -- --deny warnings
    # Tests start the real binaries; `cargo test` alone would build a binary only for its own package's tests.
    build_tests
    say "all tests (minutes)"
    local log beside failed=0
    log="$(mktemp)"
    beside="$(mktemp)"
    # Expanded now: `log` is local and gone when the script exits.
    # shellcheck disable=SC2064
    trap "rm -f '$log' '$beside'" EXIT
    # Fresh seeds need CPU and wait for nothing; half of the other tests mostly wait for clusters. Beside those, behind everybody else,
    # seeds cost hardly any time. (A shell has its background jobs ignore ^C; this one is to end with it.)
    env --default-signal=INT nice -n 19 cargo test "${TESTS[@]}" --test seeds "$SEEDS" >"$beside" 2>&1 &
    # For the same reason four at a time: with two, as many as there are cores here, a core would be idle.
    RUST_TEST_THREADS="${RUST_TEST_THREADS:-4}" cargo test "${TESTS[@]}" --no-fail-fast -- --skip "$SEEDS" | tee "$log" || failed=1
    wait $! || failed=1
    tee -a "$log" <"$beside"
    say "mutants: the same tests against planted bugs (some two minutes)"
    "$TARGET/debug/tidemark-mutants" | tee -a "$log" || failed=1
    totals "$log" "$failed"
}

# Only our own crates are built again, with coverage (tests/decoders/with-coverage): cargo keeps what a workspace wrapper has
# built apart from the rest. Everything foreign, RocksDB above all, is there already.
run_fuzz() {
    local target="${1:-all}" seconds=60 targets=()
    [[ $# -eq 0 ]] || shift
    if [[ "$target" == --seconds ]]; then set -- --seconds "$@"; target=all; fi
    if [[ "$target" == all ]]; then
        # The identity file's decoder is serde_json's and not among the fuzzer's.
        mapfile -t targets < <(basename -a tests/decoders/corpus/* | grep -vx identity)
    else
        [[ -d "tests/decoders/corpus/$target" ]] ||
            die "fuzz needs a target, or all: $(basename -a tests/decoders/corpus/* | xargs)"
        targets=("$target")
    fi
    if [[ "${1:-}" == --seconds && "${2:-}" =~ ^[0-9]+$ && $# -eq 2 ]]; then seconds="$2"; elif [[ $# -gt 0 ]]; then
        die "fuzz [TARGET] --seconds N"
    fi
    setup
    announce "building the fuzzer (our own crates once more)"
    RUSTC_WORKSPACE_WRAPPER="$PWD/tests/decoders/with-coverage" \
        cargo build --locked --workspace --bin tidemark-fuzz --features tidemark-decoders/fuzzing
    local broken=()
    for target in "${targets[@]}"; do
        fuzz_one "$target" "$seconds" || broken+=("$target")
    done
    ((${#broken[@]} == 0)) || die "broken: ${broken[*]}; what breaks them is in $TARGET/fuzz/artifacts"
    say "${#targets[@]} targets, $seconds s each: nothing broke"
}

fuzz_one() {
    local target="$1" seconds="$2" corpus="$TARGET/fuzz/corpus/$1" artifacts="$TARGET/fuzz/artifacts/$1"
    mkdir -p "$corpus" "$artifacts"
    say "$target for $seconds s; what is found stays in $corpus, what breaks it in $artifacts"
    TIDEMARK_FUZZ_TARGET="$target" "$TARGET/debug/tidemark-fuzz" "$corpus" "tests/decoders/corpus/$target" \
        -max_total_time="$seconds" -max_len=65536 -timeout=20 -rss_limit_mb=2048 -print_final_stats=1 \
        -artifact_prefix="$artifacts/"
}

# The last line: sums cargo's `test result:` lines and the mutants' last line. A test binary that died without one, or a build that broke, counts
# as a failure, so that the last line never looks better than the exit code.
totals() {
    awk -v broken="$2" '
        /^[0-9]+ passed, [0-9]+ failed$/ { passed += $1; failed += $3 }
        /^test result:/ { for (i = 2; i <= NF; i++) { if ($i ~ /^passed/) passed += $(i-1); if ($i ~ /^failed/) failed += $(i-1) } }
        END {
            if (broken && !failed) failed = 1
            printf "%d passed, %d failed\n", passed, failed
            exit (failed || !passed) ? 1 : 0
        }' "$1"
}

verb="${1:-help}"
[[ $# -eq 0 ]] || shift
case "$verb" in
    demo) run_demo "$@" ;;
    nemesis) run_nemesis "$@" ;;
    link) run_link "$@" ;;
    mutants) run_mutants "$@" ;;
    compare) run_compare "$@" ;;
    simulate) run_simulation "$@" ;;
    test) run_tests "$@" ;;
    fuzz) run_fuzz "$@" ;;
    build) build ;;
    fmt) setup; cargo fmt --all ;;
    help | --help | -h) help ;;
    *) help >&2; die "there is no verb '$verb'" ;;
esac
