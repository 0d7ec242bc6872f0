# quorumlog: `make help` lists what can be done. Everything runs in .venv, which `make setup` makes.
.DEFAULT_GOAL := help
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
LOOPS := log/format/loops/compiled
PYTEST := $(BIN)/python -m pytest $(PYTEST_FLAGS)
ONE_SHARE := $(if $(SHARE),--share=$(SHARE))
ADD_CHANGED := $(if $(CHANGED),--add-changed $(if $(CI_BASE),--changed-since='$(CI_BASE)'))
JOBS ?= 2
MARKERS ?= core
SEEDS ?= 1000
START ?= 0
MINUTES ?= inf
SECONDS ?= 60
AREA ?= client
TRACES ?= 50
SIZES ?= 3,5,10,25,50,100,200
HOURS ?= 1
NODES ?= 30
PARTITIONS ?= 20000

# The tests start hundreds of Python processes. Without bytecode each would compile the sources again.
unexport PYTHONDONTWRITEBYTECODE

##@ Set up and try

.PHONY: help
help: ## Show this list
	@awk -F ':.*## ' '/^##@ / {printf "%s%s\n", n++ ? "\n" : "", substr($$0, 5)} \
		/^[a-z-]+:.*## / {printf "  %-13s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

.PHONY: setup
setup: $(STAMP) ## Make .venv, install quorumlog and its tools in it, and compile the loops that have changed
	@$(BIN)/python tools/compile_loops.py --if-possible

$(STAMP): pyproject.toml tools/setup.sh
	@PYTHON="$(PYTHON)" VENV="$(VENV)" bash tools/setup.sh
	@touch $(STAMP)

.PHONY: run
run: setup ## The demo: three nodes, 336,776 real records, a killed leader, a flipped bit, a checked replay
	@$(BIN)/python -m examples.flights

.PHONY: orders
orders: setup ## A replicated state machine: three nodes, orders over HTTP, a killed leader
	@$(BIN)/python -m examples.orders

.PHONY: dev
dev: setup ## A local three-node cluster in this terminal, until Ctrl-C
	@$(BIN)/quorumlog dev

