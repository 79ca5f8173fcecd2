# `make help` lists the targets.

SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
# A target whose name is a plain word is not a file.
.PHONY: $(shell sed -n 's/^\([a-z][a-z0-9-]*\):.*/\1/p' Makefile)

CARGO ?= cargo
# A wrapper from the environment would replace that of the test build.
unexport RUSTC_WORKSPACE_WRAPPER
TARGET := x86_64-unknown-linux-gnu
# Built with the whole workspace, never alone: another set of features would compile half the tree again.
IMAGE := target/$(TARGET)/release/image
# Where downloads and unpacked packages are kept.
export LQX_CACHE ?= $(CURDIR)/.cache
# What is slow to build and the same for every checkout: QEMU, the last release and CI's build.
export LQX_USER_CACHE ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/limiquantix

PACKAGES := apt build-essential busybox-static bzip2 cmake cpio debian-archive-keyring dnsmasq-base dosfstools dpkg e2fsprogs gdisk git iproute2 kmod lz4 mtools ovmf qemu-system-x86 qemu-utils seabios socat squashfs-tools swtpm util-linux wireguard-tools xorriso xz-utils zip zstd
# A Node.js from elsewhere is left alone.
PACKAGES += $(if $(shell command -v npm),,nodejs npm)

help: ## Show this list
	@grep -hE '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sort | awk -F ':.*## ' '{ printf "  make %-14s %s\n", $$1, $$2 }'

deps: packages nextest ## Install cargo-nextest and the required Debian packages (without root, prints the apt command)

# Built into the cache unless the installed version is recent enough.
NEXTEST_VERSION := $(shell sed -n 's/^nextest-version = "\(.*\)"/\1/p' .config/nextest.toml)
# Debian leaves the system programs out of an ordinary user's path.
export PATH := $(LQX_CACHE)/nextest/bin:$(PATH):/usr/sbin

nextest:
	@$(CARGO) nextest show-config version >/dev/null 2>&1 || \
	$(CARGO) install --debug --force --locked --version $(NEXTEST_VERSION) --root $(LQX_CACHE)/nextest cargo-nextest

packages:
	@testbed/packages.sh install $(PACKAGES)

NPM := npm --prefix dashboard
NODE_MODULES := dashboard/node_modules/.package-lock.json
$(NODE_MODULES): dashboard/package.json dashboard/package-lock.json
	@command -v npm >/dev/null || testbed/packages.sh install nodejs npm
	$(NPM) ci --include=dev --ignore-scripts --no-audit --no-fund

# Directories are prerequisites too, so that deleting a source file causes a rebuild.
dashboard/dist/index.html: $(NODE_MODULES) api/openapi.json docs/reference/alerts.md $(shell find $(wildcard $(addprefix dashboard/,src public scripts index.html vite.config.* tsconfig*)) -name generated -prune -o -print)
	$(NPM) run build

# The manual is part of the images, and new images discard the recorded results of appliance tests.
# The targets that resume from those results therefore ignore edits to the manual.
export LQX_KEEP_MANUAL ?= $(filter prove test-full soak,$(MAKECMDGOALS))
MANUAL := dashboard/dist/manual/index.html
MANUAL_SOURCES := $(shell find docs dashboard/manual) $(shell sed -n 's|^  "\(.*/.*\)",$$|\1|p' dashboard/manual/sources.js)
$(MANUAL): dashboard/dist/index.html $(if $(LQX_KEEP_MANUAL),,$(MANUAL_SOURCES))
	$(NPM) run manual

manual: $(MANUAL) ## Build the manual as a static site: dashboard/dist/manual/

# hostd embeds the archive that LQX_DASHBOARD names.
DASHBOARD := target/dashboard.tar
$(DASHBOARD): $(MANUAL)
	rm -rf target/dashboard && mkdir -p target && cp -r dashboard/dist target/dashboard
	gzip -9nr target/dashboard
	cd target/dashboard && tar --sort=name --mtime=@0 --owner=0 --group=0 --mode=a=rX -cf ../dashboard.new *
	mv target/dashboard.new $@

