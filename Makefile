# SPIKE HA: everything a newcomer or a CI needs is one target away.

# The go command that go.mod asks for, by its path: one of an older release fetches it, but crashes on a GOEXPERIMENT
# that it does not know before it gets there.
GO      ?= go
GOROOT_ := $(shell env -u GOEXPERIMENT $(GO) env GOROOT)
override GO := $(if $(GOROOT_),$(GOROOT_)/bin/go,$(GO))
VERSION ?= $(shell git describe --tags --always --dirty 2>/dev/null || echo dev)
LDFLAGS := -s -w -X github.com/spike-ha/spike-ha/internal/daemon/version.Release=$(VERSION)
BIN     := bin
# Erases what Go copies of keys: seal/internal/erase.
export GOEXPERIMENT ?= runtimesecret
PROTOS  := fsm/fsmpb/fsm.proto cluster/internal/peerpb/peer.proto seal/internal/sealpb/seal.proto snapshot/internal/archivepb/archive.proto

.DEFAULT_GOAL := help
.PHONY: help build gateway dev demo test test-slow test-interop test-flaky test-long test-clients test-deploy \
	test-vault-libraries \
	test-kubernetes spire test-minio jepsen jepsen-full jepsen-soak jepsen-must-fail bench costs bench-full \
	bench-gateway bench-all fuzz lint linters release fmt proto pins clean

# A target with "##!" is listed first.
help:
	@awk -F ':.*##! ' '/^[a-z-]+:.*##! /{printf "  make %-8s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
	@printf '\nMore tests, measurements and tools:\n'
	@awk -F ':.*## ' '/^[a-z-]+:.*## /{printf "  make %-17s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

build: ##! build nexus, keeper, spikectl and the examples into bin/
	CGO_ENABLED=0 $(GO) build -trimpath -ldflags '$(LDFLAGS)' -o $(BIN)/ ./cmd/... ./examples/...

gateway: ## build spike-gateway, and versitygw, a small S3 server to try it with
	CGO_ENABLED=0 $(GO) -C gateway build -trimpath -ldflags '$(LDFLAGS)' -o ../$(BIN)/ ./cmd/...
	CGO_ENABLED=0 $(GO) -C tools/s3 build -trimpath -ldflags '-s -w' -o ../../$(BIN)/ tool

dev: build ##! run a whole cluster on this machine; Ctrl-C stops it, BASE_PORT=0 finds free ports
	$(BIN)/spikectl dev up $(if $(BASE_PORT),--base-port $(BASE_PORT))

demo: build ##! the guided tour: kill the leader, kill everything, and see it come back
	$(BIN)/spikectl dev up --demo --dir $$(mktemp -d)/spike

# The name of a test says which target runs it. Tests without one of these prefixes belong to "make test".
OTHER_TIERS := ^Test(Slow|Interop|Long|Deploy)
# The data of the tests lies in memory where there is room. On a disk, an fsync can wait for seconds behind what the
# compiler writes at the same time, and a peer then says rightly that its disk hangs.
MEMORY := $(shell d=/dev/shm; [ "$$(df --output=avail -k $$d 2>/dev/null | tail -n 1)" -gt 4000000 ] 2>/dev/null && \
	! grep -q " $$d .*noexec" /proc/mounts && echo $$d)
