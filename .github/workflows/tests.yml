name: Tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.database }}
    runs-on: ubuntu-latest
    container: python:3.13-bookworm
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - { database: sqlite, targets: test test-rest test-sentry-2 check docs }
          - { database: postgres, targets: test test-rest } # The tests bring their own server.
          - { database: mysql, targets: test-rest, image: "mariadb:10.11" }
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

  celery:
    name: older versions of Celery
    runs-on: ubuntu-latest
    container: python:3.13-bookworm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - run: make test-matrix NOX="-s celery"
