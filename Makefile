# Builds, runs, tests and measures kat. `make help` lists the targets.

.DEFAULT_GOAL := help
.NOTPARALLEL:
.PHONY: help deps libraries env run dist dist-etcd quick test suites robustness kubernetes bench fuzz mutants lint
.PHONY: clippy eslint rustdoc deny minimums peers clients buckets rocksdb image chart helm systemd release soak test-more doctests previous baseline go etcdctl crates

ifneq ($(shell uname -s),Linux)
$(error kat builds and runs only on Linux: use a virtual machine or a container)
endif

# Outside the checkout, so that a new clone reuses the compiled dependencies.
CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/kat
export CARGO_TARGET_DIR := $(or $(CARGO_TARGET_DIR),$(CACHE)/target)
TARGET := $(abspath $(CARGO_TARGET_DIR))

# Neither make's rules nor LD_PRELOAD can name such a path. That of the checkout may have spaces.
ifneq ($(words $(TARGET))$(findstring ',$(TARGET)),1)
$(error the build directory "$(CARGO_TARGET_DIR)" has a space or a quote in its path: set CARGO_TARGET_DIR to another one)
endif

# raft's build refuses a current protoc in PROTOC, but not in PATH, where `deps` links it.
# tests/peers/go.sh installs Go, if the machine's is missing or too old.
export PATH := $(if $(PROTOC),$(TARGET)/protoc:)$(TARGET)/go/bin:$(PATH)

# scripts/prebuilt.sh chooses RocksDB and jemalloc; $(LINKED) stands before each use of cargo.
# Without a prebuilt RocksDB, scripts/rocksdb.sh compiles it, in half the time of its crate.
# Both stay beside the default build directory, because `cargo clean` deletes that.
NATIVE := $(if $(filter $(abspath $(CACHE)/target),$(TARGET)),$(abspath $(CACHE)),$(TARGET))
LIBRARIES := $(NATIVE)/libraries
COMPILED := $(NATIVE)/rocksdb
LINKED := . '$(LIBRARIES)/env' && unset PROTOC &&
# Cargo compares only times, so it would reuse the crates of another clone, with that clone's sources
# and paths in them. src/proto/build.rs compiles all of them again when this variable changes.
export KAT_CHECKOUT := $(CURDIR)/.
PEERS := $(TARGET)/peers
CLIENTS := $(TARGET)/clients

# The last release, 0.7.0, from which `make test-more` upgrades clusters.
LAST_RELEASE := c6eb3f0
PREVIOUS := $(TARGET)/released/$(LAST_RELEASE)/kat-agent
BASELINE := $(TARGET)/baseline/$(LAST_RELEASE)/kat-agent
# KAT_FULL=1 adds the slow tests, and those with older versions. KAT_SLOW=1 also adds many seeds.
FULL := $(KAT_FULL)$(KAT_SLOW)

# `make dist` builds for ARCH. Build systems set that variable too, so only an argument counts.
debian_name = $(subst aarch64,arm64,$(subst x86_64,amd64,$(1)))
CROSS :=
ifeq ($(origin ARCH),command line)
CROSS := $(filter-out $(call debian_name,$(shell uname -m)),$(call debian_name,$(ARCH)))
endif
ifneq ($(filter-out arm64,$(CROSS))$(and $(CROSS),$(filter-out dist deps,$(MAKECMDGOALS))),)
$(error the only build for another architecture is `make dist ARCH=arm64`)
endif
SHIPPED := $(TARGET)/dist$(CROSS:%=-%)/kat-agent

help:
	@echo 'make run     build the agent, and start a node in the foreground (RELEASE=1: fully optimised)'
	@echo 'make quick   unit tests and house rules, incrementally (TESTS=words: a subset)'
	@echo 'make test    unit tests, and process tests of every feature (TESTS=words)'
	@echo 'make test-more  the simulator, all other tests, the lints (KAT_FULL=1, KAT_SLOW=1: more of them)'
	@echo 'make dist    build a .deb and a .tar.gz in dist/ (PGO=0: without a profile; ARCH=arm64)'
	@echo 'make dist-etcd  also add stock etcdctl and etcdutl, for deploy/Containerfile.etcd'
	@echo 'make image   build an image in dist/, without a container engine (PROGRAM=path: of that kat)'
	@echo 'make release run the checks, and leave the packages, the image and the chart in dist/'
	@echo 'make soak    run the checks that are too long for a release: all power cuts, fuzzers, robustness'
	@echo 'make chart   lint the Helm chart, and check what it renders'
	@echo 'make helm    install the image and the chart under a real kubelet (HELM=name: a subset)'
	@echo 'make systemd install the .deb in guests with a real systemd (SYSTEMD=name: a subset)'
	@echo "make suites  run etcd's own suites against kat (SUITES=e2e/TestCtlV3: a subset)"
	@echo "make robustness  check clusters under faults with etcd's models (RUNS=30; SEED=7: one run; DISTANT=1)"
	@echo 'make kubernetes  a real kube-apiserver through a migration, a runaway resource and an undo'
	@echo 'make bench   measure kat and stock etcd in the same run (BENCH=--quick: small loads)'
	@echo 'make baseline  build the optimised program of the last release, for make bench'
	@echo 'make fuzz    fuzz the parsers of requests and files (FUZZ_SECONDS=60 each)'
	@echo 'make mutants list changes of the code that no unit test notices (FILES=paths or DIFF=revision)'
	@echo 'make lint    check format, lints and documentation'
	@echo 'make deny    check the dependencies: advisories, bans, licences (needs the network)'
	@echo 'make minimums  check the libraries with the oldest dependencies allowed (needs the network)'
	@echo 'make peers   build stock etcd, etcdctl, etcdutl and benchmark'
	@echo 'make clients install the third-party etcd clients that the tests run'
	@echo 'make buckets install the servers of S3 that the tests of the archive run'
	@echo 'make deps    install the system packages that the build needs'
	@echo 'make libraries  also fetch RocksDB and jemalloc, and configure plain cargo to use them'
	@echo 'make env     print that configuration, for cargo outside the checkout: eval "$$(make -s env)"'
	@echo
	@echo 'Build directory: $(TARGET) (CARGO_TARGET_DIR)'

# Makes targets beside the command that follows, or warns. They use the time that cargo leaves idle.
# Ctrl-C would not stop a background job, so the two form a pipeline.
meanwhile = { MAKEFLAGS= nice make --silent --keep-going $(1) || echo 'warning: $(2)'; } >&2 |

NEEDS_ETCDCTL = $(or $(wildcard $(PEERS)/etcdctl),$(shell command -v etcdctl >/dev/null || echo yes))
IS_RELEASE := $(filter 1,$(RELEASE))
DEV_BUILD := the dev build (`make run RELEASE=1` builds the fast one)

# bin/ has the program of the last run, so that one line for PATH serves both builds. A node prints
# that line too, and would resolve a link.
run: libraries
	@echo '==> building kat-agent'
	@$(LINKED) $(if $(NEEDS_ETCDCTL),$(call meanwhile,etcdctl,continuing without etcdctl)) \
		cargo build $(if $(IS_RELEASE),--release)
	@mkdir -p '$(TARGET)/bin' && cp -f '$(TARGET)/$(if $(IS_RELEASE),release,debug)/kat-agent' '$(TARGET)/bin'
	@echo '==> starting a node with $(if $(IS_RELEASE),the release build,$(DEV_BUILD))'
	@echo '    Ctrl-C stops it. To use it from another terminal:'
	@echo '    export PATH="$(TARGET)/bin:$$PATH"'
	@exec '$(TARGET)/bin/kat-agent' init --config examples/cluster.kat

etcdctl: $(PEERS)/etcdctl
	mkdir -p '$(TARGET)/bin' && ln -sf '$<' '$(TARGET)/bin'

# Cargo locks its build directory, so a build for another architecture has its own.
dist: deps
	@PGO='$(PGO)' CROSS='$(CROSS)' \
		sh scripts/dist.sh '$(TARGET)$(CROSS:%=/%)' '$(COMPILED)$(CROSS:%=-%)' '$(SHIPPED)'
	@echo '==> packing'
	@sh deploy/package.sh dist '$(SHIPPED)'

# Apart from `dist`, which works without Go.
dist-etcd: $(PEERS)/etcdctl $(PEERS)/etcdutl dist
	@sh deploy/etcd-tools.sh dist '$(PEERS)'

image: $(PEERS)/etcdctl $(PEERS)/etcdutl $(if $(PROGRAM),,dist)
	@echo '==> packing the image'
	@sh deploy/image.sh dist/kat-etcd.tar '$(or $(PROGRAM),$(SHIPPED))' '$(PEERS)'

# Both tiers link the libraries that are shipped, and the suites run the program that is shipped.
# Nothing is published.
release: export PREBUILT := 0
release: export KAT_FULL := 1
release:
	@[ "$$(uname -m)" = x86_64 ] || { echo 'error: a release needs x86-64, as `make helm` does' >&2; exit 1; }
	@changes=$$(git status --porcelain) && [ -z "$$changes" ] || { \
		echo 'error: a release needs a git checkout without changes' >&2; exit 1; }
	@for program in micromamba mmdebstrap promtool chromium tmux bsdtar pax; do command -v $$program >/dev/null || { \
		echo "error: a release skips no test, and one needs $$program" >&2; exit 1; }; done
	@[ "$$(id -u)" = 0 ] || { echo 'error: a release needs root, for its tests' >&2; exit 1; }
	sh scripts/deps.sh arm64
	$(MAKE) deny libraries
	@! grep -qs JEMALLOC_OVERRIDE .cargo/config.toml || { \
		echo 'error: .cargo/config.toml names another jemalloc than the packages have' >&2; \
		echo '  fix: delete that file' >&2; exit 1; }
	@sh scripts/release.sh '$(TARGET)' '$(PEERS)' '$(SHIPPED)'

soak: export KAT_FULL := 1
soak:
	@sh scripts/soak.sh '$(TARGET)'

quick: libraries
	$(LINKED) KAT_COMMIT=test RUST_TEST_THREADS=6 cargo test --profile quick --lib --test tidy -- $(TESTS)

# tests/tiers.txt divides the tests. Only cargo's default targets include the examples as programs.
test: STOCK_TARGETS := $(PEERS)/etcd $(PEERS)/etcdctl $(PEERS)/etcdutl
test-more: STOCK_TARGETS := peers
test test-more: libraries
	@echo '==> building the tests'
	@mkdir -p '$(TARGET)'
	@$(LINKED) $(call meanwhile,$(STOCK_TARGETS),the tests that need stock etcd will be skipped) \
		KAT_RUSTC_WRAPPER="$$RUSTC_WRAPPER" RUSTC_WRAPPER="$$PWD/tests/rustc.sh" \
		cargo test --lib --test tidy --test wire $(if $(filter test-more,$@),--test sim) \
		--no-run --message-format json-render-diagnostics >'$(TARGET)/$@.json'
	@$(LINKED) cargo test --no-run --quiet
	@KAT_TOOLS='$(TARGET)' KAT_PREVIOUS='$(PREVIOUS)' \
		bash tests/run.sh $@ '$(TARGET)/$@.json' '$(TARGET)/logs/$@'

# A tarball or a shallow clone lacks the last release, and its tests are skipped.
test-more: clients buckets crates $(shell git cat-file -e $(LAST_RELEASE) 2>/dev/null && echo previous)

# The tests that make packages read the licences of all crates, and have no network.
crates:
	@cargo fetch --locked --quiet

# The examples of the inner crates name the facade, which includes them. --doc would also compile
# them in their own crates.
doctests: libraries
	$(LINKED) cargo test --doc -- src/lib.rs

previous: $(PREVIOUS)

# Built from the history of this repository. It shares the dev profile and its dependencies.
# Its own crates have no checks, and the two largest are not optimised.
$(TARGET)/released/%/kat-agent: | libraries
	@echo '==> building release $*'
	rm -rf '$(@D)' && mkdir -p '$(@D)/source'
	git archive $* | tar -x -C '$(@D)/source'
	sed -n '/^kat-/d; /^\[profile\.dev/,/^$$/p' Cargo.toml >'$(@D)/source/dev.toml'
	$(LINKED) cd '$(@D)/source' && CARGO_BUILD_BUILD_DIR='$(TARGET)' CARGO_TARGET_DIR=target \
		cargo build --locked --config dev.toml \
		$(foreach crate,kat-core kat-wire,--config profile.dev.package.$(crate).opt-level=0) \
		--config profile.dev.debug-assertions=false --config profile.dev.overflow-checks=false
	cp '$(@D)/source/target/debug/kat-agent' '$@.new' && rm -rf '$(@D)/source' && mv '$@.new' '$@'

# The last release, built like `make run RELEASE=1`, to compare its speed with that of a change.
baseline: $(BASELINE)
	@echo "to measure it too: KAT_PREVIOUS='$<' make bench"

$(BASELINE): | libraries
	@echo '==> building the optimised program of release $(LAST_RELEASE)'
	rm -rf '$(@D)' && mkdir -p '$(@D)/source'
	git archive $(LAST_RELEASE) | tar -x -C '$(@D)/source'
	$(LINKED) cd '$(@D)/source' && KAT_COMMIT=$(LAST_RELEASE) CARGO_BUILD_BUILD_DIR='$(TARGET)' \
		CARGO_TARGET_DIR=target cargo build --locked --release
	cp '$(@D)/source/target/release/kat-agent' '$@.new' && rm -rf '$(@D)/source' && mv '$@.new' '$@'

# The program that the next targets test: PROGRAM, or else the release build.
TESTED := $(or $(PROGRAM),$(TARGET)/release/kat-agent)
BUILD_TESTED := $(if $(PROGRAM),@:,$(LINKED) cargo build --release)

suites: libraries peers go
	$(BUILD_TESTED)
	@sh tests/suites/run.sh '$(TARGET)/suites' '$(TESTED)' '$(PEERS)' '$(SUITES)'

robustness: $(if $(PROGRAM),,libraries) go
	$(BUILD_TESTED)
	@sh tests/robustness/run.sh '$(TARGET)/robustness' '$(TESTED)' '$(RUNS)' '$(SEED)'

KUBERNETES := $(TARGET)/kubernetes

kubernetes: libraries peers $(KUBERNETES)/bin/kube-apiserver
	$(BUILD_TESTED)
	@sh tests/kubernetes/run.sh '$(TESTED)' '$(PEERS)' '$(KUBERNETES)'
	@for test in runaway undo restore; do KAT_TEST=$$test sh tests/kubernetes/run.sh \
		'$(TESTED)' '$(PEERS)' '$(KUBERNETES)' || exit; done

$(KUBERNETES)/bin/kube-apiserver:
	@echo '==> installing kube-apiserver and kubeadm'
	@command -v micromamba >/dev/null || { \
		echo 'error: kube-apiserver and kubeadm are installed with micromamba' >&2; \
		echo '  fix: install micromamba, or put both programs into $(@D)' >&2; exit 1; }
	micromamba create --yes --quiet --prefix '$(KUBERNETES)' --override-channels \
		--channel conda-forge kubernetes-server=1.34.3

chart:
	@echo '==> checking the Helm chart'
	@sh tests/chart/run.sh '$(TARGET)/helm'

helm: libraries peers buckets $(PREVIOUS)
	$(BUILD_TESTED)
	@KAT_PREVIOUS='$(PREVIOUS)' sh tests/helm/run.sh '$(TARGET)' '$(TESTED)' '$(PEERS)' '$(HELM)'

systemd: $(if $(PROGRAM),,libraries) $(PEERS)/etcdctl $(PEERS)/etcdutl $(PREVIOUS)
	$(BUILD_TESTED)
	@KAT_PREVIOUS='$(PREVIOUS)' LAST_RELEASE=$(LAST_RELEASE) \
		bash tests/systemd/run.sh '$(TARGET)/systemd' '$(TESTED)' '$(PEERS)' '$(SYSTEMD)'

bench: libraries peers buckets
	@echo '==> kat, stock etcd and an empty handler, in turn'
	$(LINKED) cargo bench $(BENCH_PROFILE:%=--profile %) --bench sidebyside -- $(BENCH)

# Crashes and the corpus stay in $(FUZZ). The JSON target gets the names of paths and fields as a
# dictionary, because the code that compares them is not instrumented.
FUZZ_SECONDS := 60
FUZZ_TARGETS := requests json bolt wal snap entry snapshot segment certificate peer archive
FUZZ := $(TARGET)/fuzz
FUZZER := $(TARGET)/release/examples/kat-fuzz
CORPUS := tests/fuzz/corpus

fuzz: libraries
	@echo '==> building the fuzzer'
	$(LINKED) RUSTC_WORKSPACE_WRAPPER='$(CURDIR)/tests/fuzz/rustc.sh' \
		cargo build --release --config profile.release.lto=false --package kat-fuzz --examples
	@mkdir -p '$(FUZZ)'
	@{ sed -n 's/^ *[^/]* \([A-Za-z_]*\) = [0-9]*[^0-9]*$$/"\\"\1\\":"/p' proto/etcd/*.proto; \
		sed -n 's/^    ("\([a-z/-]*\)", "\/[a-z0-9]*pb\..*/"\/v3\/\1"/p' src/wire/api/gateway/routes.rs; \
	} | LC_ALL=C sort -u >'$(FUZZ)/json.dict'
	@for target in $(FUZZ_TARGETS); do \
		echo "==> fuzzing $$target for $(FUZZ_SECONDS) seconds"; \
		mkdir -p '$(FUZZ)'/$$target; \
		dictionary=; [ $$target != json ] || dictionary='-dict=$(FUZZ)/json.dict'; \
		KAT_FUZZ=$$target KAT_CORPUS='$(FUZZ)'/$$target '$(FUZZER)' $$dictionary -max_len=4096 \
			-timeout=10 -rss_limit_mb=2048 -max_total_time=$(FUZZ_SECONDS) \
			-print_final_stats=1 -print_funcs=0 -verbosity=0 -artifact_prefix='$(FUZZ)/found-'$$target- \
			'$(FUZZ)'/$$target || { \
		found=$$(ls -t '$(FUZZ)'/found-$$target-* | head -n 1); \
		echo "error: $$target failed; to reproduce it:" >&2; \
		echo "  KAT_FUZZ=$$target '$(FUZZER)' '$$found'" >&2; \
		echo "  fix: correct the fault, then add the input to the corpus:" >&2; \
		echo "  { od -An -v -tx1 '$$found' | tr -d '[:space:]'; echo; } >>$(CORPUS)/$$target.hex" >&2; \
		exit 1; }; \
	done

mutants: libraries
	@$(LINKED) bash tests/mutants/run.sh '$(TARGET)/mutants'

# --all-targets would leave out the tests that a plain `cargo test` does.
clippy: libraries
	@echo '==> format and lints'
	cargo fmt --check
	$(LINKED) cargo clippy --lib --bins --examples --benches --test '*' -- -D warnings

ESLINT := $(TARGET)/eslint

eslint: $(ESLINT)/installed
	@echo "==> lints of the dashboard's scripts"
	'$(ESLINT)/node_modules/.bin/eslint' --config '$(ESLINT)/eslint.config.js' src/ops/dashboard

$(ESLINT)/installed: $(wildcard tests/eslint/*)
	mkdir -p '$(@D)' && cp $^ '$(@D)'
	npm ci --prefix '$(@D)' --ignore-scripts --no-audit --no-fund --loglevel=error && touch '$@'

lint: clippy eslint rustdoc

# With the examples, rustdoc needs the dependencies as clippy has checked them.
rustdoc: libraries
	@echo '==> the library without features, and the documentation'
	$(LINKED) cargo check --lib --no-default-features --package kat
	$(LINKED) RUSTDOCFLAGS='-D warnings' \
		cargo doc --no-deps --document-private-items --lib --bins --examples

# Apart from `test`, because it fetches the advisories. Its rules are in .cargo/deny.toml.
# DENY=--disable-fetch uses the advisories that were fetched before.
deny:
	@cargo deny --version >/dev/null 2>&1 || { echo 'error: cargo-deny is not installed' >&2; \
		echo '  fix: cargo install --locked cargo-deny' >&2; exit 1; }
	cargo deny check $(DENY) advisories bans licenses

minimums: libraries
	@$(LINKED) sh scripts/minimums.sh '$(TARGET)/minimums'

deps:
	@$(if $(PROTOC),rm -rf '$(TARGET)/protoc' && mkdir -p '$(TARGET)/protoc' &&) sh scripts/deps.sh $(CROSS)
	@$(if $(PROTOC),ln -sr "$$(command -v "$$PROTOC")" '$(TARGET)/protoc/protoc')

libraries: deps
	@sh scripts/prebuilt.sh '$(LIBRARIES)' '$(COMPILED)'
	@$(LINKED) sh scripts/configure.sh '$(TARGET)'

rocksdb: deps
	@sh scripts/rocksdb.sh '$(COMPILED)'

env:
	@$(MAKE) --silent libraries >&2
	@echo "export CARGO_TARGET_DIR='$(TARGET)'" && cat '$(LIBRARIES)/env'
	@grep -qs KAT_CHECKOUT .cargo/config.toml || bash -c 'printf "export KAT_CHECKOUT=%q\n" "$$KAT_CHECKOUT"'

# The tests, the bench and the profile of `dist` need Go. etcd is built without cgo, as released.
go:
	@sh tests/peers/go.sh '$(TARGET)/go'

GO_BUILD := GOGC=400 CGO_ENABLED=0 GOFLAGS=-mod=mod go build -buildvcs=false -trimpath -gcflags=all=-dwarf=false -ldflags='-s -w'
ETCD := go.etcd.io/etcd
$(PEERS)/etcd: PACKAGE := $(ETCD)/server/v3
$(PEERS)/etcdctl: PACKAGE := $(ETCD)/etcdctl/v3
$(PEERS)/etcdutl: PACKAGE := $(ETCD)/etcdutl/v3
$(PEERS)/benchmark: PACKAGE := $(ETCD)/v3/tools/benchmark

# The older versions that kat takes over from. The tests use 3.5; with KAT_FULL=1, all of them.
OLDER := 3.5 $(if $(FULL),3.6 3.4)

peers: go $(PEERS)/etcd $(PEERS)/etcdctl $(PEERS)/etcdutl $(PEERS)/benchmark $(OLDER:%=$(PEERS)/etcd-%)

$(PEERS)/etcd-3.%: tests/peers/3.%/go.mod tests/peers/3.%/go.sum | $(PEERS)/etcd
	@echo '==> building stock etcd 3.$*'
	cd $(<D) && $(GO_BUILD) -o '$@' $(ETCD)/server/v3 && touch '$@'

# 3.4 is not a Go module. Debian 12's packages are unpacked, not installed.
$(PEERS)/etcd-3.4: | $(PEERS)/etcd
	@echo '==> unpacking stock etcd 3.4'
	rm -rf '$@.d' && mkdir '$@.d' && cd '$@.d' && apt-get download etcd-server etcd-client && \
		for package in *.deb; do dpkg-deb -x "$$package" .; done
	'$@.d/usr/bin/etcd' --version | grep -q 'Version: 3.4' || { \
		echo "error: this system's etcd-server is not 3.4; Debian 12 has it" >&2; exit 1; }
	cp '$@.d/usr/bin/etcdctl' '$(PEERS)/etcdctl-3.4' && cp '$@.d/usr/bin/etcd' '$@' && rm -rf '$@.d'

$(PEERS)/%: tests/peers/go.mod tests/peers/go.sum
	@$(MAKE) --silent go
	@echo '==> building stock $*'
	cd tests/peers && $(GO_BUILD) -o '$@' $(PACKAGE) && touch '$@'

# The tests skip a client that cannot be installed, and name it at their end.
clients:
	@echo "==> installing the third-party etcd clients"
	@$(MAKE) --silent go || :
	@sh tests/clients/install.sh '$(CLIENTS)'

buckets:
	@echo "==> installing MinIO, rclone, age and zstd"
	@sh tests/buckets.sh '$(TARGET)/buckets'