.PHONY: clean
clean: ## Remove .venv, the compiled loops, caches and what the demo left; data of `serve` and `dev` stays
	rm -rf $(VENV) .venv-* .cache .run dist build site .mypy_cache .ruff_cache .pytest_cache .hypothesis
	rm -f $(LOOPS)/*.so
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

##@ Check a change

.PHONY: test
test: setup ## Run `check` beside the tests of data safety and of the main paths (JOBS=2 cores)
	@$(MAKE) --no-print-directory --jobs $(JOBS) check core

# The first command compiles the tests, which each worker would otherwise do. An error in it occurs
# again in `pytest`, which shows it.
.PHONY: core
core: setup
	@$(BIN)/python -m pytest --collect-only -qq -m core >/dev/null 2>&1 || true
	@$(MAKE) --no-print-directory pytest

.PHONY: quick
quick: setup ## The tests of one folder, except slow ones and those that start nodes: AREA=client
	$(PYTEST) -q -n $(JOBS) -m "not cluster and not slow" tests/$(AREA)

.PHONY: check
check: setup ## Lint, types, import contracts, generated code
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	@# It looks for pycodestyle in PATH.
	PATH="$(BIN):$$PATH" cython-lint $(LOOPS)/*.pyx $(LOOPS)/*.pxi
	$(BIN)/mypy
	PYTHONPATH=src $(BIN)/lint-imports --no-cache
	PYTHON="$(BIN)/python" bash tools/proto.sh --check
	$(BIN)/python tools/blocking.py --check
	$(BIN)/python tools/exports.py --check
	$(BIN)/python tools/tricks.py

.PHONY: format
format: setup ## Format the code, and fix what the linter can
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

.PHONY: pytest
pytest: setup ## The tests of `test` alone. With another Python: PYTHON=python3.15 VENV=.venv-3.15
	@# One worker more than cores: the one with the tests that start nodes mostly waits.
	$(PYTEST) -n $$(($(JOBS) + 1)) --dist worksteal -q -m "$(MARKERS)" $(ONE_SHARE)

##@ More tests

.PHONY: thorough
thorough: setup ## All other tests, and more seeds and points of failure. SHARE=1/4 runs a part; CHANGED=1 adds changed packages to it
	$(PYTEST) -n $$(($(JOBS) + 1)) --dist worksteal -q -m "not core and not slow" \
		$(if $(LONG_SHARE),--share=$(LONG_SHARE) --share-only-long)
	THOROUGH=1 $(PYTEST) -n $(JOBS) --dist worksteal -q --timeout 600 -m slow $(ONE_SHARE) $(ADD_CHANGED) \
		--ignore tests/kafka_comparison
	THOROUGH=1 $(PYTEST) -n $(JOBS) --dist worksteal -q --timeout 600 -m "not slow" $(ONE_SHARE) \
		$$(grep -rl --include='test_*.py' support.thorough tests)

.PHONY: cluster
cluster: setup ## The tests with real processes only
	$(PYTEST) -q tests/cluster

.PHONY: compatibility
compatibility: setup ## Check the programs and names in the last release's user docs against this code
	$(PYTEST) -q -n $(JOBS) --dist worksteal --timeout 600 tests/compatibility

.PHONY: comparison
comparison: setup ## Run Kafka clients against a real Kafka and against quorumlog, and compare what they see
	@# In one process, because the scenarios share the brokers.
	$(PYTEST) -q -rs tests/kafka_comparison

.PHONY: deployment
deployment: setup ## Check the files in deploy/, and run their commands in namespaces. Names the tools that are missing
	$(PYTEST) -q -rs tests/deploy

FASTSTREAM := packages/quorumlog-faststream

.PHONY: faststream
faststream: setup ## Install the FastStream broker, and check its types and run its tests
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable $(FASTSTREAM)
	MYPYPATH=$(FASTSTREAM)/src $(BIN)/mypy --package quorumlog_faststream
	$(BIN)/python -m pytest -q $(FASTSTREAM)

NODE_TOOLS := .cache/console
NODE_BIN := $(NODE_TOOLS)/node_modules/.bin
BIOME := $(NODE_BIN)/biome check --error-on-warnings --config-path tools/console src/quorumlog/server/http/console/static

$(NODE_TOOLS)/package.json: tools/console/package.json
	@mkdir -p $(NODE_TOOLS) && cp $< $@
	@npm install --no-audit --no-fund --ignore-scripts --prefix $(NODE_TOOLS) || { rm $@; exit 1; }

.PHONY: playwright
playwright: setup
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --group browser

.PHONY: console
console: playwright $(NODE_TOOLS)/package.json ## The web console: lint, types, tests in a browser. Needs npm and Chromium; FIX=1 formats first
	$(BIOME) $(if $(FIX),--write)
	$(NODE_BIN)/tsc --project tools/console
	$(PYTEST) -q tests/browser

.PHONY: lowest
lowest: ## All tests with the lowest releases of the dependencies that pyproject.toml allows, in .venv-lowest
	@mkdir -p .cache
	@$(PYTHON) tools/lowest.py >.cache/lowest.txt
	@PIP_CONSTRAINT=.cache/lowest.txt PYTHON="$(PYTHON)" VENV=.venv-lowest bash tools/setup.sh
	.venv-lowest/bin/python -m pytest -n $$(($(JOBS) + 1)) --dist worksteal -q

.PHONY: mutants
mutants: setup ## Put known bugs back: the simulators and tests have to find each. RECORD_SEEDS=1 saves the seeds that do
	@# A bug can be put only into the plain twin of a loop.
	QUORUMLOG_NO_EXTENSIONS=1 $(PYTEST) -q -n $(JOBS) --dist worksteal --timeout 1800 -m mutants

##@ Search for bugs

.PHONY: sim
sim: setup ## Simulate whole clusters: SEEDS=1000 START=0 JOBS=2 MINUTES=inf
	@# With all objects in huge pages, seeds take 10 to 20 % less time in a virtual machine.
	PYTHONMALLOC=malloc GLIBC_TUNABLES=glibc.malloc.hugetlb=1:glibc.malloc.top_pad=268435456 \
	PYTHONPATH=src:tests $(BIN)/python -m sim --seeds $(SEEDS) --start $(START) --jobs $(JOBS) --minutes $(MINUTES)

.PHONY: storage
storage: setup ## Crash logs, and fail and fill their disks: SEEDS=1000 START=0 JOBS=2
	PYTHONPATH=src:tests $(BIN)/python -m sim.storage --seeds $(SEEDS) --start $(START) --jobs $(JOBS)

.PHONY: corruption
corruption: setup ## Damage four batches of three replicas in all 4,096 ways: MODE=running JOBS=2
	PYTHONPATH=src:tests $(BIN)/python -m sim.corruption_table $(if $(MODE),--mode $(MODE)) --jobs $(JOBS)

.PHONY: bootstrap
bootstrap: setup ## Let nodes form clusters while everything breaks: SEEDS=1000 START=0 JOBS=2
	PYTHONPATH=src:tests $(BIN)/python -m sim.forming --seeds $(SEEDS) --start $(START) --jobs $(JOBS)

.PHONY: streams
streams: setup ## Let the streams of nodes and clients switch, stall and break: SEEDS=1000 START=0 JOBS=2
	PYTHONPATH=src:tests $(BIN)/python -m sim.streams --seeds $(SEEDS) --start $(START) --jobs $(JOBS)

.PHONY: year
year: SEEDS = 1
year: setup ## A year of operation with every feature on: WORLD=simulated or processes, SEEDS=1 START=0, ROUNDS or COMMANDS
	PYTHONPATH=src:tests:. $(BIN)/python -m year --seeds $(SEEDS) --start $(START) \
		$(if $(WORLD),--world $(WORLD)) $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(COMMANDS),--commands $(COMMANDS)) $(if $(LOG),--log)

.PHONY: accidents
accidents: SEEDS = 1
accidents: setup ## Lose, empty or put back each kind of file, and follow the advice: ONLY=3of3:node, SAMPLE=100, SEEDS=1 START=0, WORLD=processes
	PYTHONPATH=src:tests:. $(BIN)/python -m year.accidents --seeds $(SEEDS) --start $(START) \
		$(if $(WORLD),--world $(WORLD)) $(if $(ONLY),--only '$(ONLY)') $(if $(SAMPLE),--sample $(SAMPLE)) $(if $(LOG),--log)

.PHONY: chaos
chaos: setup ## Kill, pause, cut off real nodes while records flow: SECONDS=60 for each kind, PIPELINE_ROUNDS=100
	CHAOS_SECONDS=$(SECONDS) PIPELINE_ROUNDS=$(or $(PIPELINE_ROUNDS),100) $(PYTEST) -q tests/cluster/test_pipeline.py tests/cluster/test_chaos.py tests/cluster/test_coordination_chaos.py tests/cluster/test_decision_chaos.py tests/cluster/test_group_chaos.py tests/local/test_chaos.py --timeout 0

.PHONY: sweeps
sweeps: setup ## Interrupt each call of the client at all its points, not only at a sample. A part of it: SHARE=1/4
	THOROUGH=1 $(PYTEST) -n $(JOBS) --dist worksteal -q --timeout 0 $(ONE_SHARE) tests/interruptions

.PHONY: fuzz
fuzz: setup ## Fuzz every decoder with atheris, which it installs, and then the compiled loops under sanitizers: SECONDS=60
	@$(BIN)/python -c 'import atheris' 2>/dev/null || $(BIN)/python -m pip install --quiet 'atheris>=3,<4'
	PYTHONPATH=src:tests $(BIN)/python -m fuzz --seconds $(SECONDS)
	PYTHONPATH=src:tests $(BIN)/python -m twins.sanitizers --atheris $(SECONDS) --jobs $(JOBS)

.PHONY: sanitizers
sanitizers: setup ## Give the compiled loops changed input and wrong arguments, under AddressSanitizer and UBSan: START=0 MUTATIONS=1000
	PYTHONPATH=src:tests $(BIN)/python -m twins.sanitizers --seed $(START) --jobs $(JOBS) \
		$(if $(MUTATIONS),--mutations $(MUTATIONS))

.PHONY: explore
explore: setup ## Let Hypothesis look for new examples; what it finds becomes an @example
	HYPOTHESIS_PROFILE=explore $(PYTEST) -n $(JOBS) --dist worksteal -q

.PHONY: tla
tla: setup ## Check traces of the Raft cores against their TLA+ specification: TRACES=50 START=0
	@bash tools/tla.sh
	PYTHONPATH=src:tests $(BIN)/python -m tla --traces $(TRACES) --start $(START)

##@ Generate

.PHONY: pages
pages: setup ## Write the generated pages and the synchronous classes
	$(BIN)/python tools/command_line_page.py
	$(BIN)/python tools/configuration_page.py
	$(BIN)/python tools/metrics_page.py
	$(BIN)/python tools/http_page.py
	$(BIN)/python tools/permissions_page.py
	$(BIN)/python tools/dashboard.py
	$(BIN)/python tools/blocking.py
	$(BIN)/python tools/exports.py

.PHONY: proto
proto: setup ## Generate the protobuf code again, after a change of a .proto
	PYTHON="$(BIN)/python" bash tools/proto.sh

.PHONY: codecs
codecs: setup ## Generate the codecs of Kafka's messages again. Needs Maven, which downloads Kafka's jars
	@bash tools/kafka.sh
	$(BIN)/python tools/kafka_messages.py

.PHONY: docs
docs: pages ## Build the documentation site in site/, and install its generator first
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --group docs
	$(BIN)/python -m tools.docs_site

.PHONY: screenshots
screenshots: playwright ## Take the pictures of the web console in docs/console again. Needs Chromium
	PYTHONPATH=src:tests:. $(BIN)/python tools/console/screenshots.py

##@ Measure

.PHONY: bench
bench: setup ## Measure all figures of the README and the manual, in over an hour: ONLY=directory, busy, decisions, peers, records, loads, mixed, further_loads, neighbours, memory, overload, capacity, stalls, grown, scale, eventstore, first_loads, aged, coordination, partitions, workers, log, handlers, failing_handlers, plain, rebalance, relay or soak
	@# What cannot be installed is skipped, with a message.
	-$(if $(filter busy decisions peers records loads further_loads mixed rebalance,$(or $(ONLY),peers)),$(BIN)/python -m pip install --quiet --group bench)
	$(BIN)/python -m bench $(ONLY) $(if $(ROUNDS),--rounds $(ROUNDS))

.PHONY: speed
speed: setup ## Compare the speed with an earlier commit, in five minutes: BASE=COMMIT, ONLY="lone command 12 100 replay bulk", ROUNDS=5
	$(BIN)/python -m bench.speed '$(or $(BASE),HEAD)' $(if $(ONLY),--only $(ONLY)) $(if $(ROUNDS),--rounds $(ROUNDS))

.PHONY: scale
scale: setup ## Simulate a large cluster, and measure what its metadata costs: NODES=30 PARTITIONS=20000
	PYTHONPATH=src:tests $(BIN)/python -m sim.scale --nodes $(NODES) --partitions $(PARTITIONS)

.PHONY: stalls
stalls: setup ## Measure how long clients stall when their leader fails, in network namespaces (needs root)
	PYTHONPATH=src:tests $(BIN)/python -m support.faults.stalls

.PHONY: flood
flood: setup ## Flood three nodes for a minute, and check that leaders stay and clients get through: PROXY="HAProxy, TCP"
	PYTHONPATH=src:tests $(BIN)/python -m support.faults.flood $(if $(PROXY),--proxy "$(PROXY)")

.PHONY: gossip
gossip: SEEDS = 3
gossip: setup ## Measure gossip in virtual time, tables and plot: SEEDS=3 SIZES=3,5,10,25,50,100,200 HOURS=1 JOBS=2
	@mkdir -p .cache
	PYTHONPATH=src:tests $(BIN)/python -m sim.gossip.table --seeds $(SEEDS) --sizes $(SIZES) --hours $(HOURS) --jobs $(JOBS) --plot .cache/gossip.svg
