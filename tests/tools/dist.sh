# The part of ./x that builds and checks a release. It runs in the root of the repository.

RELEASE="$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)"
ARCHIVE="tidemark-$RELEASE-linux-x86_64"
DIST="$TARGET/dist"

# Puts NAME=VERSION from conda-forge on the PATH, unless NAME is there.
install_checker() {
    local prefix="$CACHE/${1/=/-}"
    export PATH="$PATH:$prefix/bin"
    command -v "${1%=*}" >/dev/null || conda_install "$1" "$prefix" || die "install ${1%=*}, and run this again"
}

# Runs the given checks of cargo-deny on all workspaces.
check_dependencies() {
    local manifest
    find_cargo
    install_checker cargo-deny=0.19.0
    for manifest in Cargo.toml "$SQL_MANIFEST" "$ARCHIVER_MANIFEST"; do
        cargo deny --locked --workspace --manifest-path "$manifest" check --config "$PWD/tests/tools/deny.toml" "$@"
    done
}

# Fails if a build would enable a feature for tests. Arguments: those of the build.
refuse_test_features() {
    local features
    features="$(cargo tree "$@" --edges normal --prefix none --format '{p} ,{f},')"
    if grep -E ',(testing|test-util|mutants),' <<<"$features" | sort -u; then
        die "a release would have the test features of the crates above; enable them only in [dev-dependencies]"
    fi
}

