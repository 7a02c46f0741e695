# Every target works in a fresh clone, and only needs make and Python 3.14 or later.
# `make check`, `make format` and `make docs` also need npm. Run `make help` to list the targets.

PYTHON ?= python3
# Many tests spend their time waiting for servers, so use more workers than CPUs.
WORKERS ?= $(shell n=$$(getconf _NPROCESSORS_ONLN 2>/dev/null || echo 2); \
	if [ "$$n" -gt 4 ]; then echo "$$n"; else echo 4; fi)
TESTS ?=
PYTEST_ARGUMENTS ?=
SOAK_MINUTES ?= 30
SOAK_ARGUMENTS ?=
MUTANTS_ARGUMENTS ?=
BENCH_ARGUMENTS ?=
UP_ARGUMENTS ?=
KUBERNETES_ARGUMENTS ?=
LOCK_ARGUMENTS ?=
WINDOWS_ARGUMENTS ?=
SETUPS_ARGUMENTS ?=
FROM ?= HEAD

VENV := .venv
BIN := $(VENV)/bin
# Skip byte-compilation, which takes longer than the installation. Python compiles modules on import.
PIP := $(BIN)/python -m pip --quiet --disable-pip-version-check install --no-compile
LOCKS := tools/dev/locks
PIP_LOCKED := $(PIP) --require-hashes --no-deps --requirement
# Building a package from source can take many minutes, and need any number of other tools.
PIP_WHEELS := $(PIP) --only-binary :all: --require-hashes --no-deps --requirement
# Without an index, this fails if the locked packages don't satisfy pyproject.toml.
PIP_EDITABLE := CLUSTRIO_PURE=1 $(PIP) --no-index --no-build-isolation --editable
UV := $(VENV)/uv/bin/uv
LOCK = $(UV) pip compile --quiet --universal --python-version 3.14 --generate-hashes \
	--no-annotate --custom-compile-command 'make lock' $(LOCK_ARGUMENTS) --output-file
export PYTHONDONTWRITEBYTECODE =
LISTED = $(PYTHON) -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))$(1), sep="\n")'

# Stamp files for each set of installed packages, and for the first test collection.
BUILD_TOOLS := $(VENV)/.builds
RUNTIME := $(VENV)/.runs
TEST_TOOLS := $(VENV)/.tests
STAMP := $(VENV)/.installed
PLAYWRIGHT := $(VENV)/.playwright
COLLECTED := $(VENV)/.collected
# The digest of the sources that last failed to compile in the background.
FAILED := $(VENV)/.not-compiled
# If another process is already compiling the core, this waits for it to finish.
COMPILE := CLUSTRIO_PURE=0 $(BIN)/python setup.py --quiet build_ext --inplace
# Compares digests rather than timestamps, so that editing a comment doesn't trigger a build.
IS_COMPILED := CLUSTRIO_PURE=0 $(BIN)/python -W ignore -c \
	'from clustrio.node.core import IS_COMPILED; raise SystemExit(not IS_COMPILED)' 2>/dev/null
# A core that exists must work. If it doesn't, this fails and prints the reason.
VERIFY_CORE := [ ! -f node/core/compiled.abi3.so ] || CLUSTRIO_PURE=0 $(BIN)/python \
	-W error::RuntimeWarning -c "import clustrio.node.core.compiled"
