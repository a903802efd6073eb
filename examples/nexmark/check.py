#!/usr/bin/env python3
"""Compares the results of the queries with those of their SQL in DuckDB.

    python3 check.py EVENTS RESULTS [QUERY]...

EVENTS is the generator's directory. RESULTS has a file QUERY.ndjson from `logmill consume QUERY -o json` for each
query, by default all. Prints a line for each query, and exits with 1 if any differs or has no rows.
"""

import pathlib
import re
import sys

import duckdb

SOURCES = pathlib.Path(__file__).parent / "queries" / "src"
# q9 comes before the queries that read it.
QUERIES = [f"q{number}" for number in (0, 1, 2, 3, 9, 4, 5, 6, 7, 8, *range(11, 23))]
TOPICS = {
    "person": "id BIGINT, name TEXT, email_address TEXT, credit_card TEXT, city TEXT, state TEXT, date_time BIGINT, extra TEXT",
    "auction": "id BIGINT, item_name TEXT, description TEXT, initial_bid BIGINT, reserve BIGINT, date_time BIGINT, "
    "expires BIGINT, seller BIGINT, category BIGINT, extra TEXT",
    "bid": "auction BIGINT, bidder BIGINT, price BIGINT, channel TEXT, url TEXT, date_time BIGINT, extra TEXT",
    "side_input": "key BIGINT, value TEXT",
}
MACROS = """
CREATE MACRO bids_by_price(price) AS [count(*), count(*) FILTER (price < 10000),
  count(*) FILTER (price BETWEEN 10000 AND 999999), count(*) FILTER (price >= 1000000)];
CREATE MACRO distinct_by_price(id, price) AS [count(DISTINCT id), count(DISTINCT id) FILTER (price < 10000),
  count(DISTINCT id) FILTER (price BETWEEN 10000 AND 999999), count(DISTINCT id) FILTER (price >= 1000000)];
"""


def rows(path, columns, is_updated=False):
    """Returns SQL for the values of a file of records, or for the last value of each key."""
    path = str(path).replace("'", "''")
    fields = """{key: 'TEXT', value: 'TEXT', "offset": 'BIGINT'}"""
    records = f"read_json('{path}', format = 'newline_delimited', columns = {fields})"
    if is_updated:
        records = f'(SELECT arg_max(value, "offset") AS value FROM {records} GROUP BY key)'
    return f"SELECT unnest(CAST(value::JSON AS STRUCT({columns}))) FROM {records}"


def compare(db, query, results):
    """Returns the number of expected rows, and the differences."""
    source = (SOURCES / f"{query}.rs").read_text()
    sql = re.search(r"```sql\n(.*?)```", source, re.DOTALL)[1].replace("//! ", "")
    db.execute(f"CREATE TABLE {query} AS {sql}")
    columns = ", ".join(f'"{name}" {kind}' for name, kind, *_ in db.execute(f"DESCRIBE {query}").fetchall())
    if query == "q12":
        columns += ", window_start BIGINT, window_end BIGINT"
    actual = rows(results / f"{query}.ndjson", columns, is_updated="Updated by key." in source)
    if query == "q12":
        actual = f"SELECT bidder, sum(bids) FROM ({actual}) GROUP BY bidder"
    db.execute(f"CREATE OR REPLACE TABLE actual AS {actual}")
    differences = []
    for what, first, second in (("missing", query, "actual"), ("unexpected", "actual", query)):
        difference = f"(FROM {first} EXCEPT ALL FROM {second})"
        if count := db.execute(f"SELECT count(*) FROM {difference}").fetchone()[0]:
            examples = db.execute(f"FROM {difference} ORDER BY ALL LIMIT 3").fetchall()
            differences.append(f"{count} {what}, such as {examples}")
    count = db.execute(f"SELECT count(*) FROM {query}").fetchone()[0]
    return count, differences if count else ["too few events to check it"]


def main():
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    events, results = map(pathlib.Path, sys.argv[1:3])
    db = duckdb.connect()
    db.execute(MACROS)
    for topic, columns in TOPICS.items():
        db.execute(f"CREATE TABLE {topic} AS {rows(events / f'{topic}.ndjson', columns)}")
    has_failed = False
    for query in sys.argv[3:] or QUERIES:
        try:
            count, differences = compare(db, query, results)
            print(f"{query}: {count} rows: {'; '.join(differences) or 'equal'}")
            has_failed |= bool(differences)
        except duckdb.Error as error:
            print(f"{query}: {error}")
            has_failed = True
    sys.exit(int(has_failed))


main()
