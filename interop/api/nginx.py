"""nginx as a gRPC load balancer."""

from collections.abc import Iterable

from interop import install
from interop.harness import HOST, Context, Server, free_port, listens


def start_nginx(context: Context, addresses: Iterable[str]) -> str:
    """Returns its address. It is one process, so that no worker outlives the check."""
    directory, port = context.subdirectory("nginx"), free_port()
    servers = " ".join(f"server {address} fail_timeout=1s;" for address in addresses)
    paths = " ".join(f"{use}_temp_path .;" for use in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (directory / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid nginx.pid; error_log stderr;
        events {{}}
        http {{
            access_log off; {paths}
            upstream millrace {{ {servers} keepalive 64; }}
            server {{
                listen {HOST}:{port} http2;
                location / {{ grpc_pass grpc://millrace; }}
            }}
        }}
    """)
    options = ("-p", directory, "-c", "nginx.conf", "-e", "stderr")
    server = Server(context, directory / "nginx.log", *install.nginx(), *options)
    server.wait_until("its port", lambda: listens(port))
    return f"{HOST}:{port}"
