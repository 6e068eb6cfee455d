# SPDX-License-Identifier: Apache-2.0
"""The TCP ports by which farmd knows a database."""

DATABASE_PORTS = {
    1433: "SQL Server",
    1521: "Oracle",
    3050: "Firebird",
    3306: "MariaDB or MySQL",
    5432: "PostgreSQL",
    5984: "CouchDB",
    6379: "Redis or Valkey",
    7687: "Neo4j",
    9042: "Cassandra",
    9200: "Elasticsearch or OpenSearch",
    27017: "MongoDB",
}
