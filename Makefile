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
.PHONY: help build gateway dev demo test test-all test-flaky test-long test-gateway test-clients test-deploy test-kubernetes spire test-minio jepsen jepsen-full jepsen-soak jepsen-must-fail bench costs bench-full bench-gateway bench-all fuzz lint release fmt proto pins clean

help: ## show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## /{printf "  make %-10s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

build: ## build nexus, keeper, spikectl and the examples, static, into bin/
	CGO_ENABLED=0 $(GO) build -trimpath -ldflags '$(LDFLAGS)' -o $(BIN)/ ./cmd/... ./examples/...

gateway: ## build spike-gateway, the S3 gateway, and versitygw, a small S3 store to try it with; 5 minutes the first time
	CGO_ENABLED=0 $(GO) -C gateway build -trimpath -ldflags '$(LDFLAGS)' -o ../$(BIN)/ ./cmd/...
	CGO_ENABLED=0 $(GO) -C tools/s3 build -trimpath -ldflags '-s -w' -o ../../$(BIN)/ tool

dev: build ## run a whole cluster on this machine: Ctrl-C stops it; BASE_PORT=0 finds free ports
	$(BIN)/spikectl dev up $(if $(BASE_PORT),--base-port $(BASE_PORT))

demo: build ## the guided tour: kill the leader, kill everything, and see it come back
	$(BIN)/spikectl dev up --demo --dir $$(mktemp -d)/spike

# The tests that tests/slow and tests/long name, as regular expressions. Each test runs in one of the three tiers.
named = ^($(shell sed -e '/^\#/d' -e '/^$$/d' $(1) | paste -sd '|'))$$
SLOW = $(call named,tests/slow)
LONG = $(call named,tests/long)
LATER = $(call named,tests/slow tests/long)
# The packages of a module that have slow tests, so that no other test is linked for nothing. Arguments: the module's
# directory, and names of directories to leave out.
slow_in = $(shell cd $(1) && grep -rl --include='*_test.go' $(addprefix --exclude-dir=,$(2)) \
	$$(sed -n 's/^Test.*/-e ^func.&\\b/p' $(CURDIR)/tests/slow) . | sed 's|/[^/]*$$||' | sort -u)
# The data of the tests lies in memory where there is room. On a disk, an fsync can wait for seconds behind what the
# compiler writes at the same time, and a peer then says rightly that its disk hangs.
MEMORY := $(shell d=/dev/shm; [ "$$(df --output=avail -k $$d 2>/dev/null | tail -n 1)" -gt 4000000 ] 2>/dev/null && \
	! grep -q " $$d .*noexec" /proc/mounts && echo $$d)
test test-all test-flaky test-long test-packages test-programs test-gateway: export TMPDIR := $(or $(TMPDIR),$(MEMORY),/tmp)
# With the race detector, each program would otherwise sleep for a second before it exits.
test test-all test-flaky test-long test-packages test-programs test-gateway: export GORACE ?= atexit_sleep_ms=10
# No cached results: many tests build the programs, and Go's cache does not notice when those change.
TEST := test -race -count 1
# Compiling takes as long as testing: everything here is compiled once, with the race detector.
test: ## the tests, with the race detector; 8 minutes at most the first time
	@$(MAKE) --no-print-directory --keep-going test-packages test-programs

.PHONY: test-packages test-programs
test-packages:
	@$(GO) $(TEST) -parallel 4 -timeout 10m -skip '$(LATER)' ./...

test-programs: # the module of the tests: the real programs and SPIKE's SDK, which wait most of the time
	@$(GO) -C tests $(TEST) -timeout 10m -skip '$(LATER)' ./...

# Those of test-deploy stay out. The others wait most of the time, so more of them run at once than there are cores.
test-all: ## the slow tests that "make test" leaves out: real programs under harm, real S3 servers
	@$(GO) $(TEST) -parallel 4 -timeout 30m -run '$(SLOW)' $(call slow_in,.,tests gateway tools bin); packages=$$?; \
	$(GO) -C tests $(TEST) -parallel 4 -timeout 30m -run '$(SLOW)' $(call slow_in,tests,deploy) && \
	$(GO) -C tools/release test ./... && exit $$packages