dashboard: $(DASHBOARD) ## Build the web dashboard with the manual: dashboard/dist/

# The features of the programs that we ship.
SHIPPED := --release --locked --workspace --no-default-features --exclude hostd-fake --exclude hostd-dev
WITH_DASHBOARD := LQX_DASHBOARD="$(CURDIR)/$(DASHBOARD)"
binaries: $(DASHBOARD) ## Build hostd, init, lqx, the guest agent and the build tools
	$(WITH_DASHBOARD) $(CARGO) build $(SHIPPED) --bins

# The Windows programs need a cross-compiler, so only releases and the full test tier include them.
WINDOWS_TARGET := x86_64-pc-windows-gnu
WINDOWS_AGENT := $(CURDIR)/target/$(WINDOWS_TARGET)/release/lqx-agent.exe
WINDOWS_CLI := $(CURDIR)/target/$(WINDOWS_TARGET)/release/lqx.exe
WINDOWS ?= $(if $(filter buildroot,$(BASE))$(filter release $(if $(ONLY),,test-full),$(MAKECMDGOALS)),1)
ifeq ($(WINDOWS),1)
export LQX_WINDOWS_AGENT := $(WINDOWS_AGENT)
rootfs uki iso disk pxe images: agent-windows
release: lqx-windows
PACKAGES += gcc-mingw-w64-x86-64-win32 nasm
endif

# Not `packages`, which make runs only once, perhaps earlier and without the cross-compiler.
windows-toolchain: packages
	@testbed/packages.sh install gcc-mingw-w64-x86-64-win32 nasm
	rustup target add $(WINDOWS_TARGET)

agent-windows: windows-toolchain ## Build the Windows guest agent (WINDOWS=1 puts it on the images' guest tools CD)
	$(CARGO) build --release --locked --package lqx-agent --target $(WINDOWS_TARGET)

lqx-windows: windows-toolchain ## Build lqx for Windows: target/x86_64-pc-windows-gnu/release/lqx.exe
	$(CARGO) build --release --locked --package cli --target $(WINDOWS_TARGET)

# The base system of the images: see buildroot-external/README.md.
BASE := $(if $(filter release buildroot sources,$(MAKECMDGOALS)),buildroot,debian)
ifeq ($(BASE),buildroot)
ifeq ($(BUILDROOT),)
$(error set BUILDROOT to a Buildroot source directory, or use BASE=debian for a development image)
endif
BUILDROOT_OUTPUT ?= $(LQX_CACHE)/buildroot
export LQX_BUILDROOT_OUTPUT := $(abspath $(BUILDROOT_OUTPUT))
IMAGE += --binaries "$(LQX_BUILDROOT_OUTPUT)/target/bin"
PACKAGES += bc bison bzip2 file flex patch perl rsync unzip wget
rootfs uki iso disk pxe images: buildroot
else ifneq ($(BASE),debian)
$(error BASE must be debian or buildroot, not "$(BASE)")
endif

# zstd is smaller than the default, LZ4, but slower to build and to boot under emulation. Every
# target on the release base uses it, so that the tests boot the files that we ship.
ifneq ($(filter buildroot,$(BASE))$(filter release,$(MAKECMDGOALS)),)
IMAGE += --compression zstd
endif

buildroot: packages binaries ## Build the release base (BUILDROOT=path); other targets use it with BASE=buildroot
	buildroot-external/build.sh "$(BUILDROOT)" "$(LQX_BUILDROOT_OUTPUT)" "$(BUILDROOT_CONFIG)"

guest: binaries ## Build the demo guest: dist/guest/
	$(IMAGE) guest

rootfs: binaries ## Build the kernel and initramfs for direct boot: dist/vmlinux, dist/initrd.*
	$(IMAGE) rootfs

keys: binaries ## Create the signing keys unless they exist (LQX_KEYS=keys)
	$(IMAGE) keys

keys-rotate: binaries ## Switch to the next signing key
	$(IMAGE) keys --rotate

