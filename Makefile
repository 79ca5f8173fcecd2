# `make help` lists the targets.

SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help

CARGO ?= cargo
TARGET := x86_64-unknown-linux-gnu
# Built with the whole workspace, never alone: another set of features would compile half the tree again.
IMAGE := target/$(TARGET)/release/image
# Where downloads and unpacked packages are kept.
export LQX_CACHE ?= $(CURDIR)/.cache
# What is slow to build and the same for every checkout: QEMU, the last release and CI's dependencies.
export LQX_USER_CACHE ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/limiquantix
# The targets that run a tier of tests.
TIERS := test prove test-full soak

PACKAGES := apt build-essential busybox-static bzip2 cmake cpio dnsmasq-base dosfstools dpkg e2fsprogs gdisk git iproute2 kmod lz4 mtools ovmf qemu-system-x86 qemu-utils seabios socat squashfs-tools swtpm util-linux wireguard-tools xorriso xz-utils zip zstd
# A Node.js from elsewhere is left alone.
PACKAGES += $(if $(shell command -v npm),,nodejs npm)

.PHONY: help
help: ## Show this list
	@grep -hE '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sort | awk -F ':.*## ' '{ printf "  make %-14s %s\n", $$1, $$2 }'

.PHONY: deps
deps: packages nextest ## Install cargo-nextest and the required Debian packages (without root, prints the apt command)

# Built into the cache unless the installed version is recent enough.
NEXTEST_VERSION := $(shell sed -n 's/^nextest-version = "\(.*\)"/\1/p' .config/nextest.toml)
export PATH := $(LQX_CACHE)/nextest/bin:$(PATH)

.PHONY: nextest
nextest:
	@$(CARGO) nextest show-config version >/dev/null 2>&1 || \
	env -u RUSTC_WORKSPACE_WRAPPER $(CARGO) install --debug --force --locked --version $(NEXTEST_VERSION) --root $(LQX_CACHE)/nextest cargo-nextest

