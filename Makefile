# SPDX-License-Identifier: Apache-2.0
# Everything a person types. Each target does its own set-up and may be run again at any time.

# Debian's own interpreter by default: wheels and C modules are then built for what servers run.
PYTHON ?= /usr/bin/python3
BIN := .venv/bin
C_FILES := $(wildcard ebpf/*.[ch] cext/*.[ch] cext/*/*.[ch] bench/*.[ch] tests/*/*.[ch] tests/native/shim/*/*.h)

# $(call pytest,OPTIONS OF THE FIRST RUN,PATHS). Real farms miss their time on a machine that is busy: what failed is run
# again, alone, at most twice, and counts if it fails each time. A broken promise (tests/promises.py) counts at once.
again = { status=$$?; [ $$status = 1 ] || exit $$status; $(BIN)/pytest --last-failed --last-failed-no-failures none $(1); }
pytest = $(BIN)/pytest $(1) $(2) || $(call again,$(2)) || $(call again,$(2))
MIRROR := tests/sim/mirror tests/checksum tests/mirror

.PHONY: demo test check setup clean help fuzz kernels mirror servers deb lock console diagrams

help:
	@echo "make demo    three nodes, one virtual IP, on this machine: a drain, a pulled cable, a dead application (as root)"
	@echo "make test    all checks and all tests (as root)"
	@echo "make check   style and types only"
	@echo "make fuzz    the filter against its oracle, 10 million packets, and ten minutes of libFuzzer"
	@echo "make kernels the packet tests that matter under Debian's own kernel, in QEMU (as root, ten minutes)"
	@echo "make mirror  all tests of the mirror: real processes, four databases, faults, kills (as root, two hours)"
	@echo "make console all pages in a real browser, with axe-core (as root)"
	@echo "make servers whole Debian servers with systemd on this machine: package, reboots, power cuts (as root)"
	@echo "make deb     the package for Debian 12, in dist/"
	@echo "make diagrams the state diagrams in docs/, from the tables in the code"
	@echo "make setup   packages, .venv, C and BPF; the others call it"
	@echo "make clean   remove what was built, .venv included"

demo: setup
	@$(BIN)/farmctl demo

# Every file stays in one worker, so that its tests may share a farm.
# One test installs the package on whole servers.
test: check
	@packaging/build
	@$(BIN)/python -m farmd.lab.serverdisk
	@$(call pytest,-n 3 --dist loadfile --no-loadscope-reorder)

fuzz: setup
	@$(BIN)/python -m tests.native.mutants
	@$(BIN)/python -m tests.native.campaign
	@$(BIN)/python -m tests.native.fuzz

kernels: setup
	@$(BIN)/python -m tests.kernels.run

mirror: export FARMD_CHECKSUM_LONG = 1
# One seed for all three runs: with a new seed, a test that has found a defect would pass when it is run again.
mirror: export FARMD_MIRROR_SEED := $(or $(FARMD_MIRROR_SEED),$(shell shuf -i 1000-4294967295 -n 1))
mirror: setup
	@echo "To repeat this run: FARMD_MIRROR_SEED=$$FARMD_MIRROR_SEED make mirror"
	@PYTHON="$(PYTHON)" .ci/setup databases
	@$(call pytest,,$(MIRROR))

console: setup
	@$(BIN)/pytest tests/browser

deb: setup
	@PYTHON="$(PYTHON)" .ci/setup package
	@packaging/build

diagrams: setup
	@$(BIN)/python -m tests.diagrams

lock: setup
	@$(BIN)/python packaging/lock.py

servers: deb
	@PYTHON="$(PYTHON)" .ci/setup databases
	@packaging/previous
	@$(BIN)/python -m farmd.lab.serverdisk
	@$(BIN)/pytest tests/servers

check: setup
	@$(BIN)/ruff check
	@$(BIN)/ruff format --check
	@$(BIN)/mypy
	@$(if $(C_FILES),clang-format --dry-run -Werror $(C_FILES))

setup:
	@PYTHON="$(PYTHON)" .ci/setup

clean:
	@rm -rf .venv .build build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis
	@find farmd tests bench cext -name __pycache__ -type d -prune -exec rm -rf {} +
	@find farmd \( -name '*.so' -o -name '*.bpf.o' \) -delete