TEST_TARGETS := test test-slow test-interop test-flaky test-long
$(TEST_TARGETS): export TMPDIR := $(or $(TMPDIR),$(MEMORY),/tmp)
# With the race detector, each program would otherwise sleep for a second before it exits.
$(TEST_TARGETS): export GORACE ?= atexit_sleep_ms=10
# RACE=1 turns on the race detector, which needs a C compiler. No cached results: many tests build the programs, and Go's
# cache does not notice when those change. Most tests wait, so more of them run at once than there are cores.
TEST := test $(if $(RACE),-race) -count 1 -vet off -parallel 4 -timeout 30m
TESTED_MODULES := . tests gateway
# $(call run_tier,PREFIX) runs the tests with that prefix. It names their packages, so that no others are linked.
run_tier = status=0; for module in $(TESTED_MODULES); do \
	packages=$$($(GO) -C $$module list -f '{{.Dir}}' ./... | while read -r dir; do \
		if grep -qs '^func $(1)' "$$dir"/*_test.go; then echo "$$dir"; fi; done); \
	[ -z "$$packages" ] || $(GO) -C $$module $(TEST) -run '^$(1)' $$packages || status=1; \
	done; exit $$status

# The gateway's tests need an S3 server. It is built first, or several of them would build it at once.
test: ##! run the tests; needs only Go. RACE=1 adds the race detector
	@status=0; for module in $(TESTED_MODULES); do \
		[ $$module != gateway ] || $(GO) -C tools/s3 tool -n versitygw >/dev/null; \
		$(GO) -C $$module $(TEST) -skip '$(OTHER_TIERS)' ./... || status=1; \
	done; exit $$status

test-slow: ## the tests named TestSlow…: real programs under faults, real S3 servers
	@$(call run_tier,TestSlow)

test-interop: ## the tests named TestInterop…, which need other programs; installs them
	@tools/install-interop
	@$(call run_tier,TestInterop)

test-flaky: ## each test of "make test" three times, on busy cores; COUNT=n IN=./internal/node RUN=TestX
	@GO='$(GO)' tools/flaky '$(IN)' $(if $(RACE),-race) -count $(or $(COUNT),3) -timeout 60m \
		$(if $(RUN),-run '$(RUN)',-skip '$(OTHER_TIERS)')

test-long: ## the tests named TestLong…, long histories under faults, and long fuzzing
	SPIKE_TEST_LONG=1 $(GO) -C tests $(TEST) -timeout 60m -run '^TestSlow(Linearizable|CounterUnderKills)$$' ./e2e
	@$(call run_tier,TestLong)
	$(MAKE) fuzz FUZZTIME=100000x

test-clients: ## the AWS CLI, rclone, restic, s3cmd and the tests of versitygw against the gateway
	SPIKE_TEST_S3=1 $(GO) -C gateway test -timeout 30m -count 1 -v -run '^TestConformance$$' .

test-vault-libraries: ## vault/api and External Secrets' provider against a cluster; builds 700 packages
	$(GO) -C tests/vaultclients build -ldflags '-s -w' -o ../../$(BIN)/vaultclients/ ./...
	$(GO) -C tests test -count 1 -v -run '^TestInteropVaultClients$$/^(go|external-secrets)$$' ./e2e

test-deploy: ## systemd units, images and a release; as root, with podman
	$(GO) -C tools/release test ./...
	PATH="$(CURDIR)/$(BIN)/spire:$$PATH" $(GO) -C tests test -timeout 15m -count 1 -v ./deploy

spire: ## build SPIRE's server and agent into bin/spire, for test-deploy
	mkdir -p $(BIN)/spire
	$(GO) -C tests/spire build -trimpath -ldflags '-s -w' -o ../../$(BIN)/spire/ tool

KUBERNETES := k8s.io/component-base/version.git
test-kubernetes: ## the Helm chart in a Kubernetes of one node; as root, with containerd
	mkdir -p $(BIN)/kubernetes
	CGO_ENABLED=0 $(GO) -C tests/kubernetes build -trimpath -ldflags '-s -w -X $(KUBERNETES)Version=v1.35.12 -X $(KUBERNETES)Major=1 -X $(KUBERNETES)Minor=35' \
		-o ../../$(BIN)/kubernetes/ . ./pause helm.sh/helm/v3/cmd/helm
	SPIKE_TEST_KUBERNETES=$(CURDIR)/$(BIN)/kubernetes $(GO) -C tests test -timeout 30m -count 1 -v -run TestDeployKubernetes ./deploy

test-minio: ## the S3 tests against MinIO, a second implementation
	$(GO) test -race -tags minio -timeout 20m -count 1 ./snapshot/s3

# The programs and the suite are built from the same code, which reports name.
JEPSEN = $(GO) -C tests build -ldflags '$(LDFLAGS)' -o ../$(BIN)/ ./jepsen && $(BIN)/jepsen -binaries $(BIN) -resume=$(or $(RESUME),false) -seed $(or $(SEED),0)
# As root, each process gets a network namespace of its own.
NAMESPACES = $(if $(and $(filter 0,$(shell id -u)),$(shell command -v nft)),-namespaces)
HOURS ?= 2
jepsen: build ## attack clusters of the real programs; 5 minutes, alone on the machine
	$(JEPSEN)

jepsen-full: build bin/failpoints bin/previous ## every nemesis; RESUME=true continues, SEED=n repeats
	$(JEPSEN) -tier full -length 30s -at-once 3 -pace 60ms $(NAMESPACES)

jepsen-soak: build bin/failpoints ## two random faults at a time, for HOURS hours
	$(JEPSEN) -tier soak -for $(HOURS)h -length 45s -pace 30ms $(NAMESPACES)

.PHONY: bin/failpoints bin/previous
bin/failpoints: # programs that can be told to die at a step
	CGO_ENABLED=0 $(GO) build -tags failpoints -o $@/ ./cmd/...

bin/previous: # programs of the version before, out of the history
	GO='$(GO)' tests/upgrade/build-previous $@

jepsen-must-fail: build ## fails unless the suite catches each planted defect; DEFECTS=a,b selects
	GO='$(GO)' tests/jepsen/planted/build $(BIN)/planted '$(DEFECTS)'
	$(JEPSEN) -must-fail -binaries $(BIN)/planted -defects '$(DEFECTS)'

BENCH = $(GO) -C tests build -o ../$(BIN)/ ./bench && $(BIN)/bench -binaries $(BIN)
bench: build ## measure a cluster against a bare echo; alone on the machine
	$(BENCH)

costs: build ## fail if a request exceeds its allocations, system calls or CPU time
	$(BENCH) -check

bench-full: build ## also failovers, restores and a million secrets; SECRETS=n STEADY=10m
	$(BENCH) -full -secrets $(or $(SECRETS),1000000) -steady $(or $(STEADY),1m)

bench-gateway: ## the gateway against one S3 server, rates of commits, and catalogs of a million objects
	$(GO) -C gateway test -p 1 -run '^$$' -bench . -benchtime 1x -timeout 60m . ./internal/catalog

bench-all: ## the benchmarks of all packages, with memory
	$(GO) test -run '^$$' -bench . -benchmem -timeout 60m ./...
	$(GO) -C tests test -run '^$$' -bench . -benchmem -timeout 60m ./...

# A number of executions, not a time: when its time is up, the fuzzer of Go
# sometimes reports its own deadline as a failure.
FUZZTIME ?= 20000x
fuzz: ## each fuzz target for FUZZTIME executions; IN='gateway/*' for those of the gateway
	@grep -r '^func Fuzz' --include='*_test.go' --exclude-dir=gateway $(or $(IN),.) | sed -E 's|^(.*)/[^/]*:func (Fuzz[A-Za-z0-9_]*).*|\1 \2|' | sort | \
	while read -r package target; do \
		echo "$$package $$target"; \
		$(GO) -C $$package test -run '^$$' -fuzz "^$$target\$$" -fuzztime $(FUZZTIME) . </dev/null || exit 1; \
	done

LINTED_MODULES := . tests gateway tools tools/release
GOLANGCI := $(CURDIR)/$(BIN)/tools/golangci-lint
lint fmt: export PATH := $(dir $(GO)):$(PATH)

linters:
	$(GO) -C tools/lint build -o ../../$(BIN)/tools/ tool

lint: pins linters ##! check format, layers, words, planted defects and known vulnerabilities
	@if git grep -nwiEf tools/words.txt -- '*.go' '*.proto' '*.md' ':!tests/jepsen/FOUND.md'; then \
		echo "use the field's standard term, and name the actor: tools/words.txt has the words to avoid"; exit 1; fi
	@tools/check-layout
	@for module in $(LINTED_MODULES); do (cd $$module && $(GOLANGCI) run ./...) || exit 1; done
	@$(GOLANGCI) fmt --diff tests/kubernetes
	GO='$(GO)' tests/jepsen/planted/build
	@$(BIN)/tools/govulncheck ./... >$(BIN)/vulnerabilities 2>&1; case $$? in \
	0) ;; \
	3) cat $(BIN)/vulnerabilities; exit 1;; \
	*) echo "not looked for known vulnerabilities: $$(grep -v '^$$' $(BIN)/vulnerabilities | tail -1)";; esac

RELEASE ?= v0.1.0
release: ## build the archives, images and packages of RELEASE into dist/
	$(GO) -C tools/release build -o ../../$(BIN)/tools/release .
	PATH="$(dir $(GO)):$$PATH" $(BIN)/tools/release -version $(RELEASE) -out $(or $(OUT),dist) -only '$(ONLY)'

fmt: linters ##! format the code
	$(GOLANGCI) fmt ./...

# raft-boltdb v2.3.1 imports a package that raft v1.8.0's metrics module no
# longer has: "go get -u" would break the build or, worse, lower raft.
pins: ## check the versions that only fit together as they are
	@$(GO) list -m -f '{{.Path}} {{.Version}}' github.com/hashicorp/raft github.com/hashicorp/raft-boltdb/v2 | \
	diff - tools/pins.txt || { echo "raft and raft-boltdb must stay at the versions in tools/pins.txt"; exit 1; }

proto: ## generate code from the .proto files
	cd tools && $(GO) build -o ../$(BIN)/tools/ tool ./protogen
	PATH="$(CURDIR)/$(BIN)/tools:$$PATH" $(BIN)/tools/protogen . $(PROTOS)

clean: ## remove what was built
	rm -rf $(BIN)
