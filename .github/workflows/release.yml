# Drafts a release for a tag. CONTRIBUTING.md lists what to run before tagging.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        part: [rust, interop, upgrade, soak]
    container:
      image: rust:1.100.1-bookworm
      # The tests create network namespaces and mount file systems.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade test builds the previous release.
          fetch-depth: 0
          persist-credentials: false
      # The image has older languages or none. With micromamba, ./x installs Python, Java, Node.js and GCC itself.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/checkers/porcupine/go.mod
          cache: false
      - name: One part of the checks
        run: |
          git config --global --add safe.directory "$PWD"
          ./x test --release "${{ matrix.part }}"

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: The tag names the version
        run: grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: The release notes no longer say "unreleased"
        run: grep -xF "## ${GITHUB_REF_NAME#v}" CHANGELOG.md
      - name: The archive, its SBOM, the chart and the wheel
        run: ./x dist --sql
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist

  # The image is a file of the draft, so nothing is public before a maintainer has published that.
  image:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - name: Build the image from the archive
        run: |
          version="${GITHUB_REF_NAME#v}"
          echo "VERSION=$version" >>"$GITHUB_ENV"
          docker build --pull --file server/deploy/Dockerfile --tag "tidemark:$version" dist
          mkdir image
          docker save "tidemark:$version" | gzip >"image/tidemark-$version-image.tar.gz"
      - name: The SBOM of the image's Debian packages
        uses: anchore/sbom-action@v0
        with:
          image: tidemark:${{ env.VERSION }}
          output-file: image/tidemark-${{ env.VERSION }}-image.spdx.json
          upload-artifact: false
          upload-release-assets: false
      - uses: actions/upload-artifact@v4
        with:
          name: image
          path: image

  draft:
    needs: [test, build, image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v5
        with:
          merge-multiple: true
          pattern: "{dist,image}"
          path: dist
      - run: |
          (cd dist && sha256sum -- *-image.* >>SHA256SUMS && sha256sum --check SHA256SUMS)
          awk '/^## / { section++; next } section == 1' CHANGELOG.md >notes.md
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file notes.md dist/*
        env:
          GH_TOKEN: ${{ github.token }}
