# SPDX-License-Identifier: Apache-2.0
# Everything a person types. Each target does its own set-up and may be run again at any time.

BIN := .venv/bin
# Installs what `.ci/packages` names for the target that calls it.
SETUP = .ci/setup $@
# Runs a command to which the machine has no other programs than those.
DECLARED = $(BIN)/python -m tests.declared $@
C_FILES := $(wildcard ebpf/*.[ch] cext/*.[ch] cext/*/*.[ch] bench/*/*.[ch] tests/*/*.[ch] tests/*/support/*.c tests/native/shim/*/*.h)
# Tests start farmd thousands of times. Without bytecode on disk, each start compiles it.
unexport PYTHONDONTWRITEBYTECODE

# `make test` first runs what no busy machine can fail, then real farms and mirrors.
FAST := tests/unit tests/released tests/sim tests/packet tests/native/test_kernel.py tests/checksum/test_sync.py \
	tests/metrics/test_promtool.py
REAL := tests/servers/test_second_python.py tests/lab/test_serving.py tests/lab/test_faults.py::test_link_loss \
	tests/lab/test_faults.py::test_a_minority_serves_nothing tests/mirror/test_tls.py
# SEED=N repeats a run, WHOLE=1 runs all files and cases, SHARD=I/N one share of them, and RECORD=1 keeps the durations.
# RESUME=1 finishes the last run of this commit.
LONG := $(BIN)/python -m tests.long $(if $(SEED),--seed $(SEED)) $(if $(WHOLE),--whole) \
	$(if $(SHARD),--shard $(SHARD)) $(if $(RECORD),--record) $(if $(RESUME),--resume)
# Without what `make test` runs. The checksum tests have more seeds in a long run.
NOT_QUICK := $(foreach path,$(filter-out tests/checksum/%,$(FAST)) $(REAL),--quick $(path))
# Every file stays in one worker, so that its tests may share a farm.
TWO_AT_ONCE := -n 2 --dist loadfile --no-loadscope-reorder

.PHONY: help demo test acceptance test-long test-changed check setup bare clean fuzz kernels mirror servers vms deb packages repository lock console docs figures pictures

help:
	@echo "make demo      three nodes, one virtual IP, on this machine: a drain, a pulled cable, a dead application (as root)"
	@echo "make test      style, types and the quick tests (as root, ten minutes)"
	@echo "make check     style and types only"
	@echo "make acceptance  the package as users meet it: Debian's kernels, an upgrade, a power cut, the first pages (as root)"
	@echo "make test-changed  the slow tests of the packages that differ from the upstream main, or from BASE=COMMIT (as root)"
	@echo "make test-long an hour of the slow tests, or all with WHOLE=1 (as root); these three are among them:"
	@echo "make mirror    the mirror: real processes, four databases, faults, kills"
	@echo "make servers   whole Debian servers with systemd on this machine: packages, reboots, power cuts"
	@echo "make console   all pages in a real browser, with axe-core"
	@echo "make fuzz      the filter against its oracle, 10 million packets, and ten minutes of libFuzzer"
	@echo "make kernels   the packet tests and a tiebreaker on NFS under Debian's own kernel, in QEMU (as root)"
	@echo "make vms       Debian 12 and 13 in QEMU: the README's commands, power cuts, SELinux (as root)"
	@echo "make bare      the README's commands in a bare Debian 12 and 13, or in DEBIAN=13 (as root, 15 minutes each)"
	@echo "make deb       the .deb for this machine's architecture, in dist/"
	@echo "make packages  .deb and .rpm for x86-64 and arm64, in dist/release/"
	@echo "make repository KEY=... URL=...  signed apt and dnf repositories, in dist/repository/"
	@echo "make docs      the generated pages and diagrams in docs/, and the manual as a site in .build/manual"
	@echo "make figures   measures docs/figures.md anew on an idle machine (as root, 120 minutes); ONLY='NAME...', RESUME=1"
	@echo "make pictures  the screenshots in docs/console, from a lab under load (as root, seven minutes)"
	@echo "make setup     .venv with the tools of development, C and BPF, and what \`farmctl lab\` needs"
	@echo "make clean     remove what was built, .venv included"

demo:
	@$(SETUP)
	@$(BIN)/farmctl lab demo

test: check
	@$(SETUP)
	@$(DECLARED) $(BIN)/pytest -q $(TWO_AT_ONCE) -m "not long and not real_time" $(FAST)
	@$(DECLARED) packaging/build
	@$(DECLARED) $(BIN)/python -m farmd.lab.serverdisk 13
	@$(DECLARED) $(BIN)/pytest -q $(TWO_AT_ONCE) -m "not long" $(REAL)

acceptance: deb
	@$(SETUP)
	@$(BIN)/pytest -q --durations=10 $(TWO_AT_ONCE) --dist loadgroup -m "not real_time" tests/acceptance
	@$(BIN)/pytest -q -m real_time tests/acceptance

test-long: deb
	@$(SETUP)
	@$(BIN)/python -m tests.mirror.support.suites
	@$(LONG) $(NOT_QUICK)

test-changed: deb
	@$(SETUP)
	@$(BIN)/python -m tests.mirror.support.suites
	@$(LONG) $(NOT_QUICK) --changed $(if $(BASE),--base $(BASE))

fuzz:
	@$(SETUP)
	@$(BIN)/python -m tests.native.mutants
	@$(BIN)/python -m tests.native.campaign
	@$(BIN)/python -m tests.native.fuzz

kernels:
	@$(SETUP)
	@$(BIN)/python -m tests.kernels.run
	@$(BIN)/pytest -q tests/kernels/test_nfs_store.py

mirror:
	@$(SETUP)
	@$(BIN)/python -m tests.mirror.support.suites
	@$(LONG) tests/mirror tests/checksum tests/sim/mirror

console:
	@$(SETUP)
	@$(BIN)/pytest tests/browser

deb:
	@$(SETUP)
	@packaging/build

packages:
	@$(SETUP)
	@packaging/build --all

repository: packages
	@$(SETUP)
	@packaging/repository "$(KEY)" "$(URL)"

docs:
	@$(SETUP)
	@$(BIN)/python -m tests.diagrams
	@$(BIN)/python -m bench.figures
	@$(BIN)/python packaging/dashboard.py
	@$(BIN)/python packaging/alerts.py
	@$(BIN)/python packaging/manual.py --reference --check --site .build/manual

figures: deb
	@$(SETUP)
	@$(BIN)/python -m bench.measure $(if $(RESUME),--resume) $(ONLY)

pictures: deb
	@$(SETUP)
	@$(BIN)/python -m tests.browser.pictures

lock:
	@$(SETUP)
	@$(BIN)/python packaging/lock.py

servers: deb
	@$(SETUP)
	@$(LONG) tests/servers

vms: deb
	@$(SETUP)
	@$(BIN)/pytest -x -s tests/vms

bare:
	@$(SETUP)
	@$(BIN)/python -m tests.bare $(DEBIAN)

check:
	@$(SETUP)
	@$(BIN)/ruff check
	@$(BIN)/ruff format --check
	@$(BIN)/mypy
	@$(if $(C_FILES),clang-format --dry-run -Werror $(C_FILES))

setup:
	@$(SETUP)

clean:
	@rm -rf .venv .build build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis
	@find farmd tests bench cext -name __pycache__ -type d -prune -exec rm -rf {} +
	@find farmd \( -name '*.so' -o -name '*.bpf.o' \) -delete
