# Every target installs what it needs into .venv, from lock files with hashes. Run `make help` for the list of targets.
VENV := .venv
BIN := $(VENV)/bin
PYTHON_VERSION := $(file <.python-version)
DOWNLOADS := $(VENV)/tools/python
DOWNLOADED_PYTHON := $(DOWNLOADS)/current/bin/python$(PYTHON_VERSION)
INSTALLED_PYTHON := $(shell python$(PYTHON_VERSION) -c 'import ensurepip, sys; print(sys.executable)' 2>/dev/null)
PYTHON ?= $(or $(INSTALLED_PYTHON),$(DOWNLOADED_PYTHON))
RUNTIME := $(VENV)/.runtime
TEST := $(VENV)/.test
DEV := $(VENV)/.dev
DOCS := $(VENV)/.docs
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check
INSTALL := $(BIN)/python deploy/install_packages.py
INSTALL_SYFT = $(BIN)/python deploy/install_syft.py --channel "$(SYFT_CHANNEL)" --cache build/conda-forge
LOCK := $(BIN)/uv pip compile --quiet --no-config --universal --generate-hashes --no-annotate --no-emit-index-url \
	--no-emit-find-links --no-header

# Tests spend part of their time waiting, so there is one more worker than there are cores. Most slow tests keep a
# cluster under load, and would starve each other.
EXTRA_JOBS = 1
test-slow: EXTRA_JOBS = 0
JOBS ?= $(shell n=$$(( $$(nproc) + $(EXTRA_JOBS) )); echo $$(( n < 8 ? n : 8 )))
ENGINE ?= raft
PYTEST = MERIDIAN_TEST_ENGINE=$(ENGINE) $(BIN)/python -m pytest
PARALLEL = -n $(JOBS) --dist loadfile --no-loadscope-reorder
ROUNDS ?= 100
SEEDS ?= 10000
RUNS ?= 150
ARCH ?= x86_64
RELEASE_DIR ?= dist/release

# Without cached bytecode, every node that a test starts would compile all modules again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help up down demo test test-e2e test-slow test-deploy check format docs docs-serve docs-reference coverage \
	conformance soak fuzz whole-system minimal-root dist release bench bench-compare bench-scale etcd-stubs lock clean

help:
	@grep -hE '^[a-z0-9-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:[^#]*## /\t/' | expand -t 16
	@echo "CONTRIBUTING.md has the other targets."

# The environment is made again if it has another version of Python, or is not of the PYTHON that is given. The
# installed tools are kept.
version_of = $(shell $(1) -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null)
identify = $(shell $(1) -c 'import os, sys; print(os.path.realpath(sys.base_prefix), sys.version)' 2>/dev/null)
ifneq ($(call version_of,$(BIN)/python),$(PYTHON_VERSION))
.PHONY: $(BIN)/python $(RUNTIME)
else ifneq ($(origin PYTHON),file)
ifneq ($(call identify,$(PYTHON)),$(call identify,$(BIN)/python))
.PHONY: $(BIN)/python $(RUNTIME)
endif
endif

$(DOWNLOADED_PYTHON):
	@echo "python$(PYTHON_VERSION) with its venv module is not on PATH, so uv downloads it. To use your own, set PYTHON."
	python3 -m venv $(DOWNLOADS)/uv
	$(DOWNLOADS)/uv/bin/pip install --quiet --disable-pip-version-check --require-hashes -r requirements-uv.lock
	UV_SYSTEM_CERTS=1 $(DOWNLOADS)/uv/bin/uv python install --quiet --no-config --no-bin --install-dir $(DOWNLOADS) $(PYTHON_VERSION)
	cd $(DOWNLOADS) && ln -sfn cpython-$(PYTHON_VERSION).* current

$(BIN)/python: | $(filter $(DOWNLOADED_PYTHON),$(PYTHON))
	@test "$(call version_of,$(PYTHON))" = $(PYTHON_VERSION) || { echo "$(PYTHON) is not Python $(PYTHON_VERSION)." >&2; exit 1; }
	@if [ -e $@ ]; then echo "$(VENV) was made with another Python, so it is made again with $(PYTHON)."; fi
	@if [ -e $(VENV)/pyvenv.cfg ]; then rm -rf $(VENV)/bin $(VENV)/lib $(RUNTIME) $(TEST) $(DEV) $(DOCS); fi
	$(PYTHON) -m venv $(VENV)

# The environment lacks pip if its creation was killed.
$(RUNTIME): requirements.lock requirements-uv.lock pyproject.toml | $(BIN)/python
	@test -x $(BIN)/pip || $(BIN)/python -m ensurepip --default-pip
	$(INSTALL) requirements.lock
	$(PIP) --no-deps --no-build-isolation --editable .
	@touch $@

$(TEST): requirements-test.lock $(RUNTIME)
	$(INSTALL) requirements-test.lock
	@touch $@

$(DEV): requirements-dev.lock $(TEST)
	$(INSTALL) requirements-dev.lock
	@touch $@

$(DOCS): requirements-docs.lock $(RUNTIME)
	$(INSTALL) requirements-docs.lock
	@touch $@

