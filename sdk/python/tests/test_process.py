"""Signals, forks, interpreter exit and leaks, each in an interpreter of its own."""

import pytest

from conftest import output, values


@pytest.mark.parametrize(
    "call",
    [
        "millrace.connect(dir='missing', connect_timeout=math.inf)",
        "next(db.pull(idle, follow=True))",
        "service.run(print)",
        "feed.run(print)",
        "asyncio.run(millrace.aio.connect(dir='missing', connect_timeout=math.inf))",
    ],
)
def test_a_waiting_call_releases_the_gil_and_obeys_ctrl_c(python, call):
    program = f"""
        import asyncio, math, os, signal, sys, threading, time, millrace

        def interrupt():
            main = threading.main_thread().ident
            while sys._current_frames()[main].f_code.co_name not in ("wait", "select"):
                time.sleep(0.01)
            os.kill(os.getpid(), signal.SIGINT)

        # A background job starts with SIGINT ignored.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        db = millrace.connect(dir="data", timeout=math.inf)
        idle = db.stream("idle")
        service, feed = db.service("idle", idle, 0)
        try:
            threading.Timer(0.1, interrupt).start()
            {call}
        except KeyboardInterrupt:
            print(db.offsets(idle))
    """
    assert output(python(program)) == "range(0, 0)\n"


def test_a_forked_child_must_connect_again(python, db, stream):
    program = """
        import os, sys, warnings, millrace

        warnings.simplefilter("ignore", DeprecationWarning)
        db = millrace.connect(dir="data")
        stream = db.stream(sys.argv[1])
        pull = db.pull(stream, follow=True)
        for name in "ab":
            if os.fork() == 0:
                for call in (pull.next_batch, lambda: db.append(stream, "inherited")):
                    try:
                        call()
                    except millrace.ForkError as error:
                        print(error)
                db.close()
                db = millrace.connect(dir="data")
                db.append(db.stream(stream.name), name)
                sys.exit()
            assert os.wait()[1] == 0
            assert next(pull).records[0].value.decode() == name
        db.append(stream, "parent")
    """
    assert output(python(program, stream.name)).count("connect again in this process") == 4
    assert values(db.pull(stream)) == [b"a", b"b", b"parent"]


def test_the_interpreter_exits_under_busy_daemon_threads(python, stream):
    program = """
        import asyncio, sys, threading, time, millrace

        def write():
            while True:
                db.append(stream, "v")

        async def read():
            db = await millrace.aio.connect(dir="data")
            async for _ in await db.pull(await db.stream(stream.name), follow=True):
                reading.set()

        class SlowExit:
            def __del__(self, sleep=time.sleep):
                sleep(0.2)

        db, reading, sys.slow_exit = millrace.connect(dir="data"), threading.Event(), SlowExit()
        stream = db.stream(sys.argv[1])
        for work in (write, write, lambda: list(db.pull(stream, follow=True)), lambda: asyncio.run(read())):
            threading.Thread(target=work, daemon=True).start()
        reading.wait()
    """
    assert output(python(program, stream.name)) == ""


def test_connections_and_loops_release_their_threads_and_sockets(python):
    program = """
        import asyncio, gc, os, time, millrace

        def resources():
            return [len(os.listdir(f"/proc/self/{kind}")) for kind in ("task", "fd")]

        first = millrace.connect(dir="data")
        before = resources()
        for _ in range(3):
            millrace.connect(dir="data").table("dropped")
            asyncio.run(millrace.aio.connect(dir="data")).close()
        while any(now > then for now, then in zip(resources(), before)):
            gc.collect()
            time.sleep(0.01)
    """
    assert output(python(program)) == ""
