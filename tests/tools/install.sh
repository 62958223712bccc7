# The part of ./x that installs what a build or a check needs: Debian packages, RocksDB and other programs.
# It runs in the root of the repository, and keeps its downloads in $CACHE.

# Must be the version that librocksdb-sys bundles, because the bindings are generated from the bundled headers.
ROCKSDB_VERSION=11.8.1
CARGO_CONFIG=.cargo/config.toml
CARGO_CONFIG_HEADER="# Written by ./x so that plain cargo links the same prebuilt RocksDB."
NEXTEST_VERSION=0.9.132
# For `./x dist` and `./x interop helm`, unless helm is on the PATH.
HELM_VERSION=4.2.0
# For `./x interop helm::clusters`.
KUBERNETES_PACKAGES=(kubernetes-{server,node,client}=1.34.3 etcd=3.4.16 coredns=1.8.4)
# For `./x interop grpcurl`, unless it is on the PATH.
GRPCURL_VERSION=1.9.3
# For `./x interop s3`, unless weed is on the PATH.
SEAWEEDFS_VERSION=4.18
# For `./x interop azure pipeline archive`. The date pins its dependencies, whose later versions reject Debian 12's
# Node.js.
AZURITE_VERSION=3.34.0
AZURITE_DATE=2025-04-01
# For `./x interop sql`.
JDBC_VERSION=42.7.15
NODE_PG_VERSION=8.23.1
# For bindgen and the compression libraries.
BUILD_PACKAGES=(clang libclang-dev g++ make pkg-config)
# For librdkafka, which tidemark-kafka and therefore every build of the whole workspace compiles.
KAFKA_PACKAGES=(libssl-dev zlib1g-dev)
# For fault injection: network namespaces, partitions and power loss.
NEMESIS_PACKAGES=(iproute2 iptables xfsprogs util-linux procps)

