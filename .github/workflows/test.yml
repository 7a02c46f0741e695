# Everything that must pass before a change is merged; see .ci/run.
name: test
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        mode: [quick, sim, server, tools, sanitized]
    runs-on: ubuntu-latest
    # Debian 12 with git, Python and a C compiler; .ci/run installs the rest.
    container: python:3.14-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 2
      - uses: actions/setup-node@v4
        with:
          node-version: "26"
      - run: git config --system --add safe.directory '*'
      # micromamba installs the newest Redis and Valkey.
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run ${{ matrix.mode }}
        env:
          # A pull request is checked out as a merge, whose first parent is the target branch.
          CI_BASE: ${{ github.event_name == 'pull_request' && 'HEAD^' || '' }}

  macos:
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make test
      - run: make install test TESTS=tests
        if: ${{ !cancelled() }}
      - run: .venv/bin/python -m pytest -m slow tests/platforms tests/node/core
        if: ${{ !cancelled() }}

  # The core is cross-compiled, as in a release.
  windows-wheel:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make install
      - run: .venv/bin/python -m pip install --require-hashes --no-deps --requirement tools/dev/locks/release.txt
      - run: .venv/bin/python -m clustrio.tools.dev.release.windows dist --inplace
      - uses: actions/upload-artifact@v4
        with:
          name: windows
          path: |
            dist
            node/core/compiled.pyd

  windows:
    needs: windows-wheel
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
    runs-on: windows-latest
    timeout-minutes: 60
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/download-artifact@v4
        with:
          name: windows
      - run: python -m pip install --require-hashes --no-deps --requirement tools/dev/locks/build.txt --requirement tools/dev/locks/dev.txt
      - run: python -m pip install --no-index --no-build-isolation --editable .
      - run: python -c "from clustrio.node.core import IS_COMPILED; assert IS_COMPILED"
      - run: python tools/dev/release/smoke_test_install.py dist
      - run: python -m pytest -n 4 --dist worksteal -m 'not slow'
        if: ${{ !cancelled() }}
      - run: python -m pytest -m slow tests/platforms tests/node/core
        if: ${{ !cancelled() }}

  # The tests visit only a few pages of the site.
  docs:
    runs-on: ubuntu-latest
    container: python:3.14-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: "26"
      - run: apt-get update && apt-get install --yes --no-install-recommends chromium-headless-shell
      - run: make docs playwright
      - run: .venv/bin/python -m clustrio.tools.dev.docs check
      - uses: actions/upload-artifact@v4
        with:
          name: site
          path: build/site
