name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # publish.yml waits for all of these jobs.

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.image || matrix.database }}
    runs-on: ubuntu-latest
    container: python:3.15-bookworm
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - { database: sqlite, targets: test test-rest test-sentry-2 test-huey-2 check docs }
          - { database: postgres, targets: test test-rest } # The tests bring their own server.
          - { database: mysql, targets: test-rest, image: "mariadb:10.11" }
          - { database: mysql, targets: test-rest, image: "mariadb:lts" }
    services:
      mariadb:
        image: ${{ matrix.image }} # Without an image no service starts.
        env:
          MARIADB_ALLOW_EMPTY_ROOT_PASSWORD: "1"
        options: --health-cmd "healthcheck.sh --connect --innodb_initialized" --health-interval 5s --health-retries 20
    env:
      BACKWAVE_TEST_MYSQL_URL: mysql://root@mariadb:3306/backwave
    steps:
      - uses: actions/checkout@v5
      - run: apt-get update && apt-get install -y --no-install-recommends chromium chromium-driver pgbouncer prometheus rabbitmq-server
      - run: make ${{ matrix.targets }} DATABASES=${{ matrix.database }}

  mysql:
    name: the guarantees and the store on MySQL
    runs-on: ubuntu-latest
    container: python:3.15-bookworm
    timeout-minutes: 45
    services:
      mysql:
        image: mysql:lts
        env:
          MYSQL_ALLOW_EMPTY_PASSWORD: "1"
        options: --health-cmd "mysqladmin ping --host 127.0.0.1" --health-interval 5s --health-retries 20
    env:
      BACKWAVE_TEST_MYSQL_URL: mysql://root@mysql:3306/backwave
    steps:
      - uses: actions/checkout@v5
      - run: make test-mysql PYTEST="--part first"

  versions:
    name: Python ${{ matrix.python }}, Django ${{ matrix.django }}
    runs-on: ubuntu-latest
    container: python:${{ matrix.python }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include: # The oldest and the newest pair of noxfile.py.
          - { python: "3.15", django: "5.2" }
          - { python: "3.15", django: "6.1" }
    steps:
      - uses: actions/checkout@v5
      - run: python -m pip install nox
      - run: nox --error-on-missing-interpreters -s "tests-${{ matrix.python }}(django='${{ matrix.django }}')"

  celery:
    name: older versions of Celery
    runs-on: ubuntu-latest
    container: python:3.15-bookworm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - run: make test-matrix NOX="-s celery"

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
          ${{ matrix.python }} -m pytest -q -n 2 -m 'not slow' tests/core tests/checks tests/operations \
            tests/client/test_!(outbox*).py tests/store/{test_fence,claim/test_claim,settle/test_settle}.py
      - name: Real workers
        if: ${{ !cancelled() }}
        run: ${{ matrix.python }} -m pytest -v tests/integration/operating_systems
