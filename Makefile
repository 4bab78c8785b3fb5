# Everything sets itself up: `make demo` and `make test` work in an empty clone with Python 3.11+.
PYTHON ?= python3
BIN := .venv/bin
SYSTEM_PYTHON ?= /usr/bin/python3
SOAK_MINUTES ?= 60
# Rooms of daemons are one worker's, one after another, and all else is for the others (tests/conftest.py).
JOBS ?= 3
SLOW := (daemon or netns or browser or model or torch or slow)
# Of ten thousand modules only those that are used are compiled, by an import after the installation.
PIP_INSTALL = $(BIN)/python -m pip install -qq --disable-pip-version-check --no-compile -c constraints.txt
BUILD_KERNELS = $(BIN)/python -m meshd.install.kernels --install
PREBUILT_LLAMA := test .venv/gguf -nt .venv/base || .ci/gguf --ready
# Hundreds of processes are started; each would compile everything anew.
unexport PYTHONDONTWRITEBYTECODE
# What differs between builds of Python: TLS and the end of its links, signals, and a worker with llama.cpp.
SYSTEM_ROOMS := tests/room/test_keyed.py \
	tests/room/failures/test_faults.py::test_an_answer_outlives_its_entry \
	tests/room/failures/test_leaving.py::test_a_node_that_is_told_to_stop_finishes_and_says_goodbye \
	tests/room/models/test_kv_type.py::test_a_takeover_in_q8_is_exact

PLATFORM_TESTS := $(patsubst tests/devices/test_%.py,test-%,$(wildcard tests/devices/test_*.py))

.PHONY: help demo kernels kernels-all wheel model test test-slow test-all test-system test-household $(PLATFORM_TESTS) lint lint-platforms docs pin bench soak clean
.DEFAULT_GOAL := help

help: ## what can be made
	@grep -E '^[a-z-]+:.*##' Makefile | sed -E 's/:.*## /\t/' | expand -t 14
	@echo "platform tests, for other devices (CONTRIBUTING.md): $(PLATFORM_TESTS)"

.venv/base: pyproject.toml constraints.txt
	@echo "== setting up .venv (a minute or two the first time)"
	@"$(PYTHON)" -c 'import sys; sys.exit(sys.version_info < (3, 11) and "meshd needs Python 3.11 or newer; say make PYTHON=python3.15")'
	@test -x $(BIN)/pip || "$(PYTHON)" -m venv .venv
	@$(BUILD_KERNELS) best || true
	@echo "== installing meshd's dependencies"
	@$(PIP_INSTALL) -e .
	@$(BIN)/python -c 'import meshd.daemon, meshd.cli.app, meshd.inference.text.worker.__main__'
	@touch $@

.venv/torch: .venv/base
	@echo "== adding torch (a few minutes the first time: it is large)"
	@$(PIP_INSTALL) -e '.[engine]'
	@echo "== compiling torch's modules"
	@$(BIN)/python -c 'import meshd.inference.torch_engine.stage'
	@touch $@

.venv/ready: .venv/torch
	@echo "== adding the tools of the tests"
	@$(PIP_INSTALL) -e '.[dev]'
	@$(BIN)/python -c 'import openai, pytest'
	@touch $@

.venv/gguf: .venv/ready .ci/gguf
	@.ci/gguf

demo: .venv/base ## daemons on loopback elect their layers, and survive faults
	@$(PREBUILT_LLAMA) || $(MAKE) --silent .venv/torch
	@$(BIN)/meshd demo

kernels: .venv/base ## compile this device's kernels again after a change of their C source
	@$(BUILD_KERNELS) own

kernels-all: kernels ## the kernels of every device
	@$(BUILD_KERNELS) all

wheel: kernels-all ## a wheel for release, with the kernels of every device, in dist
	rm -rf build/lib
	$(BIN)/python -m pip wheel -q --disable-pip-version-check --no-deps -w dist .

model: .venv/ready .venv/gguf kernels
	@$(BIN)/python -m tests.environment pull smollm2-135m@bf16