# Checks the licences, the features, the workflows, and that everything has one version.
check_release() {
    local file
    check_groups
    check_release_parts
    check_dependencies licenses sources
    refuse_test_features "${SHIPPED_BUILD[@]}"
    refuse_test_features --locked --manifest-path "$SQL_MANIFEST"
    refuse_test_features --locked --manifest-path "$ARCHIVER_MANIFEST"
    install_checker actionlint=1.7.12
    actionlint .github/workflows/*.yml
    for file in "$SQL_MANIFEST" "$ARCHIVER_MANIFEST" client/python/pyproject.toml \
        server/deploy/helm/tidemark/Chart.yaml; do
        if grep -E '^(version|appVersion)( =|:) ' "$file" | grep -vE " \"?$RELEASE\"?$"; then
            die "$file must have version $RELEASE"
        fi
    done
    grep -q "^## $RELEASE\b" CHANGELOG.md || die "CHANGELOG.md has no notes on $RELEASE"
}

# Replaces the libraries of an installation by the pinned ones in a directory, whose licences are known.
bundle_rocksdb() {
    local root="$1" pinned="$2" licenses="$1/share/doc/tidemark/licenses"
    rm -rf "$root/lib"
    mkdir -p "$root/lib/tidemark" "$licenses"
    ROCKSDB_LIB_DIR="$pinned/lib" copy_libraries "$root/bin/tidemarkd" "$root/lib/tidemark"
    strip --strip-unneeded "$root"/lib/tidemark/*
    # The binaries must not look for libraries in a directory of the machine that built them.
    patchelf --set-rpath '$ORIGIN/../lib/tidemark' "$root"/bin/*
    cp -r "$pinned/share/licenses" "$licenses/libraries"
    cp /usr/share/common-licenses/GPL-3 "$licenses/libraries/gcc-libs"
    cp "$(rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html" "$licenses/libraries/rust-std.html"
}

# Adds the completions, the deployment files, the documentation and the licences of the crates.
add_shared_files() {
    local share="$1/share" doc="$1/share/doc/tidemark" completion
    for completion in bash:bash-completion/completions/tidemark zsh:zsh/site-functions/_tidemark \
        fish:fish/vendor_completions.d/tidemark.fish; do
        "$1/bin/tidemark" completions "${completion%%:*}" | install -D -m 644 /dev/stdin "$share/${completion#*:}"
    done
    # They keep their paths, which the guides name.
    cp -r --parents LICENSE ./*.md docs server/deploy proto/tidemark/v1 client/{rust,python}/README.md "$doc"
    {
        python3 tests/tools/licenses.py "$doc/licenses/crates" Cargo.toml tidemark-{node,cli,kafka,hbase}
        python3 tests/tools/licenses.py "$doc/licenses/crates" "$ARCHIVER_MANIFEST" tidemark-archive
        [[ ! -e $1/bin/tidemark-sql ]] ||
            python3 tests/tools/licenses.py "$doc/licenses/crates" "$SQL_MANIFEST" tidemark-sql
    } | sort -u >"$doc/licenses/crates.tsv"
}

# Lists the crates of all lock files, which include those that only tests use, and the libraries of a conda directory.
write_sbom() {
    local work="$DIST/sbom"
    mkdir "$work"
    cp --parents Cargo.lock "${SQL_MANIFEST%.toml}.lock" "${ARCHIVER_MANIFEST%.toml}.lock" "$work"
    cp -r "$1/conda-meta" "$work"
    SYFT_CHECK_FOR_APP_UPDATE=false syft scan "dir:$work" \
        --override-default-catalogers rust-cargo-lock-cataloger,conda-meta-cataloger --select-catalogers -file \
        --source-name tidemark --source-version "$RELEASE" --output "spdx-json=$DIST/$ARCHIVE.spdx.json" >&2
    rm -rf "$work"
}

build_wheel() {
    local work="$DIST/wheel"
    create_venv "$work/venv"
    # A copy, so that no file of an earlier build is packaged.
    mkdir "$work/source"
    cp -r LICENSE client/python/{pyproject.toml,README.md,src} "$work/source"
    "$work/venv/bin/python" -m pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$DIST" \
        "$(realpath "$work/source")" >&2
    rm -rf "$work"
}

run_dist() {
    [[ $# -eq 0 || "$*" == --sql ]] || die "usage: ./x dist [--sql]"
    [[ $OSTYPE-$HOSTTYPE == linux-gnu-x86_64 ]] || die "./x dist needs x86-64 Linux; use ./x install"
    check_release
    grep -qF "\"$(rustc --version | cut -d ' ' -f 2)\"" rust-toolchain.toml ||
        die "a release needs the compiler in rust-toolchain.toml; run: rustup toolchain install"
    install_packages patchelf
    install_checker syft=1.44.0
    install_program helm kubernetes-helm "$HELM_VERSION"
    rm -rf "$DIST"
    local root
    root="$(realpath -m "$DIST/$ARCHIVE")"
    PATH="$PATH:$root/bin" ./x install --prefix "$root" --kafka --hbase --archive "$@"
    install_pinned "rocksdb=$ROCKSDB_VERSION" "$DIST/rocksdb" >&2
    bundle_rocksdb "$root" "$DIST/rocksdb"
    write_sbom "$DIST/rocksdb"
    add_shared_files "$root"
    (cd "$root" && find bin lib share -type f -print0 | sort -z | xargs -0 sha256sum >../SHA256SUMS)
    mv "$DIST/SHA256SUMS" "$root/share/doc/tidemark"
    tar --create --gzip --sort=name --owner=0 --group=0 --mode=go=u,go-w --file "$root.tar.gz" -C "$DIST" "$ARCHIVE"
    rm -rf "$root" "$DIST/rocksdb"
    build_wheel
    helm package server/deploy/helm/tidemark --destination "$DIST" >&2
    (cd "$DIST" && sha256sum -- *.tar.gz *.spdx.json *.tgz *.whl >SHA256SUMS)
    printf '%s\n' "$DIST"/*
}

# Unpacks the archive in a new, minimal Debian, and follows the tour and the guides there.
check_archive() {
    local root status=0
    ./x dist || return
    root="$(mktemp -d)"
    printf '#!/bin/sh\nexec unshare --mount-proc --root=%s --wd=/root %s "$@"\n' "$root" \
        "/usr/bin/env -u LD_LIBRARY_PATH -u TMPDIR PATH=/usr/local/bin:/usr/bin XDG_CONFIG_HOME=/root bash" \
        | install /dev/stdin "$root/enter"
    # tidemark-kafka uses the system's OpenSSL, which gets security updates.
    debootstrap --variant=minbase --include=libssl3 bookworm "$root" >/dev/null &&
        tar --extract --file "$DIST/$ARCHIVE.tar.gz" --strip-components=1 -C "$root/usr/local" &&
        "$root/enter" -ec 'cd /usr/local; sha256sum --check --quiet share/doc/tidemark/SHA256SUMS
            for program in bin/*; do "$program" --version; done' &&
        TIDEMARK_TEST_SHELL="$root/enter" run_integration_tests tour:: || status=1
    rm -rf --one-file-system "$root"
    return "$status"
}