uki: binaries ## Build the unified kernel image: dist/limiquantix.efi
	$(IMAGE) uki

iso: binaries ## Build the installer ISO: dist/limiquantix.iso
	$(IMAGE) iso

disk: binaries ## Build a preinstalled disk image: dist/limiquantix.raw (8 GiB, sparse)
	$(IMAGE) disk

pxe: binaries ## Build the network boot files: dist/pxe/
	$(IMAGE) pxe

images: binaries ## Build all images, the demo guest and dist/manifest.json
	$(IMAGE) all

VERSION := $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)

# The tools that build, lint and test the integrations.
PYTHON_TOOLS := $(LQX_CACHE)/python/bin
$(PYTHON_TOOLS)/.installed: integrations/requirements.txt
	@python3 -c 'import ensurepip' 2>/dev/null || testbed/packages.sh install python3-venv
	python3 -m venv $(LQX_CACHE)/python
	$(PYTHON_TOOLS)/pip install --quiet --disable-pip-version-check --no-compile --requirement $<
	touch $@
WITH_PYTHON := PATH="$(PYTHON_TOOLS):$$PATH"

PYTHON_CLIENT := target/python/pyproject.toml
$(PYTHON_CLIENT): $(PYTHON_TOOLS)/.installed api/openapi.json $(shell find integrations/python -name __pycache__ -prune -o -print)
	$(WITH_PYTHON) python3 integrations/python/generate.py $(@D)

# Shares the main workspace's build directory and dependencies, but never its `cargo build`.
PROVIDER := --release --locked --manifest-path integrations/terraform/Cargo.toml --features shared-build

integrations: terraform-provider ansible-collection python-client packer-template ## Pack the Terraform provider, Ansible collection, Python client and Packer template: dist/integrations/
terraform-provider: packages
	$(CARGO) build $(PROVIDER) --target-dir target
	integrations/pack.sh terraform target/$(TARGET)/release/terraform-provider-limiquantix dist/integrations
ansible-collection: $(PYTHON_TOOLS)/.installed
	$(WITH_PYTHON) integrations/pack.sh ansible integrations/ansible dist/integrations
python-client: $(PYTHON_CLIENT)
	$(WITH_PYTHON) integrations/pack.sh python target/python dist/integrations
packer-template:
	integrations/pack.sh packer integrations/packer dist/integrations
terraform-lock:
	cp Cargo.lock integrations/terraform/
	$(CARGO) metadata --quiet --format-version 1 --manifest-path integrations/terraform/Cargo.toml >/dev/null

# A release uses exactly the pinned packages.
release: export LQX_LOCKED := 1
release: images integrations ## Pack lqx, its completions and man pages, the ISO, the UKI, the PXE files and the integrations: dist/release/
	image/release.sh limiquantix-$(VERSION)-x86_64 target/$(TARGET)/release/lqx dist dist/release $(if $(filter 1,$(WINDOWS)),"$(WINDOWS_CLI)")

sources: ## Collect the sources of a release's GPL parts: dist/release/ (ONLY=package: download only its sources)
	@testbed/packages.sh install ca-certificates jq
	image/sources.sh limiquantix-$(VERSION)-x86_64 dist/release $(ONLY)

base-update: binaries ## Pin the current versions of the Debian base in image/base/debian.lock
	$(IMAGE) base-update

TESTBED := target/$(TARGET)/release/testbed
FILTER := $(if $(ONLY),--only '$(ONLY)')

TEST_BUILD := target/tests/$(TARGET)/release
PROGRAMS := hostd image init lab-agent lqx lqx-agent
BUILD_FOR_TESTS := $(CARGO) build --release --config .cargo/tests.toml --locked --workspace
test-binaries:
	$(BUILD_FOR_TESTS) --lib --bins --tests
test-programs: packages $(DASHBOARD)
	$(WITH_DASHBOARD) $(BUILD_FOR_TESTS) $(addprefix --bin ,$(PROGRAMS) testbed)
test-images:
	install -Ds -t target/tests/programs $(addprefix $(TEST_BUILD)/,$(PROGRAMS))
	$(TEST_BUILD)/image all --binaries target/tests/programs --dist target/tests/dist