DIGEST := $(BIN)/python -P node/core/inputs.py
HAS_FAILED = [ -f $(FAILED) ] && [ "$$(cat $(FAILED))" = "$$($(DIGEST))" ]
# If the core can't be compiled, this fails and leaves the reason in a shell variable.
CAN_COMPILE := obstacle=$$(CLUSTRIO_PURE=0 $(BIN)/python setup.py --version 2>&1)
REPORT_PURE_CORE := echo "using the slower pure-Python core, because $$obstacle"
# mypy and editors need a directory with the package's name, so this links to the repository.
SOURCE_LINK := $(VENV)/source/clustrio
# Each generator accepts --check, which reports whether its output is outdated.
GENERATORS := $(patsubst tools/dev/gen/%.py,%,$(filter-out tools/dev/gen/__init__.py,$(wildcard tools/dev/gen/*.py)))
# `make test` runs these by default. All tests that aren't slow would take three times as long.
MAIN_TESTS := $(addprefix tests/,gossip mutants slots test_one_cluster.py test_selection.py) \
	$(addprefix tests/node/,cluster dispatch durable migration persistence planner replication resp) \
	$(patsubst %,tests/node/commands/test_%.py,hashes keys lists pubsub sets streams strings zsets)
# The packages that `make coverage` measures, and their in-process and simulated tests.
COVERED := gossip slots node/cluster node/durable node/planner node/migration node/replication
COVERAGE_TESTS ?= tests/gossip tests/slots tests/sim/cluster \
	$(addprefix tests/node/,cluster durable migration planner replication)
# The tests in which the durable and sentinel simulators must find their own planted bugs.
PROTOCOL_BUG_TESTS := tests/node/durable/raft/test_hunts.py tests/tools/sentinel/test_sim.py
# The other packages with which our pytest plugin is tested.
PLUGIN_TEST_PACKAGES := fakeredis freezegun pytest-asyncio pytest-redis rq time-machine
# The tests of `make test-versions`. Together, they use each dependency.
VERSION_TESTS := $(addprefix tests/,node/runtime node/extensions test_one_cluster.py) \
	$(addprefix tests/tools/,cli pytest_cluster) \
	$(patsubst %,tests/tools/cache/test_%.py,blocking django_transactions functions)
EARLIER := build/earlier
EARLIER_PIP := $(EARLIER)/venv/bin/python -m pip --quiet --disable-pip-version-check install
MYPY := MYPYPATH=$(dir $(SOURCE_LINK)) $(BIN)/mypy --strict --package clustrio
# Many tests and development tools only work on Linux, and Linux's code is unreachable elsewhere.
OFF_LINUX := --no-warn-unreachable --exclude /clustrio/tests/ --exclude /clustrio/tools/dev/
# Prettier has no dependencies, so its version pins it without a lock file.
PRETTIER := npx --yes --prefer-offline prettier@3.10.3 --log-level warn \
	--print-width 100 --single-quote --arrow-parens avoid '{docs,tools}/**/*.{css,js}'
COVERAGE := $(BIN)/python -m coverage
PYTEST := $(BIN)/python -m pytest -n $(WORKERS) --dist worksteal
COLLECT := CLUSTRIO_PURE=1 $(BIN)/python -m pytest --collect-only --quiet

.DEFAULT_GOAL := help
.PHONY: help install core compile up test test-all test-servers test-slow test-pure test-emulated
.PHONY: test-sanitized test-portable test-nightly test-shuffled test-langchain test-kubernetes
.PHONY: test-upgrade test-windows mutants soak coverage check format bench instructions docs lock
.PHONY: playwright check-platforms test-setups test-versions test-oldest test-newest collect release clean

# Prints a heading, and then each of the targets with the comment that follows its rule.
DESCRIBE = echo '$(1):'; for target in $(2); do \
	printf '  make %-16s %s\n' $$target "$$(sed -n "s/^$$target:.*\#\# //p" Makefile)"; done

help:
	@$(call DESCRIBE,Start here,up test check docs install)
	@echo
	@$(call DESCRIBE,More tests,test-all test-slow test-nightly test-pure test-shuffled \
		test-sanitized coverage mutants soak)
	@echo
	@$(call DESCRIBE,Other servers and platforms,test-servers test-emulated test-portable \
		test-windows check-platforms test-versions test-upgrade test-kubernetes test-langchain \
		test-setups)
	@echo
	@$(call DESCRIBE,Maintenance,format bench instructions lock release clean)
	@echo
	@echo "Where a target names a variable, pass its options as in: make up UP_ARGUMENTS=--help"

install: $(STAMP) core ## create the virtual environment and install everything into it

$(BUILD_TOOLS): $(LOCKS)/build.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || { \
		echo "Clustrio needs Python 3.14 or later: make PYTHON=/path/to/python3.14" >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' || { \
		echo "python3 can't create virtual environments: install its venv module" >&2; \
		echo "(Debian and Ubuntu: apt-get install python3-venv)" >&2; exit 1; }
	@echo "installing Clustrio into $(VENV)"
	@# Creating it again with another Python would mix the two installations.
	@[ -x $(BIN)/python ] && [ -x $(BIN)/pip ] || $(PYTHON) -m venv $(VENV)
	@$(PIP_WHEELS) $(LOCKS)/build.txt
	@touch $@

# Only a required package is ever built from source. pip also reports a network failure as a missing
# wheel, so its output is shown before giving up.
$(RUNTIME): $(BUILD_TOOLS) pyproject.toml setup.py $(LOCKS)/base.txt $(LOCKS)/all.txt
	@if output=$$($(PIP_WHEELS) $(LOCKS)/base.txt 2>&1); then :; \
	elif package=$$(echo "$$output" | sed -n 's/.*No matching distribution found for //p'); \
		[ -z "$$package" ]; then echo "$$output" >&2; exit 1; \
	elif $(CAN_COMPILE); then \
		echo "found no wheel for $$package, so it is built from source; this takes a few minutes"; \
		$(PIP_LOCKED) $(LOCKS)/base.txt; \
	else \
		echo "$$output" >&2; \
		echo "found no wheel for $$package, and can't build it because $$obstacle" >&2; exit 1; \
	fi
	@if $(PIP_WHEELS) $(LOCKS)/all.txt; then $(PIP_EDITABLE) '.[all]'; else \
		echo "continuing without the optional dependencies" >&2; $(PIP_EDITABLE) .; fi
	@mkdir -p $(dir $(SOURCE_LINK))
	@ln -sfn ../.. $(SOURCE_LINK)
	@touch $@

core: compile $(RUNTIME)
	@$(VERIFY_CORE) || { \
		echo "the compiled core can't be imported: run 'make clean' and 'make install'" >&2; exit 1; }

# Always runs, because only node/core/inputs.py has the list of the core's inputs. The first build
# can start while the other packages are being installed.
compile: $(if $(wildcard node/core/*.so),$(RUNTIME),$(BUILD_TOOLS))
	@if $(IS_COMPILED); then :; \
	elif $(CAN_COMPILE); then \
		echo "compiling the core; this takes a minute or two"; \
		$(COMPILE); \
	else \
		rm -f node/core/*.so; $(REPORT_PURE_CORE); \
	fi

$(TEST_TOOLS): $(RUNTIME) $(LOCKS)/quick.txt
	@echo "installing the test tools"
	@$(PIP_WHEELS) $(LOCKS)/quick.txt
	@touch $@

$(STAMP): $(TEST_TOOLS) $(LOCKS)/dev.txt
	@echo "installing the development dependencies"
	@$(PIP_WHEELS) $(LOCKS)/dev.txt
	@touch $@

# Playwright is large, and the fast tests don't need it. It never downloads a browser.
playwright: $(PLAYWRIGHT)
$(PLAYWRIGHT): $(STAMP) $(LOCKS)/browser.txt
	@echo "installing Playwright"
	@$(PIP_LOCKED) $(LOCKS)/browser.txt
	@touch $@

# Doesn't wait for the core to compile. Until it's ready, servers use the pure-Python core.
up: $(RUNTIME) ## start a six-node cluster, and a page where you can break it (UP_ARGUMENTS)
	@if $(IS_COMPILED); then :; \
	elif $(HAS_FAILED); then \
		echo "using the slower pure-Python core because compilation failed; see $(VENV)/compiled.log"; \
		echo "run 'make install' to retry"; \
	elif rm -f node/core/*.so && $(CAN_COMPILE); then \
		echo "compiling the core in the background; servers started after it finishes will use less CPU"; \
		nohup sh -c 'digest=$$($(DIGEST)); $(COMPILE) && { $(VERIFY_CORE); } || echo $$digest >$(FAILED)' \
			>$(VENV)/compiled.log 2>&1 & \
	else \
		$(REPORT_PURE_CORE); \
	fi
	@$(BIN)/clustrio up $(UP_ARGUMENTS)

# See tests/README.md for which tests each target runs.
test: ## run the quick tests, or those in TESTS=tests/node (PYTEST_ARGUMENTS)
	@$(MAKE) --no-print-directory --silent --jobs=2 core $(COLLECTED)
	$(PYTEST) -m 'not slow' -rfE $(or $(TESTS),$(MAIN_TESTS)) $(PYTEST_ARGUMENTS)

test-all: install playwright ## run all tests
	$(PYTEST) $(TESTS) $(PYTEST_ARGUMENTS)

# In a fresh clone, every pytest worker would otherwise byte-compile the same modules at the same
# time. This uses the pure-Python core, so that it can run while the other core is being compiled.
$(COLLECTED): $(TEST_TOOLS)
	@$(COLLECT) -m 'not slow' $(MAIN_TESTS) >/dev/null || $(COLLECT) -m 'not slow' $(MAIN_TESTS)
	@touch $@

# The same for all tests, which CI runs. It doesn't use MAIN_TESTS, so check here that they exist.
collect: $(STAMP)
	@ls $(MAIN_TESTS) >/dev/null
	@$(COLLECT) >/dev/null || $(COLLECT)
	@touch $(COLLECTED)

test-servers: install ## install the newest Redis and Valkey for the tests; needs micromamba
	$(BIN)/python -m clustrio.tests.support.engines

test-emulated: install ## compare the emulate option with the real servers; needs micromamba
	$(BIN)/python -m clustrio.tests.support.engines --emulated
	$(PYTEST) tests/differential/test_emulated_versions.py $(PYTEST_ARGUMENTS)

test-slow: install playwright ## run the tests that are marked slow, but not nightly
	$(PYTEST) -m 'slow and not nightly' $(TESTS) $(PYTEST_ARGUMENTS)

test-pure: install ## run the command tests on the pure-Python core
	CLUSTRIO_PURE=1 $(PYTEST) -m 'not slow' tests/node/commands

test-sanitized: install ## test a build of the core that checks every memory access; needs gcc
	$(BIN)/python -m clustrio.tests.sanitized -m 'not nightly'

test-portable: install ## test the code that macOS and Windows use in place of Linux's features
	CLUSTRIO_PORTABLE=1 $(PYTEST) -m 'not slow' \
		$(addprefix tests/,cluster node/runtime platforms security server tools/cli tools/local tools/up/control)
	CLUSTRIO_PORTABLE=1 $(PYTEST) -m 'slow and not nightly' \
		$(addprefix tests/,tools/local/test_run.py platforms server/test_persistence.py test_smoke.py)

test-nightly: check-platforms test-portable test-versions test-emulated
test-nightly: test-shuffled test-windows soak mutants test-langchain ## run the expensive tests; takes hours

test-shuffled: install playwright ## run all tests with a new seed for their order
	$(PYTEST) --shuffle $(shell date +%s) $(PYTEST_ARGUMENTS)

test-versions: test-oldest test-newest ## test with the oldest and the newest dependencies

# These environments aren't locked. The test tools and frameworks are installed second, which keeps
# the versions that the first step has chosen. redis-py has no bound, so this names an old version.
test-oldest: RESOLUTION = --resolution lowest-direct 'redis>=5.3' \
	$(shell grep -oE '"django>=[0-9.]+"' pyproject.toml)
test-oldest test-newest: $(UV) core
	@$(UV) venv --quiet --clear --python $(BIN)/python build/$@
	CLUSTRIO_PURE=1 $(UV) pip install --quiet --python build/$@ --editable '.[all]' $(RESOLUTION)
	@$(UV) pip freeze --quiet --python build/$@ --exclude-editable | tee build/$@/chosen.txt
	$(UV) pip install --quiet --python build/$@ --constraints build/$@/chosen.txt --group quick \
		$(PLUGIN_TEST_PACKAGES) django flask
	build/$@/bin/python -m pytest -n $(WORKERS) --dist worksteal -m 'not nightly' \
		$(VERSION_TESTS) $(PYTEST_ARGUMENTS)

test-setups: $(TEST_TOOLS) ## run `make up` and `make test` in fresh copies; needs micromamba (SETUPS_ARGUMENTS)
	$(BIN)/python -m clustrio.tools.dev.release.setups $(SETUPS_ARGUMENTS)

# This installs a pytest plugin that slows every later start of pytest by a second.
# langchain-redis works on Python 3.14, although its metadata excludes it. uv ignores that limit too.
test-langchain: install ## test the LangChain example
	@$(PIP_LOCKED) $(LOCKS)/langchain.txt --ignore-requires-python
	$(BIN)/python -m pytest tests/test_readmes.py -k langchain

test-kubernetes: install ## test the Helm chart on Kubernetes; needs root (KUBERNETES_ARGUMENTS)
	$(BIN)/python -m clustrio.tests.deploy $(KUBERNETES_ARGUMENTS)

# A commit is installed with its own locked dependencies, if it has any.
test-upgrade: install ## test a rolling upgrade and rollback (FROM=a commit, tag, wheel or sdist)
	@rm -rf $(EARLIER) && mkdir -p $(EARLIER)/source
	@$(PYTHON) -m venv $(EARLIER)/venv
	@echo "installing $(FROM) into $(EARLIER); this may take a few minutes"
	@set -e; if [ -f '$(FROM)' ]; then $(EARLIER_PIP) '$(FROM)'; else \
		git archive --output $(EARLIER)/source.tar '$(FROM)'; \
		tar -xf $(EARLIER)/source.tar -C $(EARLIER)/source; \
		lock=$(EARLIER)/source/$(LOCKS)/base.txt; \
		[ ! -f $$lock ] || $(EARLIER_PIP) --require-hashes --no-deps --requirement $$lock; \
		$(EARLIER_PIP) $(EARLIER)/source; fi
	$(BIN)/python -m pytest tests/cluster/test_upgrade.py -rP \
		--earlier-server=$(EARLIER)/venv/bin/clustrio-server $(PYTEST_ARGUMENTS)

test-windows: install ## test the Windows wheel under Wine; needs micromamba (WINDOWS_ARGUMENTS)
	@$(PIP_LOCKED) $(LOCKS)/release.txt
	$(BIN)/python -m clustrio.tools.dev.windows $(WINDOWS_ARGUMENTS)

mutants: install ## plant bugs one at a time, and report what catches them (MUTANTS_ARGUMENTS)
	$(if $(MUTANTS_ARGUMENTS),,$(PYTEST) -k injected_bug $(PROTOCOL_BUG_TESTS))
	$(BIN)/python -m clustrio.tests.mutants $(MUTANTS_ARGUMENTS)

soak: install ## run simulations, fuzzing, chaos and crash tests with new seeds (SOAK_MINUTES=30)
	$(BIN)/python -m clustrio.tests.soak --minutes $(SOAK_MINUTES) $(SOAK_ARGUMENTS)

coverage: install ## measure the branch coverage of the cluster code
	rm -rf build/coverage
	$(COVERAGE) run --source=$$(echo $(COVERED) | tr ' ' ,) -m pytest \
		-n $(WORKERS) --dist worksteal --timeout=1800 -m 'not redis_server and not redis_model' \
		$(COVERAGE_TESTS) $(PYTEST_ARGUMENTS)
	@$(COVERAGE) combine --quiet
	@$(COVERAGE) html --quiet
	@echo "lines and branches covered (details in build/coverage/html/index.html):"
	@set -e; for package in $(COVERED); do \
		percent=$$($(COVERAGE) report --format=total --include="$$package/*"); \
		printf '  %-18s %3s%%\n' "$$package" "$$percent"; \
	done
	@printf '  %-18s %3s%%\n' total "$$($(COVERAGE) report --format=total)"

# The cheap checks come first, so that they fail without a wait for mypy.
check: $(STAMP) playwright ## check lint, formatting, spelling, types, project rules and generated files
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/codespell
	$(PRETTIER) --check
	$(BIN)/python -m clustrio.tools.dev.check.tidy
	@set -e; for generator in $(GENERATORS); do \
		echo "$(BIN)/python -m clustrio.tools.dev.gen.$$generator --check"; \
		$(BIN)/python -m clustrio.tools.dev.gen.$$generator --check; \
	done
	$(MYPY) --platform linux

check-platforms: $(STAMP) ## check the types for macOS and Windows
	$(MYPY) --platform darwin --cache-dir .mypy_cache/darwin $(OFF_LINUX)
	$(MYPY) --platform win32 --cache-dir .mypy_cache/win32 $(OFF_LINUX)

format: $(STAMP) ## format the code and apply ruff's automatic fixes
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .
	$(PRETTIER) --write

bench: install ## measure the published figures again; takes hours (BENCH_ARGUMENTS)
	$(BIN)/python -m clustrio.tools.dev.bench $(BENCH_ARGUMENTS)
	@$(BIN)/python -m clustrio.tools.dev.gen.benchmarks

instructions: install ## report workloads whose instruction counts have grown; needs Valgrind
	$(BIN)/python -m clustrio.tools.dev.bench.instructions $(BENCH_ARGUMENTS)

docs: $(STAMP) ## build the documentation into build/site (the simulator needs npm)
	@$(BIN)/python -m clustrio.tools.dev.docs build

$(UV): $(LOCKS)/uv.txt
	@$(PYTHON) -m venv $(VENV)/uv
	@$(VENV)/uv/bin/python -m pip --quiet --disable-pip-version-check install \
		--require-hashes --requirement $(LOCKS)/uv.txt
	@touch $@

# This doesn't depend on `install`, which fails while the lock files are outdated.
lock: $(UV) ## update the lock files after changing pyproject.toml (LOCK_ARGUMENTS=--upgrade)
	@$(LOCK) $(LOCKS)/dev.txt pyproject.toml --extra all --group dev
	@$(LOCK) $(LOCKS)/all.txt --constraints $(LOCKS)/dev.txt pyproject.toml --extra all
	@$(LOCK) $(LOCKS)/base.txt --constraints $(LOCKS)/dev.txt pyproject.toml
	@$(LOCK) $(LOCKS)/quick.txt --constraints $(LOCKS)/dev.txt --group quick
	@$(call LISTED,["build-system"]["requires"]) | \
		$(LOCK) $(LOCKS)/build.txt --constraints $(LOCKS)/dev.txt -
	@$(LOCK) $(LOCKS)/release.txt --group release
	@$(LOCK) $(LOCKS)/browser.txt --constraints $(LOCKS)/dev.txt --group browser
	@$(LOCK) $(LOCKS)/langchain.txt --constraints $(LOCKS)/dev.txt --group langchain
	@$(LOCK) $(LOCKS)/databases.txt --constraints $(LOCKS)/dev.txt --group databases
	@$(LOCK) $(LOCKS)/glide.txt --constraints $(LOCKS)/dev.txt --group glide
	@$(LOCK) $(LOCKS)/uv.txt --constraints $(LOCKS)/dev.txt --group uv
	@$(VENV)/uv/bin/python $(LOCKS)/check_wheels.py

release: install ## build wheels for all systems into dist/ and test them (needs Linux and gcc)
	$(BIN)/python -m clustrio.tests.sanitized
	$(BIN)/python -m pytest tests/test_wheel.py
	@$(PIP_LOCKED) $(LOCKS)/release.txt
	@$(BIN)/python -m clustrio.tools.dev.release

clean: ## remove the virtual environment, caches and build output
	rm -rf $(VENV) node/core/compiled.c node/core/commands.pxi node/core/*.so node/core/*.pyd build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
