# "make lint" checks every module with these rules, and "make fmt" applies the formatters.
version: "2"

run: {relative-path-mode: cfg, timeout: 15m}

linters:
  default: none
  enable: [depguard, funlen, gocognit, govet, ineffassign, lll, misspell, nolintlint, staticcheck, unused]
  settings:
    lll: {line-length: 120, tab-width: 4}
    funlen: {lines: 80, statements: -1}
    gocognit: {min-complexity: 30}
    misspell:
      locale: US
    nolintlint: {require-explanation: true, require-specific: true}
    staticcheck:
      checks: [all, -QF1*, -ST1000, -ST1003, -ST1016, -ST1020, -ST1021, -ST1022, -ST1023]
    # The layers of DESIGN.md.
    depguard:
      rules:
        secret:
          files: ["${base-path}/secret/**", "!$test"]
          deny: [{pkg: github.com/spike-ha/spike-ha/, desc: package secret imports nothing of ours}]
        types:
          files: ["${base-path}/api/types/**", "!$test"]
          list-mode: strict
          allow: [$gostd, github.com/spike-ha/spike-ha/secret$]
        cluster:
          files: ["${base-path}/cluster/**", "!$test"]
          deny:
            - {pkg: github.com/spike-ha/spike-ha/fsm, desc: the core packages do not import one another}
            - {pkg: github.com/spike-ha/spike-ha/seal, desc: the core packages do not import one another}
            - {pkg: github.com/spike-ha/spike-ha/snapshot, desc: the core packages do not import one another}
        fsm:
          files: ["${base-path}/fsm/**", "!$test"]
          deny:
            - {pkg: github.com/spike-ha/spike-ha/cluster, desc: the core packages do not import one another}
            - {pkg: github.com/spike-ha/spike-ha/seal, desc: the core packages do not import one another}
            - {pkg: github.com/spike-ha/spike-ha/snapshot, desc: the core packages do not import one another}
        seal:
          files: ["${base-path}/seal/**", "!$test"]
          deny:
            - {pkg: github.com/spike-ha/spike-ha/cluster, desc: the core packages do not import one another}
            - {pkg: github.com/spike-ha/spike-ha/fsm, desc: the core packages do not import one another}
            - {pkg: github.com/spike-ha/spike-ha/snapshot, desc: the core packages do not import one another}
        snapshot:
          files: ["${base-path}/snapshot/**", "!$test"]
          deny:
            - {pkg: github.com/spike-ha/spike-ha/cluster, desc: the core packages do not import one another}
            - {pkg: github.com/spike-ha/spike-ha/fsm, desc: the core packages do not import one another}
            - {pkg: github.com/spike-ha/spike-ha/seal, desc: the core packages do not import one another}
        core:
          files: ["${base-path}/{cluster,fsm,seal,snapshot}/**", "!$test"]
          deny:
            - {pkg: github.com/spike-ha/spike-ha/api, desc: a core package does not import the API}
            - {pkg: github.com/spike-ha/spike-ha/internal/admin, desc: a core package does not import a service}
            - {pkg: github.com/spike-ha/spike-ha/internal/audit, desc: a core package does not import a service}
            - {pkg: github.com/spike-ha/spike-ha/internal/backup, desc: a core package does not import a service}
            - {pkg: github.com/spike-ha/spike-ha/internal/keymanager, desc: a core package does not import a service}
            - {pkg: github.com/spike-ha/spike-ha/internal/replica, desc: a core package does not import a service}
            - {pkg: github.com/spike-ha/spike-ha/internal/statecheck, desc: a core package does not import a service}
            - {pkg: github.com/spike-ha/spike-ha/internal/store, desc: a core package does not import a service}
        server:
          files:
            - "${base-path}/{api,cluster,fsm,internal,seal,snapshot}/**"
            - "!$test"
            - "!**/testutil/**"
            - "!**/localcluster/**"
          deny:
            - {pkg: github.com/spike-ha/spike-ha/client, desc: a server uses api/types and not the client}
            - {pkg: github.com/spike-ha/spike-ha/internal/node, desc: only programs import the assembled peer}
        pipeline:
          files: ["${base-path}/api/*.go", "!$test"]
          list-mode: lax
          allow: [github.com/spike-ha/spike-ha/api/types]
          deny: [{pkg: github.com/spike-ha/spike-ha/api/, desc: the pipeline knows no protocol}]
        product:
          files: ["$all", "!$test", "!${base-path}/tests/**", "!**/testutil/**", "!**/testkit/**", "!**/*test/*.go"]
          deny: [{pkg: github.com/spike-ha/spike-ha/internal/testutil, desc: only tests import test helpers}]
  exclusions:
    rules:
      - {path: _test\.go, linters: [funlen, gocognit]}
      # Stored formats and JSON fields keep their spelling.
      - {linters: [misspell], source: '["_](catalogue|initialised|cancelled)[",]|(FROM|INTO|UPDATE) catalogue'}

formatters:
  enable: [gofumpt, golines]
  settings:
    golines: {max-len: 120, tab-len: 4, shorten-comments: false, reformat-tags: false}

issues: {max-issues-per-linter: 0, max-same-issues: 0, uniq-by-line: false}