.PHONY: packages
packages:
	@# Two passes: apt may remove one required package to resolve a version conflict with another.
	@for try in 1 2; do \
	missing=(); for p in $(PACKAGES); do dpkg-query -W -f '$${Status}' $$p 2>/dev/null | grep -q 'ok installed' || missing+=($$p); done; \
	if [ $${#missing[@]} = 0 ]; then exit 0; fi; \
	if [ "$$(id -u)" = 0 ]; then apt-get update -q && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "$${missing[@]}"; \
	else echo "Run this first:"; echo "  sudo apt-get install -y --no-install-recommends $${missing[*]}"; exit 1; fi; done

NPM := npm --prefix dashboard
NODE_MODULES := dashboard/node_modules/.package-lock.json
$(NODE_MODULES): dashboard/package.json dashboard/package-lock.json
	@command -v npm >/dev/null || $(MAKE) packages PACKAGES="nodejs npm"
	$(NPM) ci --include=dev --ignore-scripts --no-audit --no-fund

# Directories are prerequisites too, so that deleting a source file causes a rebuild.
dashboard/dist/index.html: $(NODE_MODULES) api/openapi.json $(shell find $(wildcard $(addprefix dashboard/,src public scripts index.html vite.config.* tsconfig*)) -name generated -prune -o -print)
	$(NPM) run build

# hostd embeds the archive that LQX_DASHBOARD names.
DASHBOARD := target/dashboard.tar
$(DASHBOARD): dashboard/dist/index.html
	rm -rf target/dashboard && mkdir -p target && cp -r dashboard/dist target/dashboard
	gzip -9nr target/dashboard
	cd target/dashboard && tar --sort=name --mtime=@0 --owner=0 --group=0 --mode=a=rX -cf ../dashboard.new *
	mv target/dashboard.new $@

.PHONY: dashboard
dashboard: $(DASHBOARD) ## Build the web dashboard: dashboard/dist/

.PHONY: binaries
binaries: $(DASHBOARD) ## Build hostd, init, lqx, the guest agent and the build tools
	env -u RUSTC_WORKSPACE_WRAPPER LQX_DASHBOARD="$(CURDIR)/$(DASHBOARD)" $(CARGO) build --release --locked --workspace --bins \
	--no-default-features --exclude hostd-fake --exclude hostd-dev

# The Windows guest agent needs a cross-compiler, so only releases and the full test tier include it.
WINDOWS_TARGET := x86_64-pc-windows-gnu
WINDOWS ?= $(if $(filter release,$(MAKECMDGOALS))$(if $(ONLY),$(findstring agent,$(ONLY)),$(filter test-full,$(MAKECMDGOALS))),1)
ifeq ($(WINDOWS),1)
export LQX_WINDOWS_AGENT := $(CURDIR)/target/$(WINDOWS_TARGET)/release/lqx-agent.exe
rootfs uki iso disk pxe images: agent-windows
$(TIERS): PACKAGES += wine wine64
PACKAGES += gcc-mingw-w64-x86-64-win32
endif

.PHONY: agent-windows
agent-windows: PACKAGES += gcc-mingw-w64-x86-64-win32
agent-windows: packages ## Build the Windows guest agent (WINDOWS=1 puts it on the images' guest tools CD)
	rustup target add $(WINDOWS_TARGET)
	env -u RUSTC_WORKSPACE_WRAPPER $(CARGO) build --release --locked --package lqx-agent --target $(WINDOWS_TARGET)

# The base system of the images: see buildroot-external/README.md.
BASE := $(if $(filter release buildroot,$(MAKECMDGOALS)),buildroot,debian)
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

# Smaller than the default, LZ4, but slower to build and to boot under emulation.
release: IMAGE += --compression zstd

.PHONY: buildroot
buildroot: packages binaries ## Build the release base (BUILDROOT=path); other targets use it with BASE=buildroot
	buildroot-external/build.sh "$(BUILDROOT)" "$(LQX_BUILDROOT_OUTPUT)" "$(BUILDROOT_CONFIG)"

.PHONY: guest
guest: binaries ## Build the demo guest: dist/guest/
	$(IMAGE) guest

.PHONY: rootfs
rootfs: binaries ## Build the kernel and initramfs for direct boot: dist/vmlinux, dist/initrd.lz4
	$(IMAGE) rootfs

.PHONY: keys
keys: binaries ## Create the signing keys unless they exist (LQX_KEYS=keys)
	$(IMAGE) keys

.PHONY: keys-rotate
keys-rotate: binaries ## Switch to the next signing key
	$(IMAGE) keys --rotate

.PHONY: uki
uki: binaries ## Build the unified kernel image: dist/limiquantix.efi
	$(IMAGE) uki

.PHONY: iso
iso: binaries ## Build the installer ISO: dist/limiquantix.iso
	$(IMAGE) iso

.PHONY: disk
disk: binaries ## Build a preinstalled disk image: dist/limiquantix.raw (8 GiB, sparse)
	$(IMAGE) disk

.PHONY: pxe
pxe: binaries ## Build the network boot files: dist/pxe/
	$(IMAGE) pxe

.PHONY: images
images: binaries ## Build all images, the demo guest and dist/manifest.json
	$(IMAGE) all

VERSION := $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)

# The tools that build, lint and test the integrations.
PYTHON_TOOLS := $(LQX_CACHE)/python/bin
$(PYTHON_TOOLS)/.installed: integrations/requirements.txt
	@python3 -c 'import ensurepip' 2>/dev/null || $(MAKE) packages PACKAGES=python3-venv
	python3 -m venv $(LQX_CACHE)/python
	$(PYTHON_TOOLS)/pip install --quiet --disable-pip-version-check --no-compile --requirement $<
	touch $@
WITH_PYTHON := PATH="$(PYTHON_TOOLS):$$PATH"

PYTHON_CLIENT := target/python/pyproject.toml
$(PYTHON_CLIENT): $(PYTHON_TOOLS)/.installed api/openapi.json $(shell find integrations/python -name __pycache__ -prune -o -print)
	$(WITH_PYTHON) python3 integrations/python/generate.py $(@D)

# Shares the main workspace's build directory and dependencies, but never its `cargo build`.
PROVIDER := --release --locked --manifest-path integrations/terraform/Cargo.toml --features shared-build

.PHONY: integrations terraform-provider ansible-collection python-client packer-template terraform-lock
integrations: terraform-provider ansible-collection python-client packer-template ## Pack the Terraform provider, Ansible collection, Python client and Packer template: dist/integrations/
terraform-provider: packages
	env -u RUSTC_WORKSPACE_WRAPPER $(CARGO) build $(PROVIDER) --target-dir target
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
.PHONY: release
release: images integrations ## Pack lqx, its completions, the ISO, the UKI, the PXE files and the integrations: dist/release/
	image/release.sh limiquantix-$(VERSION)-x86_64 target/$(TARGET)/release/lqx dist dist/release

.PHONY: base-update
base-update: binaries ## Pin the current versions of the Debian base in image/base/debian.lock
	$(IMAGE) base-update

TESTBED := target/$(TARGET)/release/testbed
FILTER := $(if $(ONLY),--only '$(ONLY)')

# Fails before the images are built.
ifeq ($(filter run,$(MAKECMDGOALS)) $(STORAGE),run replicated)
ifneq ($(filter 1 2,$(or $(HOSTS),1)),)
$(error STORAGE=replicated needs at least three hosts: make run HOSTS=3 STORAGE=replicated)
endif
endif

.PHONY: run
run: packages images ## Install the ISO in QEMU and start a guest (HOSTS=3: cluster and live migration; with STORAGE=replicated: failover; HEADLESS=1: exit when done)
	$(TESTBED) run $(if $(filter 1,$(HEADLESS)),--headless) $(if $(HOSTS),--hosts $(HOSTS)) $(if $(STORAGE),--storage $(STORAGE))

.PHONY: test
test: deps images qemu ## Run the short test tier, as CI does (ONLY=text: run matching tests of either tier)
	$(TESTBED) test --tier short $(FILTER)

# MINUTES includes the time that the prerequisites take.
STARTED := $(shell date +%s)
MINUTES_LEFT = $$(left=$$(( $(MINUTES) - ($$(date +%s) - $(STARTED) + 59) / 60 )); echo $$(( left > 0 ? left : 0 )))

RESUME = $(or $(FILTER),--resume $(if $(MINUTES),--minutes $(MINUTES_LEFT)) $(if $(GROUP),--group $(GROUP)))

.PHONY: prove
prove: deps images qemu ## Run the short tier, then each mechanism once on appliances; resumes (MINUTES=limit, GROUP=a,b, SEED=n)
	$(TESTBED) test --tier prove $(RESUME) $(if $(SEED),--seed $(SEED))

.PHONY: test-full
test-full: deps images qemu ## Run every variant; takes hours and resumes (MINUTES=limit, ONLY=text)
	$(TESTBED) test --tier full $(RESUME)

.PHONY: soak
soak: deps images qemu ## Run the tests with high repeat counts; resumes (MINUTES=limit, ONLY=text)
	$(TESTBED) test --tier soak $(RESUME)

IN_VERIFIER := cd testbed/verifier && $(CARGO)

.PHONY: verifier
verifier: packages ## Build the small test guest that verifies its memory and its disks
	$(IN_VERIFIER) build --release --locked
$(TIERS) testbed bench: verifier

.PHONY: dev
dev: dashboard ## Start a native cluster with the dashboard and simulated VMs (HOSTS=3, DIR=target/dev)
	$(CARGO) build --release --config .cargo/tests.toml --locked -p hostd-dev -p cli --bins
	target/tests/$(TARGET)/release/hostd-dev --dir "$(or $(DIR),target/dev)" --hosts $(or $(HOSTS),3) --dashboard dashboard/dist

.PHONY: quick
quick: nextest ## Run the native tests, which need no KVM, QEMU or root (ONLY=text)
	$(CARGO) build --quiet --release --config .cargo/tests.toml --locked --workspace --bin testbed
	target/tests/$(TARGET)/release/testbed test native $(FILTER)

# Cargo locks its build directory, so Clippy needs its own to run beside another build.
LINT_FLAGS := $(if $(LINT_DIR),--target-dir "$(LINT_DIR)" --config 'build.build-dir="$(LINT_DIR)"')

# A new LINT_DIR starts with the macros, build scripts and C libraries that the release build has
# finished. Fingerprints are copied first, so Cargo rebuilds whatever was unfinished or is missing.
LINT_SHARED := release/.fingerprint $(TARGET)/release/.fingerprint release/build release/deps $(TARGET)/release/build
SEED_LINT_DIR = if [ ! -d "$(LINT_DIR)" ]; then for part in $(LINT_SHARED); do \
	mkdir -p "$(LINT_DIR)/$$part"; cp -aT "target/$$part" "$(LINT_DIR)/$$part" || true; done; fi

# The client's own modules are checked beside the generated ones that they import.
PYTHON_SOURCES = $(patsubst integrations/python/limiquantix/%,target/python/limiquantix/%,$(shell git ls-files '*.py' ':!*/tests/*' ':!*/read_seed.py'))

.PHONY: lint
lint: $(NODE_MODULES) $(PYTHON_CLIENT) ## Check formatting, types and lints (LINT_DIR=path: use a separate build directory)
	$(CARGO) fmt --all --check
	$(NPM) run typecheck
	$(NPM) run lint
	$(PYTHON_TOOLS)/ruff check --quiet --no-cache
	$(PYTHON_TOOLS)/ruff format --quiet --no-cache --check
	MYPYPATH=target/python $(PYTHON_TOOLS)/mypy $(PYTHON_SOURCES)
	$(if $(LINT_DIR),$(SEED_LINT_DIR))
	$(CARGO) lint $(LINT_FLAGS) --workspace --locked -- -D warnings
	$(CARGO) fmt --manifest-path integrations/terraform/Cargo.toml --check
	$(CARGO) clippy $(PROVIDER) --all-targets $(or $(LINT_FLAGS),--target-dir target) -- -D warnings
	$(IN_VERIFIER) fmt --check
	$(IN_VERIFIER) clippy --release --locked -- -D warnings

.PHONY: check
check: lint ## Check formatting, lints, licences and generated files
	$(CARGO) tests --quiet --test tidy --test openapi

.PHONY: verify
verify: ## Run the CI script
	.ci/run

.PHONY: test-kvm
test-kvm: deps images ## Run the KVM tests (ONLY=text)
	$(TESTBED) test kvm $(FILTER)

.PHONY: qemu
qemu $(TIERS): PACKAGES += build-essential libattr1-dev libcap-ng-dev libfdt-dev libglib2.0-dev libpixman-1-dev libslirp-dev meson ninja-build patch pkg-config python3-venv xz-utils
qemu: packages binaries ## Build the patched QEMU that UEFI guests and long tests need under emulation (5 to 10 minutes, cached)
	$(TESTBED) qemu

.PHONY: bochs
bochs prove test-intel: PACKAGES += bochsbios vgabios
bochs: packages binaries ## Build the patched Bochs that emulates Intel hosts (about 5 CPU minutes, cached)
	$(TESTBED) bochs
prove: bochs

.PHONY: test-intel
test-intel: deps images bochs ## Run KVM tests and the appliance on emulated Intel CPUs (ONLY=text)
	$(TESTBED) test intel $(FILTER)

.PHONY: fuzz-smoke
fuzz-smoke: ## Fuzz guest-controlled input with random data (SECONDS=20 per target)
	LQX_FUZZ_SECONDS=$(or $(SECONDS),20) $(CARGO) tests --lib fuzz::fuzz_ -- --nocapture

# Compiled to count what is reached, which is another program: it has a folder of its own, and no other crate.
.PHONY: fuzz
fuzz: ## Run coverage-guided fuzzing and update the corpus (SECONDS=600 per target, ONLY=prefix)
	env -u RUSTC_WORKSPACE_WRAPPER LQX_FUZZ_SECONDS=$(or $(SECONDS),600) $(CARGO) test --locked --package vmm --lib --target-dir target/fuzz \
	--config profile.test.opt-level=1 --config 'target.$(TARGET).rustflags=["-Cpasses=sancov-module", "-Cllvm-args=-sanitizer-coverage-level=3", "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters"]' \
	fuzz::fuzz_$(ONLY) -- --nocapture --test-threads=1

.PHONY: simulate
simulate: ## Run the cluster fault simulator (SEEDS=200, FIRST_SEED=1)
	LQX_SEEDS=$(or $(SEEDS),200) LQX_FIRST_SEED=$(or $(FIRST_SEED),1) $(CARGO) t \
	$(if $(filter 1,$(SEEDS)),,$(foreach crate,hostd-cluster hostd-state,--config profile.release.package.$(crate).opt-level=1)) \
	--locked --package hostd-cluster --lib simulation::a_cluster -- --nocapture \
	| awk '{ print } /^simulated / { totals = $$0 } END { print totals }'

# Tests of disk encryption and image signatures.
deps $(TIERS) testbed: PACKAGES += cryptsetup-bin openssl sbsigntool

deps $(TIERS) testbed: PACKAGES += chromium-headless-shell curl fonts-dejavu-core openssl

# Unpacked, because installing the package would start a system service.
PROMETHEUS := $(LQX_CACHE)/prometheus/usr/bin/prometheus
$(PROMETHEUS): | packages
	rm -rf $(LQX_CACHE)/prometheus && mkdir -p $(LQX_CACHE)/prometheus
	cd $(LQX_CACHE)/prometheus && { apt-get download -q prometheus || { apt-get update -q && apt-get download -q prometheus; }; } && dpkg -x *.deb .
$(TIERS): $(PROMETHEUS)
$(TIERS): export LQX_PROMETHEUS := $(PROMETHEUS)

# Unpacked for the same reason.
RSYSLOG := $(LQX_CACHE)/rsyslog
RSYSLOG_PACKAGES := rsyslog rsyslog-openssl libestr0 libfastjson4 liblognorm5
$(RSYSLOG)/usr/sbin/rsyslogd: | packages
	rm -rf $(RSYSLOG) && mkdir -p $(RSYSLOG)
	cd $(RSYSLOG) && { apt-get download -q $(RSYSLOG_PACKAGES) || { apt-get update -q && apt-get download -q $(RSYSLOG_PACKAGES); }; } && for deb in *.deb; do dpkg -x $$deb .; done
$(TIERS): $(RSYSLOG)/usr/sbin/rsyslogd
$(TIERS): export LQX_RSYSLOG := $(RSYSLOG)

# Stock cloud-init reads the generated seeds. Unpacked, because its services would configure this machine.
CLOUD_INIT := $(LQX_CACHE)/cloud-init/usr/lib/python3/dist-packages
$(CLOUD_INIT): | packages
	rm -rf $(LQX_CACHE)/cloud-init && mkdir -p $(LQX_CACHE)/cloud-init
	cd $(LQX_CACHE)/cloud-init && { apt-get download -q cloud-init || { apt-get update -q && apt-get download -q cloud-init; }; } && dpkg -x *.deb .
deps $(TIERS): PACKAGES += python3-configobj python3-jinja2 python3-jsonpatch python3-requests python3-yaml
$(TIERS): $(CLOUD_INIT)
$(TIERS): export LQX_CLOUD_INIT := $(CLOUD_INIT)

# Reads the dumps of guest memory.
deps $(TIERS): PACKAGES += gdb

# The tests of single sign-on need Node.js 20.18, which is newer than Debian 12's.
NEWER_NODE := $(LQX_CACHE)/node/bin
$(NEWER_NODE)/node:
	@command -v micromamba >/dev/null || { echo "Install Node.js 20.18 or micromamba first."; exit 1; }
	micromamba create --quiet --yes --prefix $(LQX_CACHE)/node --channel conda-forge nodejs=22
prove: $(shell { echo v20.18; node --version 2>/dev/null || echo v0; } | sort -VC || echo $(NEWER_NODE)/node)
prove: export PATH := $(NEWER_NODE):$(PATH)

# iasl and acpiexec check the ACPI tables.
deps $(TIERS): PACKAGES += acpica-tools
# A KVM test boots Linux by GRUB and runs hwclock in it.
test-full test-kvm: PACKAGES += grub-common grub-pc-bin util-linux-extra

# Stock restic reads the VM backups, and libnbd's client the NBD exports.
deps $(TIERS) testbed: PACKAGES += libnbd-bin restic

# The LDAP server for single sign-on. Unpacked, because installing the package would start a service.
SLAPD := $(LQX_CACHE)/slapd/usr/sbin/slapd
$(SLAPD): | packages
	rm -rf $(LQX_CACHE)/slapd && mkdir -p $(LQX_CACHE)/slapd
	cd $(LQX_CACHE)/slapd && { apt-get download -q slapd || { apt-get update -q && apt-get download -q slapd; }; } && dpkg -x *.deb .
deps $(TIERS): PACKAGES += libldap-2.5-0 libltdl7 libwrap0
$(TIERS): $(SLAPD)
$(TIERS): export LQX_SLAPD := $(LQX_CACHE)/slapd

# The KMIP key server.
deps $(TIERS): PACKAGES += python3-pykmip

# The SMTP server for alerts by email.
test-full: PACKAGES += python3-aiosmtpd

# The NFS server for shared pools.
$(TIERS) testbed: PACKAGES += nfs-ganesha nfs-ganesha-vfs

# Packages that one test needs are installed only if that test is selected.
selected = $(if $(ONLY),$(findstring $(ONLY),$(1)),$(filter prove test-full,$(MAKECMDGOALS)))
# The same for tests that the proof never runs.
selected_in_full = $(if $(ONLY),$(findstring $(ONLY),$(1)),$(filter test-full,$(MAKECMDGOALS)))
$(TIERS) testbed: PACKAGES += $(if $(call selected,uefi_debian::uefi_debian_boots_restarts_and_keeps_its_boot_order),lvm2 mmdebstrap)
$(TIERS) testbed: PACKAGES += $(if $(call selected,templates::template_clones_are_configured_by_cloud_init),mmdebstrap)
$(TIERS) testbed: PACKAGES += $(if $(call selected,bios::an_imported_bios_debian_without_virtio_migrates),grub-common grub-pc-bin)
$(TIERS) testbed: PACKAGES += $(if $(call selected,vmware::an_imported_vmware_debian_keeps_its_devices_and_migrates vmware_debian::tests::the_guest_works_on_the_devices_of_qemu),grub-common grub-pc-bin mmdebstrap)
$(TIERS) testbed: PACKAGES += $(if $(call selected_in_full,vms::dump_is_read_by_crash),crash $(shell sed -n 's/^name = "\(linux-image-6\.1\..*-cloud-amd64\)"/\1-dbg/p' image/base/debian.lock))
$(TIERS) test-kvm: PACKAGES += ethtool nftables $(if $(or $(call selected_in_full,sdn::security_groups::),$(findstring ovn,$(ONLY))),openvswitch-switch ovn-central ovn-host)
ALL_POOLS_TESTS := update::released::the_other_pools_take_the_update failover::each_storage_keeps_one_writer mixed::mixed_operations
$(TIERS) testbed deps: PACKAGES += $(if $(call selected,block_pools::ceph_passes_the_contract encryption::ceph_reveals_nothing $(ALL_POOLS_TESTS) failover::block::ceph_keeps_no_scratch_image_of_an_interrupted_clone pool_contract::faults::ceph_fills_up_hangs_and_restarts),ceph-common ceph-mgr ceph-mon ceph-osd)
$(TIERS) testbed deps: PACKAGES += $(if $(call selected,block_pools::iscsi_passes_the_contract_and_survives_a_hung_target $(ALL_POOLS_TESTS) failover::block::iscsi_multipath_keeps_one_writer pool_contract::multipath::iscsi_paths_fail_without_a_guest_error failover::block::iscsi_discards_queued_writes_after_a_target_restart pool_contract::faults::iscsi_fills_up_hangs_restarts_and_reuses_a_lun_number),tgt)
$(TIERS) testbed: PACKAGES += $(if $(call selected,shared_lun::one_host_uses_other_luns_and_is_recovered),lvm2)
$(TIERS): PACKAGES += $(if $(call selected_in_full,tests::etcd::figures_beside_etcd),etcd-server)

# The images of the last release, for the tests that update from it. LQX_OLDER can name others.
LAST_RELEASE := ea1d05a9
.PHONY: last-release
last-release: images ## Build the last release for the update tests (as long as a cold build, cached)
	testbed/build-release.sh $(LAST_RELEASE) "$(LQX_USER_CACHE)/releases/$(LAST_RELEASE)"
RELEASED_CLUSTER_TESTS := update::released::a_shared_lun_and_a_replicated_pool_take_the_update update::released::the_other_pools_take_the_update
RELEASE_TESTS := $(RELEASED_CLUSTER_TESTS) update::update_while_hosts_of_two_builds_work_together \
	boot::a_released_host_updates_and_resumes_its_suspended_vm migration::a_busy_vm_moves_between_releases_in_both_directions
ifneq ($(if $(LQX_OLDER),,$(call selected,$(RELEASE_TESTS))$(filter last-provider,$(MAKECMDGOALS))),)
$(TIERS) testbed: last-release
export LQX_OLDER := $(LQX_USER_CACHE)/releases/$(LAST_RELEASE)/dist
endif

# The Active Directory domain controller. Unpacked, because installing the packages would start services.
SAMBA := $(LQX_CACHE)/samba/usr/sbin/samba
SAMBA_PACKAGES := samba samba-ad-provision samba-common samba-common-bin samba-dsdb-modules samba-libs samba-vfs-modules \
	libldb2 libwbclient0 python3-dnspython python3-ldb python3-samba python3-talloc python3-tdb \
	libgpgme11 liblmdb0 libtalloc2 libtdb1 libtevent0 tdb-tools
$(SAMBA): | packages
	rm -rf $(LQX_CACHE)/samba && mkdir -p $(LQX_CACHE)/samba
	cd $(LQX_CACHE)/samba && { apt-get download -q $(SAMBA_PACKAGES) || { apt-get update -q && apt-get download -q $(SAMBA_PACKAGES); }; } \
		&& for package in *.deb; do dpkg -x $$package . || exit; done
SAMBA_SELECTED = $(call selected_in_full,identity::samba::active_directory_users_get_their_primary_and_nested_groups)
$(TIERS): PACKAGES += $(if $(SAMBA_SELECTED),iproute2 libassuan0 libavahi-client3 libcups2 libicu72 libjansson4 libpopt0 libpython3.11 liburing2)
$(TIERS): $(if $(SAMBA_SELECTED),$(SAMBA))
$(TIERS): export LQX_SAMBA := $(LQX_CACHE)/samba

# Debian has no S3 server.
MINIO := $(LQX_CACHE)/minio/bin/minio
$(MINIO):
	@command -v micromamba >/dev/null || { echo "Install micromamba first; the backup tests need conda-forge's MinIO."; exit 1; }
	micromamba create --quiet --yes --prefix $(LQX_CACHE)/minio --channel conda-forge minio-server
$(TIERS) testbed: $(if $(call selected,tests::s3::minio_stores_backups_over_tls tests::object_lock::minio_keeps_locked_backups_from_their_own_key backup::backups_of_a_writing_guest_restore_from_s3_and_nfs backup::instant::guests_use_backups_before_they_are_copied),$(MINIO))
$(TIERS) testbed: export LQX_MINIO := $(MINIO)

# Debian has govmomi's vSphere simulator only as a library. Without the program, its tests are skipped.
VCSIM := $(LQX_CACHE)/vcsim/vcsim
$(VCSIM): $(wildcard hostd/vsphere/simulator/*.go) | packages
	cd hostd/vsphere/simulator && GO111MODULE=off GOPROXY=off GOFLAGS= CGO_ENABLED=0 GOPATH=/usr/share/gocode GOCACHE=$(@D)/go \
		/usr/bin/go build -o $@ . && touch $@
.PHONY: vcsim
vcsim: $(VCSIM) ## Build the vSphere simulator for tests (a minute, cached; LQX_VCSIM names it)
VCENTER_TEST := vcenter::a_plan_is_imported_and_a_vmware_debian_is_cut_over vcenter::imported_vms_keep_every_byte_through_faults
$(TIERS) testbed: PACKAGES += $(if $(call selected,$(VCENTER_TEST)),grub-common grub-pc-bin mmdebstrap)
bench: PACKAGES += curl
VCSIM_SELECTED = $(strip $(call selected,tests::vcenter:: $(VCENTER_TEST) integrations::python_reads_every_list) $(foreach word,vcenter vsphere import,$(findstring $(word),$(ONLY))) \
	$(if $(filter bench,$(MAKECMDGOALS)),$(findstring $(or $(ONLY),figures),figures_of_listing_5000_vms figures_of_a_vcenter_cutover figures_of_a_vcenter_copy \
		figures_of_a_vcenter_chain figures_of_a_vcenter_warm_cutover)))
VCSIM_PACKAGES := golang-go golang-github-vmware-govmomi-dev
vcsim: PACKAGES += $(VCSIM_PACKAGES)
$(TIERS) testbed bench: PACKAGES += $(if $(VCSIM_SELECTED),$(VCSIM_PACKAGES))
$(TIERS) testbed bench: $(if $(VCSIM_SELECTED),$(VCSIM))
$(TIERS) testbed bench quick: export LQX_VCSIM := $(VCSIM)

# Packer comes from conda-forge. Dropbear in a Bubblewrap sandbox stands in for a guest's SSH server.
PACKER := $(LQX_CACHE)/packer/bin/packer
$(PACKER):
	@command -v micromamba >/dev/null || { echo "Install Packer or micromamba first."; exit 1; }
	micromamba create --quiet --yes --prefix $(LQX_CACHE)/packer --channel conda-forge packer
PACKER_SELECTED = $(call selected_in_full,integrations::packer_builds_templates)
$(TIERS): PACKAGES += $(if $(PACKER_SELECTED),bubblewrap dropbear-bin openssh-client)
$(TIERS): $(if $(PACKER_SELECTED),packer-template $(if $(shell command -v packer),,$(PACKER)))

# Debian has no OpenTofu.
TOFU := $(LQX_CACHE)/opentofu/bin/tofu
$(TOFU):
	@command -v micromamba >/dev/null || { echo "Install OpenTofu (tofu) or micromamba first."; exit 1; }
	micromamba create --quiet --yes --prefix $(LQX_CACHE)/opentofu --channel conda-forge opentofu
TERRAFORM := terraform-provider $(if $(shell command -v tofu),,$(TOFU))
.PHONY: last-provider
last-provider: $(if $(LQX_OLDER:$(LQX_USER_CACHE)/releases/$(LAST_RELEASE)/dist=),,last-release) $(PYTHON_TOOLS)/.installed $(filter $(TOFU),$(TERRAFORM))
	test -d "$(LQX_OLDER)/integrations/terraform/plugins" || env -u MAKEFLAGS make -C "$(LQX_OLDER)/.." terraform-provider
$(TIERS) testbed: $(if $(call selected,$(RELEASED_CLUSTER_TESTS)),last-provider)
$(TIERS): $(PYTHON_CLIENT)
$(TIERS): $(if $(call selected_in_full,integrations::terraform_manages_every_resource integrations::terraform_keeps_disks_and_their_order),$(TERRAFORM) terraform-unit-tests)
$(TIERS) testbed: $(if $(call selected,migration::a_vm_moves_on_each_storage_and_through_faults),$(TERRAFORM))
$(TIERS): $(if $(call selected_in_full,integrations::ansible_manages_and_lists_vms),ansible-collection)
$(TIERS): $(if $(call selected_in_full,integrations::python_reads_every_list),python-client)
bench: $(if $(findstring $(or $(ONLY),figures),figures_of_a_plan_over_500_vms),$(TERRAFORM) $(PYTHON_TOOLS)/.installed)
$(TIERS) bench: export LQX_PYTHON_TOOLS := $(PYTHON_TOOLS):$(dir $(TOFU)):$(dir $(PACKER))

.PHONY: terraform-unit-tests
terraform-unit-tests:
	$(CARGO) test --quiet $(PROVIDER) --target-dir target

.PHONY: testbed
testbed: deps images ## Run the appliance tests not marked #[ignore] (ONLY=text: run all matching ones)
	$(TESTBED) test appliance $(FILTER)

.PHONY: bench-cluster
bench-cluster: PACKAGES += etcd-server
bench-cluster: packages ## Benchmark failover, leases and the Raft log against etcd: target/bench/cluster.txt
	mkdir -p target/bench
	{ $(CARGO) test --release --workspace --locked --lib figures_ -- --ignored --nocapture --test-threads=1; \
	$(CARGO) bench --workspace --locked --bench state --bench watchers; } | tee target/bench/cluster.txt

.PHONY: bench-vmm
bench-vmm: PACKAGES += dmsetup nftables openssl python3
bench-vmm: packages rootfs guest ## Compare the VMM with QEMU: target/bench/vmm.md (SUITES=disk,network RUNS=5 VMMS=firecracker=path)
	env -u RUSTC_WORKSPACE_WRAPPER $(CARGO) build --release --locked --package vmm --example machine
	PYTHONPATH=vmm/benches python3 -B -m compare $(if $(SUITES),--suites $(SUITES)) $(if $(RUNS),--runs $(RUNS)) $(if $(COUNTED),--counted) \
	$(if $(MINUTES),--minutes $(MINUTES)) limiquantix=target/$(TARGET)/release/examples/machine qemu=qemu-system-x86_64 \
	daemons=target/$(TARGET)/release/hostd qemu-tls=qemu-system-x86_64 $(VMMS)

.PHONY: bench
bench: PACKAGES += ethtool libnbd-bin nfs-ganesha nfs-ganesha-vfs nftables openvswitch-switch ovn-central ovn-host restic
bench: deps images ## Run the appliance benchmarks and the measurements; takes hours (ONLY=text: matching measurements)
	$(if $(ONLY),,$(TESTBED) bench)
	$(TESTBED) test --tier measurements $(FILTER)
