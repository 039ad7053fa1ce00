# Everything runs in a local .venv that `make setup` makes; PYTHON chooses the interpreter (3.11 to 3.14).
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
DEMO_READY := $(VENV)/.demo-ready
READY := $(VENV)/.ready
DOCS_READY := $(VENV)/.docs-ready
OUT ?= out
# Installing the package also compiles its kernels.
INPUTS := pyproject.toml constraints.txt $(wildcard flwr_robustcomp/kernels/*.[ch])
PINNED := --disable-pip-version-check --no-compile --constraint constraints.txt
INSTALL := @$(BIN)/python scripts/install.py $(PINNED) --editable
# ByzFL's rules do not need the torchvision that it requires; pyproject.toml says why that must stay out.
INSTALL_BYZFL := @$(BIN)/python -m pip install --quiet $(PINNED) --no-deps byzfl
# Packages are installed without bytecode, since few of their modules are ever imported. Python must cache those.
unexport PYTHONDONTWRITEBYTECODE
# Tests run on all cores, but those that start processes one after the other (tests/conftest.py).
SPREAD := --numprocesses auto --maxprocesses 8 --dist loadgroup
PYTEST := -m pytest $(SPREAD) -m "$(if $(SLOW),,not slow and )not deployment"
# pytest's status if it has selected nothing, as in a file of slow tests.
NO_TESTS := 5
PLATFORMS := $(OUT)/platforms
ARM_TESTS := $(addprefix tests/,kernels compressors wire strategies/downlink clients)

# Flower and Ray send usage statistics and look for updates by default; nothing here does.
export FLWR_TELEMETRY_ENABLED := 0
export FLWR_DISABLE_UPDATE_CHECK := 1
export FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION := 1
export RAY_USAGE_STATS_ENABLED := 0
export NO_MKDOCS_2_WARNING := 1

.DEFAULT_GOAL := help
.PHONY: $(shell sed -n 's/^\([a-z-]*\):.*/\1/p' Makefile)

# The five targets that a newcomer needs come first.
help:
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | awk -F ':.*## ' 'NR == 6 {print ""} {printf "  make %-15s %s\n", $$1, $$2}'

setup: $(READY) ## Make .venv and install everything into it

$(BIN)/pip:
	@$(PYTHON) -c 'import sys; sys.exit(0 if (3, 11) <= sys.version_info < (3, 15) else "Python 3.11 to 3.14 is needed, this is " + sys.version.split()[0])'
	$(PYTHON) -m venv $(VENV)

$(DEMO_READY): $(INPUTS) | $(BIN)/pip
	$(INSTALL) '.[demo]'
	@touch $@

$(READY): $(INPUTS) | $(BIN)/pip
	$(INSTALL) '.[dev]'
	$(INSTALL_BYZFL)
	@touch $(DEMO_READY) $@

$(DOCS_READY): $(INPUTS) | $(BIN)/pip
	$(INSTALL) '.[dev,docs,looks]'
	$(INSTALL_BYZFL)
	@touch $(DEMO_READY) $(READY) $@

demo: $(DEMO_READY) ## Run two attacks on a ResNet under the default, FedAvg and two other defences; installs only what that needs
	@OMP_NUM_THREADS=1 $(BIN)/robustcomp demo --out $(OUT)/demo

test: $(READY) ## Run the quick tests, or only those in TESTS; SLOW=1 adds the slow ones
	@$(BIN)/python $(PYTEST) $(TESTS)

lint: $(READY) ## Check style, format and the direction of imports
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/lint-imports --no-cache

test-changed: $(READY) ## Run the quick tests for the files that differ from HEAD, or from SINCE; SLOW=1 adds the slow ones
	@tests=$$($(BIN)/python -m scripts.changed_tests $(SINCE)) || exit; \
		[ -z "$$tests" ] || $(BIN)/python $(PYTEST) $$tests || \
		{ [ $$? = $(NO_TESTS) ] && $(MAKE) --no-print-directory test-slow TESTS="$$tests"; }

check: test-site lint types test-deployment ## Run what CI runs, except the tests on the oldest Flower
	@$(MAKE) --no-print-directory test SLOW=1

pictures: $(READY) demo ## Photograph the demo's report and the live page for the manual (needs Chromium)
	@$(BIN)/python -m tests.simulations.report $(OUT)/demo/report.html docs/images/report.png
	@$(BIN)/python -m tests.observers.watch docs/images/watch.png

looks: demo docs ## Photograph the report, the live page and the site into out/looks, and look for what some people could not use (needs Chromium)
	@$(BIN)/python -m tests.looks --out $(OUT)

test-slow: $(READY) ## Run the slow tests, or only those in TESTS
	@$(BIN)/python -m pytest $(SPREAD) -m "slow and not deployment" $(TESTS)

test-ulps: $(READY) ## Run a few numerical tests with the last bits of another processor; `make test-machines` runs all
	@ULPS_SEED=5 $(BIN)/python -m pytest tests/machines/test_ulps.py tests/compressors/test_golden.py tests/filters/rules/test_rule_norm_bounds.py \
		$(addprefix tests/filters/test_,norm_bounds.py definitions.py directions.py fl_trust.py scatter_filters.py spectral.py)

test-deployment: $(READY) ## Run the deployments on loopback: SuperLink, SuperNodes, some of them Byzantine or slow (a few minutes)
	@$(BIN)/python -m pytest --numprocesses 2 --dist loadfile -m deployment tests/deployment

test-site: docs ## Test the built site in Chromium
	@SITE=$(OUT)/site $(BIN)/python -m pytest tests/docs/test_site.py

test-exhaustive: $(READY) ## Run all tests, with many more examples for the property tests
	@EXHAUSTIVE=1 $(BIN)/python -m pytest $(SPREAD) -m "not deployment"
	@EXHAUSTIVE=1 $(BIN)/python -m pytest -m deployment tests/deployment

test-releases: $(READY) ## Run every compatibility test against every release; CI runs most for the oldest and the newest only
	@EXHAUSTIVE=1 $(BIN)/python -m pytest $(SPREAD) tests/releases

test-flower: $(READY) ## Try another Flower, VERSION=1.38 or nightly (default: the lowest declared versions): fast tests and flwr run; TOUCHES=1 for CI's part
	@$(BIN)/python -m scripts.flower_version $(VERSION) --out $(OUT)/flower $(if $(TOUCHES),--touches)

# The installers use the uv that comes with Flower.
platform-%: $(READY)
	@PATH="$(abspath $(BIN)):$$PATH" bash scripts/platforms/$*.sh $(PLATFORMS)/$*

test-newest: platform-py314 ## Run the quick tests, or TESTS, on Python 3.14 (needs micromamba)
	@$(PLATFORMS)/py314/python $(PYTEST) $(TESTS)

test-wine: platform-wine ## Run the quick tests, or TESTS, on Windows' Python under Wine (needs Debian 12 and micromamba)
	@$(PLATFORMS)/wine/python $(PYTEST) $(TESTS)

test-arm: platform-arm ## Run the quick tests of the kernels, codecs, downlink and clients, or TESTS, on ARM under qemu (needs Debian 12)
	@ROBUSTCOMP_KERNELS=portable $(PLATFORMS)/arm/python $(PYTEST) $(or $(TESTS),$(ARM_TESTS))

test-mixed: platform-wine platform-arm ## Train with the server here, one node under Wine and one on ARM
	@NODE_PYTHONS=$(PLATFORMS)/wine/python:$(PLATFORMS)/arm/python \
		$(BIN)/python -m pytest -rP --show-capture=stdout tests/platforms/test_mixed_nodes.py

types: $(READY) ## Check types (mypy --strict)
	@$(BIN)/mypy

docs: $(DOCS_READY) ## Build the documentation site into out/site; it is read without a network
	@$(BIN)/python -m mkdocs build --strict --site-dir $(abspath $(OUT))/site
	@echo "site: $(OUT)/site/index.html"

docs-serve: $(DOCS_READY) ## Show the documentation site on localhost:8000 while you write
	@$(BIN)/python -m mkdocs serve

docs-release: $(DOCS_READY) ## Add the documentation of this version to the branch gh-pages, beside that of older ones; pushes nothing
	@PATH="$(CURDIR)/$(BIN):$$PATH" mike deploy --update-aliases "$$(sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)" latest
	@PATH="$(CURDIR)/$(BIN):$$PATH" mike set-default latest

bench: $(READY) ## Measure the default recipe on trained updates beside Flower's strategies (downloads two models; MNIST=FOLDER trains on MNIST)
	@$(BIN)/python -m benchmarks

compressors: $(READY) ## Measure every compressor; writes benchmarks/results/compressors.md
	@OMP_NUM_THREADS=1 $(BIN)/robustcomp compressors --markdown benchmarks/results/compressors.md

fuzz: $(READY) ## Feed a million changed payloads to every decoder
	@OMP_NUM_THREADS=1 $(BIN)/python -m tests.support.fuzz_payloads

fuzz-filters: $(READY) ## Hold every chain of filters to what it promises, against a million sets of colluding vectors
	@OMP_NUM_THREADS=1 $(BIN)/python -m tests.support.fuzz_filters

fuzz-replies: $(READY) ## Send a million spoilt replies to every strategy
	@OMP_NUM_THREADS=1 $(BIN)/python -m tests.support.fuzz_replies

theory: $(READY) ## Look for a counterexample to every bound of the theory, and re-make the tables of remark 2 and of the dimension (ten minutes)
	@OMP_NUM_THREADS=1 $(BIN)/python -m scripts.theory

results: $(READY) ## Accuracy, attacks, backdoors and traffic on many small federations (DATA=FOLDER; some hours; resumes)
	@OMP_NUM_THREADS=1 $(BIN)/python -m benchmarks.accuracy.federations $(DATA) --out $(OUT)/federations.csv

tradeoffs: $(READY) ## See what a change of the defence costs: a fixed subset of the benchmarks beside its last figures (DATA=FOLDER; some minutes)
	@OMP_NUM_THREADS=1 $(BIN)/python -m benchmarks.accuracy.tradeoffs $(DATA)

apps: $(READY) ## Run the apps under examples/apps, plain and robust, on the Flower of .venv; writes out/apps.md
	@$(BIN)/python -m benchmarks.apps

wheels: $(READY) ## Build the source archive and the wheel of this system into out/dist, and install each in an empty environment
	$(INSTALL) '.[release]'
	@$(BIN)/python -m scripts.wheels --out $(OUT)/dist

release-check: $(DOCS_READY) docs test-releases test-ulps test-newest theory test-mixed test-wine test-arm ## Test every release, other rounding, the theory and the other platforms, and say what this clone lacks for a release; then build and try its files, and cut its notes from CHANGELOG.md
	$(INSTALL) '.[release]'
	@$(BIN)/python -m scripts.release --out $(OUT)/dist

guard: $(READY) ## Compare the models, messages and reports of the working tree, or of the commit OTHER, with those of HEAD or BASE, bit for bit
	@$(BIN)/python -m scripts.guard $(or $(BASE),HEAD) $(OTHER) $(if $(ROWS),--rows $(ROWS)) $(if $(SHOW),--show $(SHOW))

test-machines: $(READY) ## Run the numerical tests under other threads, vector widths and last bits
	@$(BIN)/python -m scripts.machines

settings: $(READY) ## Write the tables of settings into the pages, from the code
	@$(BIN)/python -m scripts.settings_tables

hostile: $(READY) ## Try every kind of hostile reply on every strategy; writes benchmarks/results/hostile-replies.csv
	@OMP_NUM_THREADS=1 $(BIN)/python -m scripts.hostile

clean: ## Remove what the targets made
	@rm -rf $(VENV) $(OUT) .pytest_cache .mypy_cache .ruff_cache .hypothesis