# IN and RUN choose packages and tests; the module of the tests is "tests/...".
test-flaky: ## each test of "make test" three times, beside a load on all cores; lists those that fail. COUNT=n IN=./internal/node RUN=TestX
	@GO='$(GO)' tools/flaky '$(IN)' -race -count $(or $(COUNT),3) -timeout 60m $(if $(RUN),-run '$(RUN)',-skip '$(LATER)')

test-long: ## what takes minutes per case: long histories under faults, long fuzzing
	SPIKE_TEST_LONG=1 $(GO) -C tests $(TEST) -timeout 60m -run '^(TestSlowLinearizable|TestSlowCounterUnderKills)$$' ./e2e
	$(GO) $(TEST) -parallel 4 -timeout 30m -run '$(LONG)' ./cli ./internal/node ./internal/backup ./internal/keymanager
	$(GO) -C tests $(TEST) -parallel 4 -timeout 30m -run '$(LONG)' ./e2e
	$(MAKE) fuzz FUZZTIME=100000x

# A module of its own, which "make test" and "make lint" leave out: what it needs takes minutes to compile.
test-gateway: ## check and test the S3 gateway with real stores; 10 minutes the first time
	$(GO) -C gateway vet ./...
	$(GO) -C tools build -o ../$(BIN)/tools/ tool
	cd gateway && ../$(BIN)/tools/staticcheck ./...
	$(GO) -C gateway $(TEST) -timeout 15m ./...

test-clients: ## the AWS CLI, rclone, restic, s3cmd and the tests of versitygw against the S3 gateway; SPIKE_TEST_S3TESTS=FOLDER adds ceph/s3-tests
	SPIKE_TEST_S3=1 $(GO) -C gateway test -timeout 30m -count 1 -v -run '^TestConformance$$' .

test-deploy: ## what users get to run a cluster: systemd units, images and a release; as root, with podman, and SPIRE if it is here
	PATH="$(CURDIR)/$(BIN)/spire:$$PATH" $(GO) -C tests test -timeout 15m -count 1 -v ./deploy

spire: ## build SPIRE's server and agent into bin/spire, for test-deploy; 10 minutes the first time
	mkdir -p $(BIN)/spire
	$(GO) -C tests/spire build -trimpath -ldflags '-s -w' -o ../../$(BIN)/spire/ tool

KUBERNETES := k8s.io/component-base/version.git
test-kubernetes: ## the Helm chart in a whole Kubernetes of one node; 15 minutes and 8 GB of caches the first time, as root, with containerd
	mkdir -p $(BIN)/kubernetes
	CGO_ENABLED=0 $(GO) -C tests/kubernetes build -trimpath -ldflags '-s -w -X $(KUBERNETES)Version=v1.35.12 -X $(KUBERNETES)Major=1 -X $(KUBERNETES)Minor=35' \
		-o ../../$(BIN)/kubernetes/ . ./pause helm.sh/helm/v3/cmd/helm
	SPIKE_TEST_KUBERNETES=$(CURDIR)/$(BIN)/kubernetes $(GO) -C tests test -timeout 30m -count 1 -v -run TestKubernetes ./deploy

test-minio: ## the tests of S3 against minio, a second implementation; 2 minutes and 2 GB of caches the first time
	$(GO) test -race -tags minio -timeout 20m -count 1 ./snapshot/s3

# The programs and the suite are built from the same code, which reports name.
JEPSEN = $(GO) -C tests build -ldflags '$(LDFLAGS)' -o ../$(BIN)/ ./jepsen && $(BIN)/jepsen -binaries $(BIN) -resume=$(or $(RESUME),false) -seed $(or $(SEED),0)
# Who may makes a network for each process.
NAMESPACES = $(if $(and $(filter 0,$(shell id -u)),$(shell command -v nft)),-namespaces)
HOURS ?= 2
jepsen: build ## attack clusters of the real programs; under 5 minutes, alone on the machine
	$(JEPSEN)

