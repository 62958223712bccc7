# The part of ./x that installs what a build or a check needs: Debian packages, RocksDB and other programs.
# It runs in the root of the repository, and keeps its downloads in $CACHE.

# Must be the version that librocksdb-sys bundles, because the bindings are generated from the bundled headers.
ROCKSDB_VERSION=11.8.1
CARGO_CONFIG=.cargo/config.toml
CARGO_CONFIG_HEADER="# Written by ./x so that plain cargo links the same prebuilt RocksDB."
NEXTEST_VERSION=0.9.132
# The languages of the tests. The go.mod files name the version of Go, and .python-version names that of Python: it is
# 3.14 until connectorx, which `./x interop sql` tests, has a build for 3.15.
JAVA_VERSION=25
MAVEN_VERSION=3.10.3
NODE_VERSION=26
GCC_VERSION=16
# The tests of client/python need no connectorx, so they run on the latest Python.
PACKAGE_PYTHON_VERSION=3.15
# Spark 3.5 supports no later Python.
SPARK3_PYTHON_VERSION=3.11
# For `./x dist` and `./x interop helm`, unless helm is on the PATH.
HELM_VERSION=4.2.0
# For `./x interop helm::clusters`.
KUBERNETES_PACKAGES=(kubernetes-{server,node,client}=1.34.3 etcd=3.4.16 coredns=1.8.4)
# For `./x interop grpcurl`, unless it is on the PATH.
GRPCURL_VERSION=1.9.3
# For `./x interop s3`, unless weed is on the PATH.
SEAWEEDFS_VERSION=4.18
# For `./x interop azure pipeline archive`.
AZURITE_VERSION=3.38.0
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

has_debian_package() {
    command -v apt-cache >/dev/null || return 1
    # A new container has no package lists yet.
    if ((EUID == 0)) && ! apt-cache show "$1" >/dev/null 2>&1; then apt-get update -qq >&2; fi
    apt-cache show "$1" 2>/dev/null | grep -xF "Package: $1" >/dev/null
}

# Succeeds if the first version that a command prints is at least the given one. Arguments: the version, the command.
is_at_least() {
    local printed
    printed="$("${@:2}" 2>/dev/null)" && [[ $printed =~ [0-9]+(\.[0-9]+)* ]] &&
        printf '%s\n' "$1" "${BASH_REMATCH[0]}" | sort -C -V
}

# Prints the directory of NAME=VERSION from conda-forge, which it downloads unless the directory has the given file.
conda_prefix() {
    local prefix="$CACHE/${1/=/-}"
    [[ -e $prefix/$2 ]] || conda_install "$1" "$prefix" ||
        die "install ${1/=/ } or micromamba, and run this again"
    echo "$prefix"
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
    install_c23_compiler
}

# The nemesis compiles its fsync shim as C23. A downloaded compiler stays off the PATH, where cargo would link with it.
install_c23_compiler() {
    if "${TIDEMARK_TEST_CC:-cc}" -std=c23 -E -x c /dev/null >/dev/null 2>&1; then return; fi
    TIDEMARK_TEST_CC="$(conda_prefix "gcc=$GCC_VERSION" bin/gcc)/bin/gcc" || exit
    export TIDEMARK_TEST_CC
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

install_node() {
    local prefix
    if is_at_least "$NODE_VERSION" node --version && command -v npm >/dev/null; then return; fi
    prefix="$(conda_prefix "nodejs=$NODE_VERSION" bin/npm)" || exit
    PATH="$prefix/bin:$PATH"
}

require_go() {
    local version
    version="$(sed -n 's/^go //p' tests/interop/tests/all/hbase/go/go.mod)"
    is_at_least "$version" go version || die "install Go $version or later, and run this again"
}

install_azurite() {
    local prefix="$CACHE/azurite-$AZURITE_VERSION"
    export TIDEMARK_TEST_AZURITE="$prefix/node_modules/.bin/azurite-blob"
    install_node
    if [[ -e $TIDEMARK_TEST_AZURITE ]]; then return; fi
    say "downloading Azurite $AZURITE_VERSION with npm into $prefix"
    rm -rf "$prefix" "$prefix.partial"
    npm install --prefix "$prefix.partial" --ignore-scripts --no-audit --no-fund \
        --loglevel error "azurite@$AZURITE_VERSION" >&2 || die "npm could not download Azurite"
    mv "$prefix.partial" "$prefix"
}

# Prints the home directory of a JDK of the given version: that on the PATH, Debian's, or conda-forge's.
find_jdk() {
    local home package="openjdk-$1-jdk-headless"
    home="$(java -XshowSettings:properties -version 2>&1 | sed -n 's/^ *java.home = //p')" || home=
    for home in "${JAVA_HOME:-}" "$home" /usr/lib/jvm/*; do
        if [[ -x $home/bin/javac ]] && grep -qs "^JAVA_VERSION=\"$1[.\"]" "$home/release"; then
            echo "$home"
            return
        fi
    done
    if [[ ! -e $CACHE/openjdk-$1 ]] && has_debian_package "$package"; then
        install_packages "$package" && echo "/usr/lib/jvm/java-$1-openjdk-$(dpkg --print-architecture)"
    else
        home="$(conda_prefix "openjdk=$1" lib/jvm/bin/javac)" && echo "$home/lib/jvm"
    fi
}

# Selects a version of Java for the programs that ./x starts from now on. Spark and Maven read JAVA_HOME.
select_java() {
    JAVA_HOME="$(find_jdk "$1")" || exit
    export JAVA_HOME PATH="$JAVA_HOME/bin:$PATH"
}

install_java() {
    select_java "$JAVA_VERSION"
    install_maven
}

# Spark 3.5, Cassandra 5.0 and the Hadoop libraries of HBase 2 do not run on the current Java.
install_java_17() {
    TIDEMARK_TEST_JAVA_17_HOME="$(find_jdk 17)" || exit
    export TIDEMARK_TEST_JAVA_17_HOME
}

# An older Maven, such as Debian's, only downloads the current one.
install_maven() {
    local prefix="$CACHE/apache-maven-$MAVEN_VERSION"
    if is_at_least "${MAVEN_VERSION%.*}" mvn --batch-mode --quiet --version; then return; fi
    if [[ ! -e $prefix ]]; then
        command -v mvn >/dev/null || install_packages maven
        say "downloading Maven $MAVEN_VERSION into $prefix"
        mvn --batch-mode --quiet dependency:copy -DoutputDirectory="$prefix.partial" \
            -Dartifact="org.apache.maven:apache-maven:$MAVEN_VERSION:tar.gz:bin" >&2 &&
            tar -xzf "$prefix.partial"/*.tar.gz -C "$prefix.partial" && mv "$prefix.partial/${prefix##*/}" "$prefix" ||
            die "install Maven ${MAVEN_VERSION%.*}, and run this again"
        rm -rf "$prefix.partial"
    fi
    PATH="$prefix/bin:$PATH"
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
    install_node
    export TIDEMARK_TEST_NODE_MODULES="$CACHE/node/node_modules"
    npm install --silent --prefix "$CACHE/node" "pg@$NODE_PG_VERSION" >&2 || die "npm could not download node-postgres"
}

