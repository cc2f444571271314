"""A list of notes in PostgreSQL. gunicorn serves it; run as a program, it migrates the schema."""

from contextlib import closing
from pathlib import Path

import psycopg2

VERSION = "1"
PASSWORD = Path("/run/secrets/db_password").read_text().strip()


def query(statement, *values):
    """Commits one statement and returns its rows. The PG* variables name the database."""
    with closing(psycopg2.connect(password=PASSWORD)) as db, db, db.cursor() as cursor:
        cursor.execute(statement, values)
        return cursor.fetchall() if cursor.description else []


def answer(request):
    match request["REQUEST_METHOD"], request["PATH_INFO"]:
        case "GET", "/version":
            return "200 OK", [VERSION]
        case "GET", "/notes":
            return "200 OK", [note for (note,) in query("select note from notes order by id")]
        case "POST", "/notes":
            query("insert into notes (note) values (%s)", request["wsgi.input"].read().decode(errors="replace"))
            return "201 Created", []
    return "404 Not Found", []


def application(request, start_response):
    status, lines = answer(request)
    body = "".join(f"{line}\n" for line in lines).encode()
    start_response(status, [("Content-Type", "text/plain; charset=utf-8"), ("Content-Length", str(len(body)))])
    return [body]


if __name__ == "__main__":
    query("create table if not exists notes (id bigint generated always as identity primary key, note text not null)")