jepsen-full: build bin/failpoints bin/previous ## every nemesis, most of them three side by side; RESUME=true goes on where it was, SEED=n repeats
	$(JEPSEN) -tier full -length 30s -at-once 3 -pace 60ms $(NAMESPACES)

jepsen-soak: build bin/failpoints ## two random harms at a time for HOURS hours
	$(JEPSEN) -tier soak -for $(HOURS)h -length 45s -pace 30ms $(NAMESPACES)

.PHONY: bin/failpoints bin/previous
bin/failpoints: # programs that can be told to die at a step
	CGO_ENABLED=0 $(GO) build -tags failpoints -o $@/ ./cmd/...

bin/previous: # programs of the version before, out of the history
	GO='$(GO)' tests/upgrade/build-previous $@

jepsen-must-fail: build ## programs with defects on purpose: fails unless the suite catches each of them; DEFECTS=a,b tries these alone
	GO='$(GO)' tests/jepsen/planted/build $(BIN)/planted '$(DEFECTS)'
	$(JEPSEN) -must-fail -binaries $(BIN)/planted -defects '$(DEFECTS)'

BENCH = $(GO) -C tests build -o ../$(BIN)/ ./bench && $(BIN)/bench -binaries $(BIN)
bench: build ## measure a cluster of the real programs, against a floor in the same run; 3 minutes, alone on the machine
	$(BENCH)

costs: build ## fail if a request takes more allocations, system calls or processor time than it may; half a minute
	$(BENCH) -check

bench-full: build ## the same with failovers, restores and a million secrets; SECRETS=n, STEADY=10m of full load
	$(BENCH) -full -secrets $(or $(SECRETS),1000000) -steady $(or $(STEADY),1m)

bench-gateway: ## the S3 gateway against one store, its memory, and catalogues of ten million objects; 10 minutes
	$(GO) -C gateway test -p 1 -run '^$$' -bench . -benchtime 1x -timeout 60m . ./catalogue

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

lint: pins ## formatting, words, vet, staticcheck, patches that still fit, known vulnerabilities
	@if git grep -nwiEf tools/words.txt -- '*.go' '*.proto' '*.md' ':!CHANGELOG.md' ':!tests/jepsen/FOUND.md'; then \
		echo "say it more plainly, and name the actor: tools/words.txt has the words to avoid"; exit 1; fi
	@unformatted=$$(gofmt -l $$(git ls-files '*.go' | grep -v '\.pb\.go$$')); \
	if [ -n "$$unformatted" ]; then echo "gofmt would change:"; echo "$$unformatted"; exit 1; fi
	$(GO) vet ./...
	$(GO) -C tests vet ./...
	$(GO) -C tools build -o ../$(BIN)/tools/ tool
	$(BIN)/tools/staticcheck ./...
	cd tests && ../$(BIN)/tools/staticcheck ./...
	GO='$(GO)' tests/jepsen/planted/build
	@$(BIN)/tools/govulncheck ./... >$(BIN)/vulnerabilities 2>&1; case $$? in \
	0) ;; \
	3) cat $(BIN)/vulnerabilities; exit 1;; \
	*) echo "not looked for known vulnerabilities: $$(grep -v '^$$' $(BIN)/vulnerabilities | tail -1)";; esac

RELEASE ?= v0.1.0
release: ## build the archives, images and packages of RELEASE into dist/, the same bytes each time
	$(GO) -C tools/release build -o ../../$(BIN)/tools/release .
	PATH="$(dir $(GO)):$$PATH" $(BIN)/tools/release -version $(RELEASE) -out $(or $(OUT),dist) -only '$(ONLY)'

fmt: ## format the code
	gofmt -w $$(git ls-files '*.go' | grep -v '\.pb\.go$$')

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
