# Builds all packages on one machine, uses each on a machine of its kind, and publishes them when a
# version is tagged: git tag v1.2.3 && git push origin v1.2.3
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read
jobs:
  build:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make release
        env:
          SOURCE_URL: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: |
            dist
            build/release/notes.md

  try:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        machine: [ubuntu-latest, ubuntu-24.04-arm, macos-latest, macos-15-intel, windows-latest]
        python: ["3.14", "3.15"]
    runs-on: ${{ matrix.machine }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/download-artifact@v4
        with:
          name: packages
      - run: python tools/dev/release/smoke_test_install.py dist
      - run: python tools/dev/release/smoke_test_install.py dist/*-none-any.whl
        shell: bash

  try-musl:
    needs: build
    strategy:
      matrix:
        machine: [ubuntu-latest, ubuntu-24.04-arm]
    runs-on: ${{ matrix.machine }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: packages
      - run: docker run --rm --volume "$PWD:/work" --workdir /work python:3.15-alpine python tools/dev/release/smoke_test_install.py dist

  publish:
    if: github.ref_type == 'tag'
    needs: [try, try-musl]
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: packages
      - run: sha256sum --check SHA256SUMS
        working-directory: dist
      # Fails if the tag is not the version of the packages.
      - run: gh release create "$TAG" --repo "$GITHUB_REPOSITORY" --notes-file build/release/notes.md dist/clustrio-"${TAG#v}"* dist/SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
          TAG: ${{ github.ref_name }}

  # Needs a trusted publisher on PyPI; see tools/dev/release/README.md.
  pypi:
    needs: publish
    runs-on: ubuntu-latest
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: packages
      # PyPI only accepts packages.
      - run: rm dist/SHA256SUMS
      - uses: pypa/gh-action-pypi-publish@release/v1