# `make run` and the short tier boot the test build, so that our crates are compiled only once. Its
# images stay out of dist/, and their console says that they are not for real servers.
BUILD ?= $(if $(ONLY)$(filter buildroot,$(BASE))$(filter 1,$(WINDOWS)),release,test)
ifeq ($(BUILD),test)
TESTED := LQX_IMAGES_TARGET=test-images LQX_BINARIES=$(CURDIR)/target/tests/programs LQX_DIST=$(CURDIR)/target/tests/dist
DEMO := $(TEST_BUILD)/testbed
run: test-programs
else
TESTED := LQX_IMAGES_TARGET=images LQX_BINARIES=$(CURDIR)/target/$(TARGET)/release
DEMO := $(TESTBED)
run: images
endif

# Fails before the images are built.
ifeq ($(filter run,$(MAKECMDGOALS)) $(STORAGE),run replicated)
ifneq ($(filter 1 2,$(or $(HOSTS),1)),)
$(error STORAGE=replicated needs at least three hosts: make run HOSTS=3 STORAGE=replicated)
endif
endif

run: packages ## Install the ISO in QEMU and start a guest (HOSTS=3: cluster and live migration; with STORAGE=replicated: failover; HEADLESS=1: exit when done; BUILD=test|release)
	$(if $(filter test,$(BUILD)),$(MAKE) test-images)
	$(TESTED) $(DEMO) run $(if $(filter 1,$(HEADLESS)),--headless) $(if $(HOSTS),--hosts $(HOSTS)) $(if $(STORAGE),--storage $(STORAGE))

LAST_RELEASE := b61f664f
LAST_RELEASE_DIRECTORY := $(LQX_USER_CACHE)/releases/$(LAST_RELEASE)
include testbed/needs.mk
# With this variable, the runner provides what the selected tests need.
test prove test-full soak test-kvm test-intel testbed bench: export LQX_MAKE := $(MAKE)

test: deps test-binaries ## Run the short test tier, as CI does (ONLY=text: matching tests of any tier; BUILD=test|release)
	$(TESTED) $(TEST_BUILD)/testbed test --tier short $(FILTER)

# MINUTES includes the time that the prerequisites take.
STARTED := $(shell date +%s)
MINUTES_LEFT = $$(left=$$(( $(MINUTES) - ($$(date +%s) - $(STARTED) + 59) / 60 )); echo $$(( left > 0 ? left : 0 )))

RESUME = $(or $(FILTER),--resume $(if $(MINUTES),--minutes $(MINUTES_LEFT)) $(if $(GROUP),--group $(GROUP)))

prove: deps images ## Run the short tier, its slow variants, and each mechanism once on appliances; resumes (MINUTES=limit, GROUP=a,b, SEED=n)
	$(TESTBED) test --tier prove $(RESUME) $(if $(SEED),--seed $(SEED))

test-full: deps images ## Run every variant; takes hours and resumes (MINUTES=limit, ONLY=text)
	$(TESTBED) test --tier full $(RESUME)

soak: deps images ## Run the tests with high repeat counts; resumes (MINUTES=limit, ONLY=text)
	$(TESTBED) test --tier soak $(RESUME)

IN_VERIFIER := cd testbed/verifier && $(CARGO)

verifier: packages ## Build the small test guest that verifies its memory and its disks
	$(IN_VERIFIER) build --release --locked

dev: dashboard ## Start a native cluster with the dashboard and simulated VMs (HOSTS=3, DIR=target/dev)
	$(CARGO) build --release --config .cargo/tests.toml --locked -p hostd-dev -p cli --bins
	$(TEST_BUILD)/hostd-dev --dir "$(or $(DIR),target/dev)" --hosts $(or $(HOSTS),3) --dashboard dashboard/dist