# Compiling llama.cpp would take longer than the quick tests. Without a prebuilt one, those that need it are skipped.
test: $(if $(TESTS),model,.venv/ready kernels) ## the quick tests, or all that TESTS names
	@$(PREBUILT_LLAMA) || echo "== skipping the tests that need it; make test-all compiles it and runs them"
	$(BIN)/python -m pytest -q -n $(JOBS) -m "not soak$(if $(TESTS),, and not $(SLOW))" $(TESTS)

test-slow: model kernels-all ## the tests with daemons, a browser, torch or a real model (among TESTS)
	$(BIN)/python -m pytest -q -n $(JOBS) -m "not soak and $(SLOW)" $(TESTS)

test-all: model test test-slow ## both

test-system: .venv/system/ready ## the tests of links, and five rooms, under the system's own Python
	.venv/system/bin/python -m pytest -q -n $(JOBS) -m "not soak" tests/links $(SYSTEM_ROOMS)

test-household: .venv/gguf kernels ## real daemons under memory limits and random faults (root; MESHD_SEED, SOAK_MINUTES)
	$(BIN)/python -m pytest -q -s -o faulthandler_timeout=0 tests/household/test_household.py

# A platform test sets itself up, and says meanwhile what it builds.
$(PLATFORM_TESTS): test-%: model kernels-all
	$(BIN)/python -m pytest -v -s -o faulthandler_timeout=0 tests/devices/test_$*.py $(ALSO)

test-mac: ALSO = tests/platforms

# Its ssl module may behave differently. Where both have one ABI, it uses the packages of .venv.
.venv/system/ready: .venv/ready
	@rm -rf .venv/system
	@abi='import sysconfig; print(sysconfig.get_config_var("SOABI"))'; \
	if [ "$$($(SYSTEM_PYTHON) -c "$$abi")" = "$$($(BIN)/python -c "$$abi")" ]; then \
		$(SYSTEM_PYTHON) -m venv --without-pip .venv/system && \
		cd .venv/system/lib/python3* && rmdir site-packages && ln -s ../../../lib/python3*/site-packages .; \
	else \
		$(SYSTEM_PYTHON) -m venv .venv/system && \
		.venv/system/bin/python -m pip install -q --no-compile -c constraints.txt -e '.[engine,dev]' && \
		VENV=.venv/system .ci/gguf; \
	fi
	@touch $@

lint: .venv/ready ## ruff and mypy
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy

lint-platforms: .venv/ready ## mypy as on Windows and macOS
	$(BIN)/mypy --platform win32 --cache-dir .mypy_cache/win32
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin

docs: .venv/gguf ## regenerate the tables and charts of the manual (takes minutes)
	$(BIN)/python -m tests.docs.configuration
	$(BIN)/python -m benchmarks.charts
	$(BIN)/python -m tests.docs.large_models

pin: .venv/ready ## move the pin of llama.cpp to BINDINGS and RELEASE, and run its checks
	$(BIN)/python -m tests.move_pin $(BINDINGS) $(RELEASE)
	$(MAKE) .venv/gguf
	$(BIN)/python -c "from tests.move_pin import record_signature; record_signature()"
	$(MAKE) test TESTS="tests/install tests/inference/llama tests/chain/replication tests/room/models/test_gguf.py"
	$(BIN)/python -m tests.docs.architectures
	$(MAKE) soak TESTS=tests/room/models/test_architectures.py

bench: .venv/gguf kernels ## every benchmark, JSON lines under benchmarks/results
	@$(BIN)/meshd pull smollm2-135m@bf16
	$(BIN)/python -m benchmarks $(BENCH)

soak: model ## the long tests (SOAK_MINUTES)
	SOAK_MINUTES=$(SOAK_MINUTES) $(BIN)/python -m pytest -q -m soak $(TESTS)

clean: ## forget .venv, caches and results (models stay in the store)
	rm -rf .venv meshd/inference/llama_engine/kernels/built build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis benchmarks/results/*.jsonl
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
