"""The page on clusters shows the configuration that the trials run."""

from tests.docs.code_blocks import DOCS
from tests.stress.clusters.haproxy_cluster import HAPROXY_CONFIGURATION, HEALTH_CHECK_SCRIPT
from tests.stress.clusters.patroni import FAILOVER

PAGE = (DOCS / "databases.md").read_text()


def test_the_page_shows_the_proxy_that_is_tested():
    nodes = [f"db{number}:3306" for number in (1, 2, 3)]

    assert (
        HAPROXY_CONFIGURATION.format(address="127.0.0.1:3306", check="/etc/haproxy/check", nodes=nodes)
        in PAGE
    )
    assert HEALTH_CHECK_SCRIPT.format(login="/etc/haproxy/login.cnf") in PAGE


def test_the_page_shows_the_settings_of_patroni_that_are_tested():
    assert ", ".join(f"`{name}: {str(value).lower()}`" for name, value in FAILOVER.items()) in PAGE
