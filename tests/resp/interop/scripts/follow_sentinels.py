"""Writes through redis-py until it is killed: follow_sentinels.py CA_FILE TOKEN_FILE PORT...

After a write on another node than the last one, it prints the client's name and that node's port.
"""

import sys
import time
from pathlib import Path

import redis

ca_file, token_file, *ports = sys.argv[1:]
options = {
    "socket_timeout": 2,
    "password": Path(token_file).read_text().strip(),
    "ssl": True,
    "ssl_ca_certs": ca_file,
}
nodes = [("127.0.0.1", int(port)) for port in ports]
client = redis.Sentinel(nodes, sentinel_kwargs=options, **options).master_for("catena")

last = None
while True:
    try:
        _, server = client.pipeline().set("redis-py", 1).info("server").execute()
        if server["tcp_port"] != last:
            last = server["tcp_port"]
            print(f"redis-py wrote at {last}", file=sys.stderr)
    except redis.RedisError as error:
        print(f"redis-py: {error!r}", file=sys.stderr)
    time.sleep(0.1)