screenshots: $(browser.targets) ## Take the manual's screenshots of the dashboard: docs/images/
	testbed/packages.sh install pngquant $(browser.packages)
	$(CARGO) build --release --config .cargo/tests.toml --locked -p hostd-dev -p cli --bins
	$(browser.variables) LQX_HOSTD_DEV="$(CURDIR)/$(TEST_BUILD)/hostd-dev" $(NPM) run screenshots -- manual.spec

quick: nextest ## Run the native tests, which need no KVM, QEMU or root (ONLY=text)
	$(CARGO) build --quiet --release --config .cargo/tests.toml --locked --workspace --bin testbed
	$(vcsim.variables) $(TEST_BUILD)/testbed test native $(FILTER)

# Cargo locks its build directory, so Clippy needs its own to run beside another build.
LINT_FLAGS := $(if $(LINT_DIR),--target-dir "$(LINT_DIR)" --config 'build.build-dir="$(LINT_DIR)"')

# A new LINT_DIR starts with the macros, build scripts and C libraries that the main build has
# finished. Fingerprints are copied first, so Cargo rebuilds whatever was unfinished or is missing.
LINT_SHARED := release/.fingerprint $(TARGET)/release/.fingerprint release/build release/deps $(TARGET)/release/build
SEED_LINT_DIR = if [ ! -d "$(LINT_DIR)" ]; then for part in $(LINT_SHARED); do \
	mkdir -p "$(LINT_DIR)/$$part"; cp -aT "target/$$part" "$(LINT_DIR)/$$part" || true; done; fi

# The client's own modules are checked beside the generated ones that they import.
PYTHON_SOURCES = $(patsubst integrations/python/limiquantix/%,target/python/limiquantix/%,$(shell git ls-files '*.py' ':!*/tests/*' ':!*/read_seed.py'))

lint: $(DASHBOARD) $(PYTHON_CLIENT) ## Check formatting, types and lints (LINT_DIR=path: use a separate build directory)
	$(CARGO) fmt --all --check
	$(NPM) run typecheck
	$(NPM) run lint
	$(PYTHON_TOOLS)/ruff check --quiet --no-cache
	$(PYTHON_TOOLS)/ruff format --quiet --no-cache --check
	MYPYPATH=target/python $(PYTHON_TOOLS)/mypy $(PYTHON_SOURCES)
	$(if $(LINT_DIR),$(SEED_LINT_DIR))
	$(CARGO) lint $(LINT_FLAGS) --workspace --locked -- -D warnings
	$(WITH_DASHBOARD) $(CARGO) clippy --config .cargo/tests.toml $(LINT_FLAGS) $(SHIPPED) --bin hostd -- -D warnings
	$(CARGO) fmt --manifest-path integrations/terraform/Cargo.toml --check
	$(CARGO) clippy $(PROVIDER) --all-targets $(or $(LINT_FLAGS),--target-dir target) -- -D warnings
	$(IN_VERIFIER) fmt --check
	$(IN_VERIFIER) clippy --release --locked -- -D warnings

sizes: test-binaries
	testbed/check-sizes.sh $(TEST_BUILD)

check: lint sizes nextest ## Check formatting, lints, code size, licences, the layout and generated files
	$(TEST_BUILD)/testbed test native --tier check

verify: ## Run the CI script
	.ci/run

test-kvm: deps images ## Run the KVM tests (ONLY=text)
	$(TESTBED) test kvm $(FILTER)

qemu: PACKAGES += $(qemu.packages)
qemu: packages binaries ## Build the patched QEMU that UEFI guests and long tests need under emulation (cached)
	$(TESTBED) qemu

bochs: PACKAGES += $(bochs.packages)
bochs: packages binaries ## Build the patched Bochs that emulates Intel hosts (about 5 CPU minutes, cached)
	$(TESTBED) bochs

test-intel: deps images ## Run KVM tests and the appliance on emulated Intel CPUs (ONLY=text)
	$(TESTBED) test intel $(FILTER)

bench fuzz-smoke: export LQX_OPTIMISE_TESTS := 1
fuzz-smoke: ## Fuzz guest-controlled input with random data (SECONDS=20 per target)
	LQX_FUZZ_SECONDS=$(or $(SECONDS),20) $(CARGO) tests --lib fuzz::fuzz_ -- --nocapture