# syft is downloaded in the background, and the regions start to scan when it has arrived.
up: $(RUNTIME) ## Run three regions on this machine (REGIONS, BASE_PORT, AUTH).
	@(test $(BIN)/syft -nt deploy/install_syft.py || reason=$$($(INSTALL_SYFT) $(VENV) 2>&1); \
		test -x $(BIN)/syft || command -v syft >/dev/null || echo "scanning is off: $$reason") &
	@exec $(BIN)/meridian local up

down: $(RUNTIME) ## Stop the regions that `make up` started.
	@exec $(BIN)/meridian local down

demo: $(RUNTIME) ## Push and pull an image, and add sample content to `make up`.
	@exec $(BIN)/meridian local demo

# The bundle's packages must suit the servers, which have at least glibc 2.34, and not this machine.
dist: $(RUNTIME) ## Build the wheel and the server bundle (ARCH).
	rm -rf dist build/bundle
	mkdir -p build/bundle/meridian
	cp deploy/systemd/* build/bundle/meridian
	cp .python-version build/bundle/meridian/python-version
	$(INSTALL_SYFT) --arch $(ARCH) build/bundle/meridian/syft
	$(BIN)/hatchling build --target wheel
	$(BIN)/pip download --quiet --disable-pip-version-check --no-deps --require-hashes -r requirements.lock \
		$(foreach tag,_2_34 _2_28 _2_26 _2_17 2014,--platform manylinux$(tag)_$(ARCH)) \
		--only-binary :all: --no-binary pysyncobj --dest build/bundle/meridian/wheels
	$(BIN)/pip wheel --quiet --disable-pip-version-check --no-deps --use-pep517 --wheel-dir build/bundle/meridian/wheels \
		dist/*.whl build/bundle/meridian/wheels/*.tar.gz
	rm build/bundle/meridian/wheels/*.tar.gz
	tar -C build/bundle --owner=0 --group=0 -czf dist/meridian-linux-$(ARCH).tar.gz meridian

release: dist ## Build the wheel, bundle, image and chart, with checksums.
	deploy/release.sh "$(RELEASE_DIR)" $(if $(BASE_IMAGE),--build-arg=BASE="$(BASE_IMAGE)") \
		$(if $(SYFT_CHANNEL),--build-arg=SYFT_CHANNEL="$(SYFT_CHANNEL)") $(IMAGE_OPTIONS)

test: $(TEST) ## Run the fast tests, which need only Python (ARGS, JOBS).
	$(PYTEST) $(PARALLEL) -m fast $(ARGS)

test-e2e: $(DEV) ## Run the rest of CI's tests (ARGS, JOBS, ENGINE).
	$(PYTEST) $(PARALLEL) -m e2e $(ARGS)

test-slow: $(DEV) ## Run the rare and long tests, for hours (ARGS, JOBS, ENGINE).
	$(PYTEST) $(PARALLEL) -m slow $(ARGS)

test-deploy: $(DEV) dist ## Test everything in deploy/ (needs root; ARGS).
	@.ci/install-clients deploy
	MERIDIAN_REQUIRE_CLIENTS=1 $(PYTEST) -m deploy $(ARGS)

minimal-root:
	@.ci/minimal-root

# Each run is a target named system-ENGINE-SEED-DURATION. It needs two idle cores.
SYSTEM_RUNS ?= raft-4-1h raft-1-20m etcd-1-20m raft-2-20m etcd-2-20m raft-3-20m etcd-3-20m
# Run all features under all faults for three hours (needs root; SYSTEM_RUNS).
whole-system: $(SYSTEM_RUNS:%=system-%)

system-%: $(DEV) install-etcd
	$(BIN)/python -m chaos system --work build/system $(join --engine= --seed= --duration=,$(subst -, ,$*))

.PHONY: install-etcd
install-etcd: | $(BIN)/python
	@.ci/install-clients etcd

coverage: $(DEV) ## Measure the coverage of CI's tests.
	rm -f .coverage .coverage.*
	$(BIN)/coverage run -m pytest $(PARALLEL) -m "not slow and not deploy"
	$(BIN)/coverage combine --quiet
	$(BIN)/coverage html --quiet --directory build/coverage
	for package in consensus replication node; do \
		$(BIN)/coverage report --include="$$package/*" --fail-under=90 || exit; \
	done

# Run the OCI conformance suite and write its reports to build/conformance (needs Go).
conformance: $(RUNTIME)
	@.ci/install-clients conformance
	@$(BIN)/python -m tests.clients.conformance

# Run the crash, power loss, linearizability and simulation tests for hours (ROUNDS, RUNS, SEEDS).
soak: $(DEV)
	$(BIN)/python -m chaos crash --rounds $(ROUNDS)
	$(BIN)/python -m chaos crash --rounds $$(( ($(ROUNDS) + 1) / 2 )) --lossy
	$(BIN)/python -m chaos regions --rounds $$(( $(ROUNDS) * 2 / 5 )) --fault leader
	$(BIN)/python -m chaos regions --rounds $$(( $(ROUNDS) * 2 / 5 )) --fault all
	$(BIN)/python -m chaos regions --rounds $$(( $(ROUNDS) / 5 )) --fault power
	$(BIN)/python -m chaos regions --rounds $$(( $(ROUNDS) / 10 )) --fault partition --fault freeze
	$(BIN)/python -m chaos fsyncs
	$(BIN)/python -m chaos histories --runs $(RUNS) --duration 30s
	@.ci/install-clients etcd
	$(BIN)/python -m chaos histories --runs $$(( ($(RUNS) + 4) / 5 )) --duration 30s --engine etcd
	MERIDIAN_IMAGES=$(ROUNDS) $(BIN)/python -m pytest -q tests/clients/test_skopeo_regions.py tests/clients/test_many_images.py tests/chaos/lab/test_layers.py
	MERIDIAN_KILLS=$(ROUNDS) $(BIN)/python -m pytest -q tests/chaos/crash/test_fetch_crashes.py tests/chaos/crash/test_policy_crashes.py
	MERIDIAN_DURABLE_ROUNDS=$$(( ($(ROUNDS) + 3) / 4 )) MERIDIAN_COLLECT_SECONDS=$$(( $(ROUNDS) * 3 )) MERIDIAN_COLLECT_BLOBS=$$(( $(ROUNDS) * 1000 )) $(BIN)/python -m pytest -q tests/e2e/cluster/test_durable_push.py tests/e2e/node/test_gc.py
	$(BIN)/python -m chaos dos
	@mkdir -p build
	$(BIN)/python -m chaos simulate --seeds $(SEEDS) --state build/simulation.json
	$(BIN)/python -m chaos simulate --intents --seeds 500
	$(BIN)/python -m chaos simulate --seeds $$(( $(SEEDS) / 4 )) --engine etcd --state build/simulation-etcd.json

# Fuzz each parser of untrusted input for MINUTES (default 10). ONLY=http selects one.
fuzz: $(DEV)
	$(INSTALL) requirements-fuzz.lock
	$(BIN)/python -m tests.fuzz --minutes $(or $(MINUTES),10) $(if $(ONLY),--only $(ONLY))

check: $(DEV) ## Check the style, the order of imports and the types.
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports --no-logo
	$(BIN)/mypy

format: $(DEV) ## Sort imports and format the code.
	$(BIN)/ruff check --fix --select I .
	$(BIN)/ruff format .

docs: $(DOCS) ## Build the documentation site in build/site.
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

docs-reference: $(RUNTIME) ## Regenerate the pages that come from the code.
	$(BIN)/python -m docs.generate

# Serve the documentation site at http://127.0.0.1:8000.
docs-serve: $(DOCS)
	$(BIN)/mkdocs serve

# Generate the messages of etcd's API after a change to consensus/etcd/api.proto.
etcd-stubs: | $(BIN)/python
	$(PIP) --target build/protoc --upgrade grpcio-tools==1.86.1
	PYTHONPATH=build/protoc $(BIN)/python -m grpc_tools.protoc -I. --python_out=. --pyi_out=. consensus/etcd/api.proto

lock: | $(BIN)/python ## Update the lock files after a change to pyproject.toml.
	$(INSTALL) requirements-uv.lock
	echo uv | $(LOCK) --python-version $(PYTHON_VERSION) - -o requirements-uv.lock
	$(LOCK) --extra server --group build pyproject.toml -o requirements.lock
	$(LOCK) --group dev --constraint requirements.lock -o requirements-dev.lock
	$(LOCK) --group test --constraint requirements.lock --constraint requirements-dev.lock -o requirements-test.lock
	$(LOCK) --group bench --constraint requirements.lock --constraint requirements-dev.lock -o requirements-bench.lock
	$(LOCK) --group docs --constraint requirements.lock --constraint requirements-dev.lock -o requirements-docs.lock
	$(LOCK) --group fuzz -o requirements-fuzz.lock

# `python -m bench` lists all benchmarks. Only a complete run replaces the results in bench/results.
bench: $(RUNTIME) ## Compare speed and memory with other registries (ONLY, QUICK).
	@.ci/install-clients bench
	$(BIN)/python -m bench registries $(if $(QUICK),--quick) $(if $(ONLY),--only "$(ONLY)") \
		$(if $(QUICK)$(subst TLS,,$(ONLY)),,--publish)

# Compare the speed of the working tree with the revision BASE (ONLY=word).
bench-compare: $(RUNTIME)
	$(BIN)/python -m bench compare $(or $(BASE),$(error set BASE to a git revision)) $(if $(ONLY),--only "$(ONLY)")

# Measure both log engines with 3, 6 and 12 nodes, and under overload (needs wrk).
bench-scale: $(RUNTIME)
	@.ci/install-clients etcd
	$(BIN)/python -m bench scale --publish

clean: ## Remove .venv, build output and caches. Cluster data is kept.
	rm -rf $(VENV) build dist .mypy_cache .ruff_cache .import_linter_cache .pytest_cache .hypothesis .coverage*