# Installs those of the given Debian packages that are missing.
install_packages() {
    local missing=() package sudo=()
    if is_macos; then
        xcode-select -p >/dev/null 2>&1 || die "the compilers are missing; run: xcode-select --install"
        return
    elif ! command -v dpkg-query >/dev/null; then
        say "this is not Debian: make sure that the equivalents of these packages are installed: $*"
        return
    fi
    for package in "$@"; do
        dpkg-query -W -f '${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || missing+=("$package")
    done
    ((${#missing[@]})) || return 0
    if [[ $EUID -ne 0 ]]; then
        command -v sudo >/dev/null || die "ask an administrator to run: apt-get install ${missing[*]}"
        sudo=(sudo)
    fi
    say "installing Debian packages: ${missing[*]}"
    "${sudo[@]}" apt-get update -qq >&2
    "${sudo[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >&2
}

create_venv() {
    python3 -c 'import ensurepip' 2>/dev/null || install_packages python3 python3-venv
    python3 -m venv --clear "$1" >&2
}

# Installs the files that tests/tools/prebuilt.lock pins for NAME=VERSION into a directory.
install_pinned() {
    local venv status=0
    venv="$(mktemp -d)"
    create_venv "$venv" &&
        "$venv/bin/python" -m pip install --quiet --disable-pip-version-check --only-binary :all: \
            --require-hashes --requirement tests/tools/requirements.txt &&
        "$venv/bin/python" tests/tools/prebuilt.py "$1" linux-64 "$2" || status=1
    rm -rf "$venv"
    return "$status"
}

# Installs NAME=VERSION from conda-forge into a directory: with the user's conda, which knows their mirrors, or else
# from the pinned files. Fails if neither is possible.
conda_install() {
    local conda
    if conda="$(type -P micromamba || type -P mamba || type -P conda)"; then
        say "downloading $1 from conda-forge into $2"
        "$conda" create -y -q -p "$2" --override-channels -c conda-forge "$1" >&2 && return
        rm -rf "$2"
    fi
    [[ $OSTYPE-$HOSTTYPE == linux-gnu-x86_64 ]] && grep -q "^$1 " tests/tools/prebuilt.lock || return 1
    say "downloading the pinned build of $1 from conda-forge into $2"
    # The files do not depend on their directory, so an interrupted download can be kept out of sight.
    rm -rf "$2" "$2.partial"
    install_pinned "$1" "$2.partial" >&2 && mv "$2.partial" "$2" && return
    say "the download failed for the reason above; the next run tries it again"
    return 1
}

has_rocksdb() { compgen -G "$1/librocksdb.*$ROCKSDB_VERSION*" >/dev/null; }

# Prints the directory of a prebuilt RocksDB, downloading it if necessary. Prints nothing if there is none.
find_rocksdb() {
    local prefix="$CACHE/rocksdb-$ROCKSDB_VERSION" dir
    if [[ -n "${ROCKSDB_LIB_DIR:-}" ]]; then
        dir="$(absolute "$ROCKSDB_LIB_DIR")"
        has_rocksdb "$dir" || die "$dir has no shared RocksDB $ROCKSDB_VERSION; correct or unset ROCKSDB_LIB_DIR"
        echo "$dir"
        return
    fi
    # The previous choice comes first, because another directory would rebuild everything.
    for dir in "$(sed -n 's/^ROCKSDB_LIB_DIR = "\(.*\)"$/\1/p' "$CARGO_CONFIG" 2>/dev/null)" "$prefix/lib"; do
        if [[ -n "$dir" ]] && has_rocksdb "$dir"; then echo "$dir" && return; fi
    done
    if conda_install "rocksdb=$ROCKSDB_VERSION" "$prefix" && has_rocksdb "$prefix/lib"; then echo "$prefix/lib"; fi
}

is_our_cargo_config() { [[ ! -e "$CARGO_CONFIG" || "$(head -n 1 "$CARGO_CONFIG")" == "$CARGO_CONFIG_HEADER" ]]; }

# Sets ROCKSDB_LIB_DIR and the run-time search path of the binaries, or prepares to compile RocksDB.
select_rocksdb() {
    local dir=
    [[ "${ROCKSDB_COMPILE:-}" =~ ^(1|true)$ ]] || dir="$(find_rocksdb)"
    if [[ -z "$dir" ]]; then
        say "RocksDB: compiled from source, about 25 minutes on two cores the first time; see ./x help to avoid it"
        unset ROCKSDB_LIB_DIR
        if is_our_cargo_config; then rm -f "$CARGO_CONFIG"; fi
        # ccache shares the compilation between profiles and clones.
        (install_packages ccache) || say "continuing without ccache"
        if [[ -d /usr/lib/ccache ]]; then export PATH="/usr/lib/ccache:$PATH"; fi
        return
    fi
    say "RocksDB: prebuilt $ROCKSDB_VERSION in $dir"
    export ROCKSDB_LIB_DIR="$dir"
    # Installed binaries find the library in the first directory; see run_install.
    local rpath="-Clink-arg=-Wl,-rpath,\$ORIGIN/../lib/tidemark:$dir"
    if is_macos; then rpath="-Clink-arg=-Wl,-rpath,@loader_path/../lib/tidemark,-rpath,$dir"; fi
    local config="$CARGO_CONFIG_HEADER
[env]
ROCKSDB_LIB_DIR = \"$dir\"
PROPTEST_RNG_SEED = \"1\"

[build]
rustdocflags = ['$rpath']

[target.'cfg(unix)']
rustflags = ['$rpath']"
    if is_our_cargo_config; then
        mkdir -p .cargo
        echo "$config" >"$CARGO_CONFIG"
    elif ! grep -qF -- "$rpath" "$CARGO_CONFIG"; then
        die "$CARGO_CONFIG is your own; merge these settings into it:"$'\n'"${config#*$'\n'}"
    fi
    # Cargo ignores the configured flags when these variables are set, and it splits them at spaces.
    local flags
    for flags in RUSTFLAGS RUSTDOCFLAGS; do
        [[ -n "${!flags+set}" && "${!flags}" != *"$rpath"* ]] || continue
        [[ $dir != *" "* ]] || die "unset $flags, or move RocksDB to a path without spaces"
        export "$flags=${!flags} $rpath"
    done
}

find_cargo() {
    export PATH="${CARGO_HOME:-$HOME/.cargo}/bin:$PATH"
    command -v cargo >/dev/null || die "cargo is missing; install it from https://rustup.rs and run this again"
    if ! cargo --version >/dev/null 2>&1 && ! rustup toolchain install >&2; then
        RUSTUP_TOOLCHAIN="$(rustup default | cut -d ' ' -f 1)"
        export RUSTUP_TOOLCHAIN
        say "cannot install the compiler in rust-toolchain.toml; using $RUSTUP_TOOLCHAIN"
    fi
}

# Prepares a build. Arguments: additional Debian packages.
setup() {
    find_cargo
    install_packages "${BUILD_PACKAGES[@]}" "$@"
    select_rocksdb
}

# Like setup, for a build that includes tidemark-kafka.
setup_with_kafka() { setup "${KAFKA_PACKAGES[@]}" "$@"; }

# Only root can use the nemesis's tools, so other users are not asked to install them. Anyone can fake a clock.
setup_for_faults() {
    require_linux
    if [[ $EUID -eq 0 ]]; then setup_with_kafka faketime "${NEMESIS_PACKAGES[@]}"; else setup_with_kafka faketime; fi
}

# rustup's minimal profile has neither rustfmt nor clippy.
install_linters() {
    cargo fmt --version >/dev/null 2>&1 || rustup component add rustfmt >&2
    cargo clippy --version >/dev/null 2>&1 || rustup component add clippy >&2
}

install_nextest() {
    local prefix="$CACHE/nextest-$NEXTEST_VERSION"
    export PATH="$prefix/bin:$PATH"
    [[ -x "$prefix/bin/cargo-nextest" ]] || conda_install "cargo-nextest=$NEXTEST_VERSION" "$prefix" ||
        cargo install --locked --root "$prefix" "cargo-nextest@$NEXTEST_VERSION"
}

# Arguments: a program that Debian lacks, its package in conda-forge, and the version.
install_program() {
    local prefix="$CACHE/$2-$3"
    export PATH="$PATH:$prefix/bin"
    command -v "$1" >/dev/null || conda_install "$2=$3" "$prefix" ||
        die "Debian has no $2; install $1 or micromamba, and run this again"
}

install_kubernetes() {
    local package
    for package in "${KUBERNETES_PACKAGES[@]}"; do
        PATH="$CACHE/${package/=/-}/bin:$PATH"
        [[ -d ${PATH%%:*} ]] || conda_install "$package" "$CACHE/${package/=/-}" ||
            die "Debian has no $package; install micromamba, and run this again"
    done
}

install_azurite() {
    local prefix="$CACHE/azurite-$AZURITE_VERSION"
    export TIDEMARK_TEST_AZURITE="$prefix/node_modules/.bin/azurite-blob"
    command -v npm >/dev/null || install_packages nodejs npm
    if [[ -e $TIDEMARK_TEST_AZURITE ]]; then return; fi
    say "downloading Azurite $AZURITE_VERSION with npm into $prefix"
    rm -rf "$prefix" "$prefix.partial"
    npm install --prefix "$prefix.partial" --before "$AZURITE_DATE" --ignore-scripts --no-audit --no-fund \
        --loglevel error "azurite@$AZURITE_VERSION" >&2 || die "npm could not download Azurite"
    mv "$prefix.partial" "$prefix"
}

# Installs a JDK and Maven unless they are on the PATH. Kafka, Spark and Cassandra all run on Java 17.
install_java() {
    if ! command -v javac >/dev/null; then
        if apt-cache show openjdk-17-jdk-headless >/dev/null 2>&1; then
            install_packages openjdk-17-jdk-headless
        else
            install_packages default-jdk-headless
        fi
    fi
    command -v mvn >/dev/null || install_packages maven
}

install_kafka_broker() {
    export TIDEMARK_TEST_KAFKA="$CACHE/kafka"
    install_jars tests/interop/pom.xml "$TIDEMARK_TEST_KAFKA"
}

install_mirror_maker() {
    export TIDEMARK_TEST_MIRROR_MAKER="$CACHE/mirror-maker"
    install_jars tests/interop/mirror-maker.xml "$TIDEMARK_TEST_MIRROR_MAKER"
}

# Downloads the jars of a POM into a directory. The copy of the POM is written last and marks a complete download.
# Further arguments go to Maven.
install_jars() {
    local pom="$1" dir="$2"
    install_java
    if cmp -s "$pom" "$dir/pom.xml"; then return; fi
    say "downloading the jars of $pom with Maven into $dir"
    rm -rf "$dir"
    mvn --batch-mode --quiet --file "$pom" "${@:3}" dependency:copy-dependencies -DincludeScope=runtime \
        -DoutputDirectory="$dir" >&2 || die "Maven could not download the jars of $pom"
    cp "$pom" "$dir/pom.xml"
}

install_delta() {
    export TIDEMARK_TEST_DELTA="$CACHE/delta"
    install_jars tests/interop/archive/pom.xml "$TIDEMARK_TEST_DELTA"
}

install_sql_drivers() {
    install_java
    export TIDEMARK_TEST_JDBC="$CACHE/jdbc/postgresql-$JDBC_VERSION.jar"
    [[ -e $TIDEMARK_TEST_JDBC ]] || mvn --batch-mode --quiet dependency:copy -DoutputDirectory="$CACHE/jdbc" \
        -Dartifact="org.postgresql:postgresql:$JDBC_VERSION" >&2 || die "Maven could not download the JDBC driver"
    command -v npm >/dev/null || install_packages npm
    export TIDEMARK_TEST_NODE_MODULES="$CACHE/node/node_modules"
    npm install --silent --prefix "$CACHE/node" "pg@$NODE_PG_VERSION" >&2 || die "npm could not download node-postgres"
}

# Each test downloads the jars that it needs.
prepare_hbase() {
    install_java
    export TIDEMARK_TEST_HBASE="$CACHE/hbase"
}

# HBase 1.1.2 and 2.1.3 do not start on a later Java, and Debian has no earlier one.
install_java_8() {
    local prefix="$CACHE/openjdk-8"
    export TIDEMARK_TEST_JAVA_8="${TIDEMARK_TEST_JAVA_8:-$prefix/bin/java}"
    [[ -x $TIDEMARK_TEST_JAVA_8 ]] || conda_install openjdk=8 "$prefix" ||
        die "the old HBase servers need Java 8; install micromamba, or set TIDEMARK_TEST_JAVA_8 to its java"
}

# Creates a virtual environment with the pinned packages, and installs client/python into it as a user would.
# A suffix selects another environment and its requirements.
install_python() {
    local dir="$CACHE/python${1:-}" requirements="tests/interop/requirements${1:-}.txt"
    export TIDEMARK_TEST_PYTHON="$dir/bin/python"
    "$TIDEMARK_TEST_PYTHON" -c 'import pip' 2>/dev/null || create_venv "$dir"
    local pip=("$TIDEMARK_TEST_PYTHON" -m pip install --quiet --disable-pip-version-check)
    say "installing $requirements and client/python into $dir"
    "${pip[@]}" --requirement "$requirements" >&2 || die "pip failed; the pinned packages need Python 3.11 or later"
    # setuptools would package the files of an earlier build, even those whose source has been deleted.
    rm -rf client/python/build
    "${pip[@]}" ./client/python >&2
}
