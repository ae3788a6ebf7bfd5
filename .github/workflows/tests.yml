name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # publish.yml waits for all of these jobs.

permissions:
  contents: read

env:
  BACKWAVE_TEST_REQUIRE_PROGRAMS: "1"

jobs:
  usual:
    name: checks, guarantees and quick tests
    runs-on: ubuntu-latest
    container: python:3.15-bookworm
    timeout-minutes: 60
    services: &mariadb
      mariadb:
        image: mariadb:10.11
        env:
          MARIADB_ALLOW_EMPTY_ROOT_PASSWORD: "1"
        options: --health-cmd "healthcheck.sh --connect --innodb_initialized" --health-interval 5s --health-retries 20
    env: &mariadb_url
      BACKWAVE_TEST_MYSQL_URL: mysql://root@mariadb:3306/backwave
    steps:
      - uses: actions/checkout@v5
      - &install_programs
        run: apt-get update && apt-get install -y --no-install-recommends chromium chromium-driver pgbouncer prometheus rabbitmq-server redis-server
      - run: make test test-quick check docs
      - run: make test-guarantees

  slow:
    name: slow tests and repeats, ${{ matrix.part }}
    runs-on: ubuntu-latest
    container: python:3.15-bookworm
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part: [store, fuzz, chaos, worker, features, integration, other] # SLOW_PARTS in the Makefile
    services: *mariadb
    env: *mariadb_url
    steps:
      - uses: actions/checkout@v5
      - *install_programs
      - run: make test-slow PART=${{ matrix.part }}

  newest_servers:
    name: the guarantees and the store on ${{ matrix.image }}
    runs-on: ubuntu-latest
    container: python:3.15-bookworm
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - { image: "mariadb:lts", health: "healthcheck.sh --connect --innodb_initialized" }
          - { image: "mysql:lts", health: "mysqladmin ping --host 127.0.0.1" }
    services:
      server:
        image: ${{ matrix.image }}
        env:
          MYSQL_ALLOW_EMPTY_PASSWORD: "1" # MariaDB's image reads it too.
        options: --health-cmd "${{ matrix.health }}" --health-interval 5s --health-retries 20
    env:
      BACKWAVE_TEST_MYSQL_URL: mysql://root@server:3306/backwave
    steps:
      - uses: actions/checkout@v5
      - run: make test-guarantees DATABASES=mysql
      - run: make test-slow DATABASES=mysql PATHS="tests/store/claim tests/store/enqueue tests/store/settle"

  systems:
    name: ${{ matrix.system }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - { system: windows-latest, python: .venv/Scripts/python }
          - { system: macos-latest, python: .venv/bin/python }
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      # In a virtual environment, as users have it: on Windows its python.exe is only a launcher.
      - run: python -m venv .venv
      - run: ${{ matrix.python }} -m pip install --editable '.[test]'
      - name: The core, the client and the fence on SQLite
        run: |
          shopt -s extglob
          ${{ matrix.python }} -m pytest -q -n 2 tests/core tests/checks tests/operations \
            tests/client/test_!(outbox*).py tests/store/{test_fence,claim/test_claim,settle/test_settle}.py
      - name: Real workers
        if: ${{ !cancelled() }}
        run: ${{ matrix.python }} -m pytest -v tests/integration/operating_systems
