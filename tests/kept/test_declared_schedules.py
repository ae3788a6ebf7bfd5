"""What `schedule()` returns can be pickled by 0.5.0 and loaded today, and the other way round."""

import base64
import pickle

from tests.kept.values import names_in_pickle

#: A schedule with a crontab and one with an interval, as 0.5.0 pickles them.
PICKLED = base64.b64decode(
    "gASVLAIAAAAAAABdlCiMK2RqYW5nb19iYWNrd2F2ZS5mZWF0dXJlcy5zY2hlZHVsZXMuc2NoZWR1bGWUjAhTY2hlZHVsZZSTlCmB"
    "lF2UKIwMY29kZTpuaWdodGx5lIwbZGphbmdvX2JhY2t3YXZlLmNsaWVudC5qb2JzlIwMX2Zyb21fcGlja2xllJOUjBd0ZXN0cy5h"
    "cGkuaGFuZGxlcnMuZWNob5R9lIaUUpSMMGRqYW5nb19iYWNrd2F2ZS5mZWF0dXJlcy5zY2hlZHVsZXMuY3JvbnRhYi50aW1lc5SM"
    "BENyb26Uk5QpgZR9lCiMBHdoZW6UjAkwIDMgKiAqICqUjAR6b25llIwIYnVpbHRpbnOUjAdnZXRhdHRylJOUjAh6b25laW5mb5SM"
    "CFpvbmVJbmZvlJOUjAlfdW5waWNrbGWUhpRSlIwNRXVyb3BlL0JlcmxpbpRLAYaUUpSMBHRleHSUjBcwIDMgKiAqICogRXVyb3Bl"
    "L0JlcmxpbpSMCl9hbGxfaG91cnOUiXViXZR9lE6JSwFlYmgDKYGUXZQojAtjb2RlOmhvdXJseZRoDWgOjAVFdmVyeZSTlCmBlH2U"
    "KIwJX2ludGVydmFslIwIZGF0ZXRpbWWUjAl0aW1lZGVsdGGUk5RLAE0QDksAh5RSlGgVaC+MCHRpbWV6b25llJOUaDFLAEsASwCH"
    "lFKUhZRSlGgTjAxldmVyeSAzNjAwIHOUaCJoOnViXZR9lE6JSwFlYmUu"
)


def test_earlier_schedules_load_and_are_pickled_under_the_same_names() -> None:
    loaded = pickle.loads(PICKLED)  # noqa: S301 - our own

    assert [(each.name, each.rule.text) for each in loaded] == [
        ("nightly", "0 3 * * * Europe/Berlin"),
        ("hourly", "every 3600 s"),
    ]
    assert names_in_pickle(pickle.dumps(loaded)) == names_in_pickle(PICKLED)
