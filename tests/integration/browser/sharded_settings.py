"""The shop's settings with SHOP_SHARDS shards, in the theme that SHOP_THEME names, if any."""

import os

from config.settings import *  # noqa: F403
from config.settings import BACKWAVE, DATABASES

if os.environ.get("SHOP_THEME"):
    from tests.integration.browser.themed_settings import *  # noqa: F403

# The pages can't tell that these are one database. The last has no tables.
DATABASES |= {
    f"shard{number}": dict(DATABASES["default"]) for number in range(1, int(os.environ["SHOP_SHARDS"]))
}
DATABASES["empty"] = DATABASES["default"] | {"NAME": ":memory:"}
BACKWAVE |= {"SHARDS": [alias for alias in DATABASES if alias != "default"]}
SILENCED_SYSTEM_CHECKS = [
    "django_backwave.E015",  # which notices just that
    "django_backwave.W036",  # only jobs are sharded
]
ROOT_URLCONF = "tests.integration.browser.sharded_urls"
