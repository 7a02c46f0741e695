# Copy this to .github/workflows/test.yml in your own project. No service container is needed.
name: test
on: [push, pull_request]
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      # Until Clustrio is on PyPI, install it from its repository URL.
      - run: pip install "clustrio[test] @ git+$CLUSTRIO_REPOSITORY"
        env:
          CLUSTRIO_REPOSITORY: ${{ vars.CLUSTRIO_REPOSITORY }}
      - run: pip install --editable . && pytest
