# The expensive tests that rarely fail; see `make test-nightly`.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  nightly:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    container: python:3.14-bookworm
    env:
      CLUSTRIO_REQUIRE_REDIS: "1"
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: "26"
      - run: git config --system --add safe.directory '*'
      # micromamba installs the newest Redis and Valkey, and Python for Windows.
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/setup --nightly
      - run: make test-servers
      - run: make --keep-going test-nightly
