# For a tag such as v0.1.0: runs the tests, and drafts a GitHub release with the packages of etc/package, for Linux on
# x86-64. It publishes nothing to crates.io, PyPI or npm.
# This workflow has not run on GitHub yet. Only actionlint has checked it.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/tests.yml

  package:
    runs-on: ubuntu-24.04
    # The wheel, the npm package and the jar need at most the C library of this image.
    container: rust:1.95-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: etc/package
        env:
          DEBFULLNAME: ${{ vars.DEBFULLNAME }}
          DEBEMAIL: ${{ vars.DEBEMAIL }}
      - name: Check that the tag is the version
        run: test "v$(target/package/zkcells --version | cut -d' ' -f2)" = "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/package
          if-no-files-found: error

  release:
    needs: [tests, package]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: packages
      - run: |
          sha256sum zkcells zkcells_*.deb zkcells-*.whl zkcells-*.tgz zkcells-*.jar >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
