# For a tag such as v0.4.0: runs the tests, and drafts a GitHub release with the packages of tools/packaging/package.
# It publishes nothing to crates.io, PyPI or npm.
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
    # The test of the packages needs mounts and namespaces.
    container:
      image: rust:1.100-bookworm
      options: --init --privileged
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/setup
      - run: tools/packaging/package
        env:
          ZKCELLS_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}
          DEBFULLNAME: ${{ vars.DEBFULLNAME }}
          DEBEMAIL: ${{ vars.DEBEMAIL }}
      - run: tools/packaging/check-packages
      - name: Check that the tag is the version
        run: test "v$(target/package/bin/linux-x86_64/zk --version | cut -d' ' -f2)" = "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: target/package/dist
          if-no-files-found: error

  release:
    needs: [tests, package]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: packages
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
