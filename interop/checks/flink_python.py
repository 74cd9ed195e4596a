"""An aggregate in Python keeps a table's rows beyond its state's TTL and a restart, in a job of PyFlink."""

import time

from interop.engines.flink import ADDRESSES, connector_jar
from interop.engines.flink_cluster import catalog
from interop.harness import HOST, Context, Server
from interop.install import python_program
from interop.millrace import Millrace
from interop.sql.frontend import Frontend

TTL_SECONDS = 1
GROUPS = 8
JOB = """
import os, sys
from pyflink.common import Configuration
from pyflink.table import AggregateFunction, EnvironmentSettings, TableEnvironment
from pyflink.table.udf import udaf

class Total(AggregateFunction):
    def create_accumulator(self): return [0]
    def get_value(self, total): return total[0]
    def accumulate(self, total, n):
        if n == 0 and not os.path.exists(marker):
            os.mkdir(marker)
            raise ValueError("the job must restart")
        total[0] += n
    def retract(self, total, n): total[0] -= n

settings = Configuration()
marker = sys.argv[2]
for setting in sys.argv[3:]:
    settings.set_string(*setting.split("=", 1))
flink = TableEnvironment.create(EnvironmentSettings.new_instance().with_configuration(settings).build())
total = udaf(Total(), result_type="INT", accumulator_type="ARRAY<INT>")
flink.create_temporary_system_function("total", total)
for statement in sys.argv[1].split(";\\n"):
    flink.execute_sql(statement).wait()
"""


def check(context: Context) -> str:
    python = python_program("apache-flink", context.options.flink).with_name("python")
    node = Millrace(context, gateway=False, api=True)
    session = context.enter_context(Frontend(context, node).connect())
    for table in ("orders", "totals"):
        session.execute(f"CREATE TABLE {table} (k int PRIMARY KEY, n int)")
    for first in range(0, 10 * GROUPS, 10):
        session.execute(f"INSERT INTO orders VALUES ({first + 1}, 10), ({first + 2}, 20)")
    settings = {
        **dict.fromkeys(ADDRESSES, HOST),
        "pipeline.jars": connector_jar().as_uri(),
        "python.executable": python,
        "parallelism.default": 1,
        "execution.checkpointing.interval": "200 ms",
        "table.exec.state.ttl": f"{TTL_SECONDS} s",
    }
    script = f"{catalog(node)}INSERT INTO totals SELECT k / 10, total(n) FROM orders GROUP BY k / 10"
    arguments = (f"{name}={value}" for name, value in settings.items())
    marker = context.directory / "restarted"
    job = Server(context, context.directory / "job.log", python, "-c", JOB, script, marker, *arguments)

    def await_total(total: int) -> None:
        query = f"SELECT k FROM totals WHERE n = {total}"
        job.wait_until(f"the total {total}", lambda: len(session.execute(query).fetchall()) == GROUPS)

    await_total(30)
    time.sleep(3 * TTL_SECONDS)
    session.execute("UPDATE orders SET n = 5 WHERE n = 10")
    await_total(25)
    session.execute("INSERT INTO orders VALUES (3, 0)")
    job.wait_until("the restart", marker.exists)
    session.execute("UPDATE orders SET n = 6 WHERE n = 5")
    await_total(26)
    return f"Flink {context.options.flink}: the totals outlast {3 * TTL_SECONDS} idle seconds and a restart"
