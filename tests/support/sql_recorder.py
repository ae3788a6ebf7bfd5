"""Records the SQL that tests send, to show that a refactoring changes no statement.

`make statements` loads this plugin and writes `build/statements-<database>.sql`. Run it before and after a
change, and compare. Limits and the lengths of lists are left out, and so are other processes.
"""

import re
from pathlib import Path

import pytest
from django.db.backends.utils import CursorWrapper

from tests.support.databases import chosen_database


def normalise_sql(sql):
    sql = re.sub(r"LIMIT \d+", "LIMIT n", " ".join(str(sql).split()))
    for repeated in (r"(%s)(?:, %s)+", r"(\([^()]*\))(?:, \1)+", r"(WHEN %s THEN %s )\1+"):
        sql = re.sub(repeated, r"\1", sql)
    return sql


@pytest.fixture(scope="session", autouse=True)
def _statements(django_db_setup):
    seen, execute = set(), CursorWrapper._execute

    def recording(cursor, sql, *rest):
        if "django_backwave" in str(sql) and not str(sql).startswith("TRUNCATE"):
            seen.add(normalise_sql(sql))
        return execute(cursor, sql, *rest)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CursorWrapper, "_execute", recording)
        yield
    Path("build").mkdir(exist_ok=True)
    Path(f"build/statements-{chosen_database()}.sql").write_text("".join(f"{sql};\n" for sql in sorted(seen)))