# Compiled to count what is reached, which is another program: it has a folder of its own, and no other crate.
fuzz: ## Run coverage-guided fuzzing and update the corpus (SECONDS=600 per target, ONLY=prefix)
	LQX_FUZZ_SECONDS=$(or $(SECONDS),600) $(CARGO) test --locked --package vmm --lib --target-dir target/fuzz \
	--config profile.test.opt-level=1 --config 'target.$(TARGET).rustflags=["-Cpasses=sancov-module", "-Cllvm-args=-sanitizer-coverage-level=3", "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters"]' \
	fuzz::fuzz_$(ONLY) -- --nocapture --test-threads=1

simulate: ## Run the cluster fault simulator (SEEDS=200, FIRST_SEED=1)
	LQX_SEEDS=$(or $(SEEDS),200) LQX_FIRST_SEED=$(or $(FIRST_SEED),1) $(CARGO) t \
	$(if $(filter 1,$(SEEDS)),,$(foreach crate,hostd-cluster hostd-state,--config profile.release.package.$(crate).opt-level=1)) \
	--locked --package hostd-cluster --lib simulation::a_cluster -- --nocapture \
	| awk '{ print } /^simulated / { totals = $$0 } END { print totals }'

last-release: keys ## Build the last release for the update tests (as long as a cold build, cached)
	testbed/build-release.sh $(LAST_RELEASE) "$(LAST_RELEASE_DIRECTORY)"
last-provider: $(last-release.targets) $(PYTHON_TOOLS)/.installed $(call unless_installed,$(TOFU))
	test -d "$(OLDER)/integrations/terraform/plugins" || env -u MAKEFLAGS make -C "$(OLDER)/.." terraform-provider
	cd "$(OLDER)/.." && { test -f target/python/LICENSE || $(WITH_PYTHON) python3 integrations/python/generate.py target/python; }

vcsim: $(vcsim.targets) ## Build the vSphere simulator for tests (a minute, cached; LQX_VCSIM names it)

terraform-unit-tests:
	$(CARGO) test --quiet $(PROVIDER) --target-dir target

testbed: deps images ## Run the appliance tests not marked #[ignore] (ONLY=text: run all matching ones)
	$(TESTBED) test appliance $(FILTER)

bench-cluster: PACKAGES += etcd-server
bench-cluster: packages ## Benchmark failover, leases and the Raft log against etcd: target/bench/cluster.txt
	mkdir -p target/bench
	{ $(CARGO) test --release --workspace --locked --lib figures_ -- --ignored --nocapture --test-threads=1; \
	$(CARGO) bench --workspace --locked --bench state --bench watchers; } | tee target/bench/cluster.txt

bench-vmm: PACKAGES += dmsetup nftables openssl python3 $(if $(PERF),linux-perf)
bench-vmm: packages rootfs guest ## Compare the VMM with QEMU: target/bench/vmm.md (SUITES=disk,network DEVICES=nvme,e1000e RUNS=5 VMMS=firecracker=path)
	$(CARGO) rustc --release --locked --package vmm --example machine -- -C strip=none
	PYTHONPATH=vmm/benches python3 -B -m compare $(if $(SUITES),--suites $(SUITES)) $(if $(RUNS),--runs $(RUNS)) $(if $(COUNTED),--counted) \
	$(if $(PERF),--profile --verbose) $(if $(IDLE),--idle) $(if $(DEVICES),--devices $(DEVICES)) $(if $(ALONE),--alone) \
	$(if $(MINUTES),--minutes $(MINUTES)) limiquantix=target/$(TARGET)/release/examples/machine qemu=qemu-system-x86_64 \
	daemons=target/$(TARGET)/release/hostd qemu-tls=qemu-system-x86_64 $(VMMS)

bench: deps images verifier ## Run the appliance benchmarks and the measurements; takes hours (ONLY=text: matching measurements)
	$(if $(ONLY),,$(TESTBED) bench)
	$(TESTBED) test --tier measurements $(FILTER)
