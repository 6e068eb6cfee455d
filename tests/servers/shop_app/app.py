# SPDX-License-Identifier: Apache-2.0
"""A shop that is as careless as most: its health page needs the database, and its workers end when they lose it."""

import contextlib
import http.server
import os
import sys
import time

import psycopg2


def connect():
    database = psycopg2.connect(os.environ["DATABASE_URL"])
    database.autocommit = True
    return database


class Orders(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.answer("SELECT 'up'")

    def do_PUT(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self.answer("INSERT INTO orders VALUES (%s, %s) RETURNING body", self.path.rpartition("/")[2], body)

    def answer(self, question, *values):
        try:
            with contextlib.closing(connect()) as database, database.cursor() as cursor:
                cursor.execute(question, values)
                status, text = 200, cursor.fetchone()[0]
        except psycopg2.Error as error:
            status, text = 500, str(error)
        self.send_response(status)
        self.send_header("Content-Length", str(len(text.encode())))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


def work(queue):
    cursor = connect().cursor()
    while True:
        cursor.execute("UPDATE jobs SET done = true WHERE queue = %s AND NOT done", [queue])
        time.sleep(0.5)


if sys.argv[1] == "web":
    http.server.ThreadingHTTPServer(("0.0.0.0", int(os.environ["PORT"])), Orders).serve_forever()
else:
    work(sys.argv[1])
