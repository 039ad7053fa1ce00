# Everything runs in a local .venv that `make setup` makes; PYTHON chooses the interpreter (3.11 or newer).
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed
READY := $(VENV)/.ready
DOCS_READY := $(VENV)/.docs-ready
OUT ?= out
# Tests run on all cores, but those that start processes one after the other (tests/conftest.py).
SPREAD := --numprocesses auto --maxprocesses 8 --dist loadgroup

# Flower and Ray send usage statistics and look for updates by default; nothing here does.
export FLWR_TELEMETRY_ENABLED := 0
export FLWR_DISABLE_UPDATE_CHECK := 1
export FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION := 1
export RAY_USAGE_STATS_ENABLED := 0
export NO_MKDOCS_2_WARNING := 1

.DEFAULT_GOAL := help
.PHONY: help setup demo suite report-picture watch-picture test test-fast test-deployment test-flower looks \
  lint types docs docs-serve docs-release check \
  figures bench compressors hostile fuzz fuzz-filters fuzz-replies \
  threat-model theory settings results apps test-machines wheels release-check tasks clean

help: ## Show this help
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | awk -F ':.*## ' '{printf "  make %-15s %s\n", $$1, $$2}'

setup: $(READY) ## Make .venv and install everything into it

$(READY): $(INSTALLED) $(wildcard flwr_robustcomp/kernels/*.[ch])
	@$(BIN)/python -m flwr_robustcomp.kernels >/dev/null
	@touch $@

$(INSTALLED): pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(0 if sys.version_info >= (3, 11) else "Python 3.11 or newer is needed, this is " + sys.version.split()[0])'
	@echo "Setting up $(VENV) (a few minutes the first time) ..."
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable '.[dev]'
	@touch $@

demo: $(READY) ## Compare the recommended recipe with FedAvg and other defences under attack, and report it, in two to three minutes
	@$(BIN)/robustcomp compare examples/demo.toml --out $(OUT)/demo
	@$(BIN)/robustcomp report $(OUT)/demo

suite: $(READY) ## Run the default suite, 6 defences x 6 attacks x 3 compressors x 3 seeds, and report it in docs/examples
	@$(BIN)/robustcomp compare examples/suite.toml --out $(OUT)/suite
	@$(BIN)/robustcomp report $(OUT)/suite
	@mkdir -p docs/examples && cp $(OUT)/suite/report.html docs/examples/suite.html

report-picture: demo ## Photograph the demo's report for docs/report.md (needs Chromium)
	@$(BIN)/python -m tests.simulations.report $(OUT)/demo/report.html docs/images/report.png

watch-picture: $(READY) ## Photograph the live page of a run under attack for docs/how-to/operate.md (needs Chromium)
	@$(BIN)/python -m tests.watch docs/images/watch.png

looks: demo docs ## Photograph the report, the live page and the site into out/looks, and look for what some people could not use (needs Chromium)
	@$(BIN)/python -m tests.looks --out $(OUT)

test: $(READY) ## Run all tests but those of a deployment
	@$(BIN)/python -m pytest $(SPREAD) -m "not deployment"

test-fast: $(READY) ## Run the tests that start no other processes
	@$(BIN)/python -m pytest $(SPREAD) -m "not processes and not deployment"

test-deployment: $(READY) ## Run a deployment on loopback: SuperLink, SuperNodes, some of them Byzantine, and one with a compressed downlink (four to six minutes)
	@$(BIN)/python -m pytest --numprocesses 3 --dist loadfile -m deployment

test-flower: $(READY) ## Try another Flower, VERSION=1.38 or nightly (default: the oldest): fast tests and flwr run; TOUCHES=1 for CI's part
	@$(BIN)/python -m scripts.flower_version $(VERSION) --out $(OUT)/flower $(if $(TOUCHES),--touches) $(if $(PREPARE),--prepare)

lint: $(READY) ## Check style, format and the direction of imports
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/lint-imports --no-cache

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

$(DOCS_READY): $(READY)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable '.[docs,looks]'
	@touch $@

check: docs lint types test test-deployment ## Everything that CI runs

figures: $(READY) ## Reproduce the paper's figures 1 to 3 with 20 runs each (figure 4 needs data: docs/figures.md)
	@for n in 1 2 3; do $(BIN)/robustcomp reproduce figure$$n --out $(OUT)/figures || exit $$?; done

bench: $(READY) ## Measure the default recipe on trained updates beside Flower's strategies (downloads two models; MNIST=FOLDER trains on MNIST)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --upgrade --target $(OUT)/bench/packages 'transformers>=4.57,<5' "$$(grep '^numpy==' constraints.txt)"
	@PYTHONPATH=$(OUT)/bench/packages $(BIN)/python -m benchmarks

compressors: $(READY) ## Measure every compressor; writes docs/compressors.md
	@OMP_NUM_THREADS=1 $(BIN)/robustcomp compressors --markdown docs/compressors.md

fuzz: $(READY) ## Feed a million changed payloads to every decoder
	@OMP_NUM_THREADS=1 $(BIN)/python -m tests.support.fuzz_payloads

fuzz-filters: $(READY) ## Hold every chain of filters to what it promises, against a million sets of colluding vectors
	@OMP_NUM_THREADS=1 $(BIN)/python -m tests.support.fuzz_filters

fuzz-replies: $(READY) ## Send a million spoilt replies to every strategy
	@OMP_NUM_THREADS=1 $(BIN)/python -m tests.support.fuzz_replies

theory: $(READY) ## Look for a counterexample to every bound of the theory, and re-make the tables of remark 2 and of the dimension (ten minutes); writes docs/theory-searched.md
	@OMP_NUM_THREADS=1 $(BIN)/python -m scripts.theory --markdown docs/theory-searched.md

results: $(READY) ## Accuracy, attacks, backdoors and traffic on the federations of docs/results.md (DATA=FOLDER; under an hour; resumes)
	@OMP_NUM_THREADS=1 $(BIN)/python -m benchmarks.accuracy.federations $(DATA) --out $(OUT)/federations.csv

apps: $(READY) ## Run the apps under examples/apps, plain and robust, on the Flower of .venv; writes benchmarks/results/apps.md
	@$(BIN)/python -m benchmarks.apps

wheels: $(READY) ## Build the source archive and the wheel of this system into out/dist, and install each in an empty environment
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable '.[release]'
	@$(BIN)/python -m scripts.wheels --out $(OUT)/dist

release-check: $(DOCS_READY) docs ## Say what this clone lacks for a release; then build and try its files, and cut its notes from CHANGELOG.md
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable '.[release]'
	@$(BIN)/python -m scripts.release --out $(OUT)/dist

tasks: $(READY) ## Type five tasks from the pages into a fresh environment and measure them; writes docs/index.md
	@$(BIN)/python -m tests.docs.tasks

test-machines: $(READY) ## Run the numerical tests under other threads and vector widths
	@$(BIN)/python -m scripts.machines

settings: $(READY) ## Write the tables of settings into the pages, from the code
	@$(BIN)/python -m scripts.settings_tables

threat-model: $(READY) ## Write the computed tables of docs/threat-model.md
	@OMP_NUM_THREADS=1 $(BIN)/python -m scripts.threat_model

hostile: $(READY) ## Try every kind of hostile reply on every strategy; writes docs/hostile-replies.md
	@OMP_NUM_THREADS=1 $(BIN)/python -m scripts.hostile

clean: ## Remove what the targets made
	@rm -rf $(VENV) $(OUT) .pytest_cache .mypy_cache .ruff_cache .hypothesis