# Each test downloads the jars that it needs.
prepare_hbase() {
    install_java
    install_java_17
    export TIDEMARK_TEST_HBASE="$CACHE/hbase"
}

# HBase 1.1.2 and 2.1.3 do not start on a later Java, and Debian has no earlier one.
install_java_8() {
    local prefix="$CACHE/openjdk-8"
    export TIDEMARK_TEST_JAVA_8="${TIDEMARK_TEST_JAVA_8:-$prefix/bin/java}"
    [[ -x $TIDEMARK_TEST_JAVA_8 ]] || conda_install openjdk=8 "$prefix" ||
        die "the old HBase servers need Java 8; install micromamba, or set TIDEMARK_TEST_JAVA_8 to its java"
}

# Succeeds if a command is the given version of Python, and has a module. Arguments: the command, version and module.
is_python() { [[ "$("$1" -c "import $3, sys; print('%d.%d' % sys.version_info[:2])" 2>/dev/null)" == "$2" ]]; }

# Prints the path of a Python of the given version: one on the PATH, Debian's, or conda-forge's.
find_python() {
    local python
    while read -r python; do
        if is_python "$python" "$1" ensurepip; then echo "$python" && return; fi
    done < <(type -ap "python$1" python3)
    if [[ ! -e $CACHE/python-$1 ]] && has_debian_package "python$1-venv"; then
        install_packages "python$1-venv" && echo "/usr/bin/python$1"
    else
        python="$(conda_prefix "python=$1" bin/python)" && echo "$python/bin/python"
    fi
}

# Creates a virtual environment with the pinned packages, and installs client/python into it as a user would.
# Optional arguments: a suffix, which selects another environment and its requirements, and its version of Python.
install_python() {
    local dir="$CACHE/python${1:-}" requirements="tests/interop/requirements${1:-}.txt" python
    local version="${2:-$(<.python-version)}"
    export TIDEMARK_TEST_PYTHON="$dir/bin/python"
    if ! is_python "$TIDEMARK_TEST_PYTHON" "$version" pip; then
        python="$(find_python "$version")" && "$python" -m venv --clear "$dir" >&2 ||
            die "cannot create an environment of Python $version in $dir"
    fi
    local pip=("$TIDEMARK_TEST_PYTHON" -m pip install --quiet --disable-pip-version-check)
    say "installing $requirements and client/python into $dir"
    "${pip[@]}" --requirement "$requirements" >&2 || die "pip could not install $requirements"
    # setuptools would package the files of an earlier build, even those whose source has been deleted.
    rm -rf client/python/build
    "${pip[@]}" ./client/python >&2
}

# Like install_python, for an environment with Spark 3.5. Only Spark gets Java 17; a Kafka broker takes the PATH's Java.
install_spark3() {
    install_java_17
    export JAVA_HOME="$TIDEMARK_TEST_JAVA_17_HOME"
    install_python "$1" "$SPARK3_PYTHON_VERSION"
}
