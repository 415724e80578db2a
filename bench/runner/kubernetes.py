"""A kube-apiserver on a store with etcd's API, and a client that creates and lists ConfigMaps."""

import base64
import json
import os
import re
import secrets
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPException, HTTPSConnection

from runner.process import (
    TIMEOUT_S,
    BenchError,
    Scope,
    flags,
    free_address,
    host_and_port,
    require,
    sleep,
)

CLIENTS = 64
VALUE_BYTES = 1024
# The page size of kubectl.
PAGE_ITEMS = 500
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"


class ApiServer(Scope):
    """An API server without a watch cache, so that lists reach the store."""

    def __init__(self) -> None:
        super().__init__()
        self.address, self.token = free_address(), secrets.token_hex()
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

    def start(self, binary: str, endpoints: list[str]) -> None:
        require("openssl", "OpenSSL")
        key, cert, tokens = (self.dir / name for name in ("key.pem", "cert.pem", "tokens.csv"))
        request = "openssl req -x509 -nodes -newkey rsa:2048 -subj /CN=bench"
        request += " -addext subjectAltName=IP:127.0.0.1"
        self.spawn(*request.split(), "-keyout", key, "-out", cert).output(TIMEOUT_S)
        self.tls.load_verify_locations(cert)
        tokens.write_text(f"{self.token},bench,bench,system:masters\n")
        host, port = host_and_port(self.address)
        options = flags(
            etcd_servers=",".join(f"http://{endpoint}" for endpoint in endpoints),
            etcd_prefix=f"/registry-{secrets.token_hex(4)}",
            watch_cache="false",
            bind_address=host,
            advertise_address=host,
            secure_port=port,
            endpoint_reconciler_type="none",
            tls_cert_file=cert,
            tls_private_key_file=key,
            token_auth_file=tokens,
            authorization_mode="RBAC",
            service_account_key_file=cert,
            service_account_signing_key_file=key,
            service_account_issuer="https://localhost",
        )
        self.spawn(binary, *options).wait_until("becoming ready", self.is_ready)

    def connect(self) -> closing[HTTPSConnection]:
        return closing(HTTPSConnection(self.address, timeout=TIMEOUT_S, context=self.tls))

    def request(self, connection: HTTPSConnection, path: str, body: bytes | None = None) -> bytes:
        """Makes a GET, or a POST of `body`, and returns the response to a successful one."""
        sleep(0)
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        try:
            connection.request("POST" if body else "GET", path, body, headers)
            text = (response := connection.getresponse()).read()
        except HTTPException as error:
            raise BenchError(f"kube-apiserver failed {path}: {error!r}") from error
        if response.status not in (200, 201):
            raise BenchError(f"kube-apiserver failed {path}: {response.status} {text[:300]!r}")
        return text

    def is_ready(self) -> bool:
        with suppress(OSError, BenchError), self.connect() as connection:
            paths = ("/readyz", "/api/v1/namespaces/default")
            return all(self.request(connection, path) for path in paths)
        sleep(0.2)
        return False

    def create(self, count: int) -> float:
        """Creates ConfigMaps from many clients, and returns the seconds that it took."""

        def client(first: int) -> None:
            with self.connect() as connection:
                for number in range(first, count, CLIENTS):
                    value = base64.b64encode(os.urandom(VALUE_BYTES * 3 // 4)).decode()
                    body = {"metadata": {"name": f"bench-{number}"}, "data": {"value": value}}
                    self.request(connection, CONFIG_MAPS, json.dumps(body).encode())

        began = time.monotonic()
        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(client, range(CLIENTS)))
        return time.monotonic() - began

    def list_all(self, count: int) -> float:
        """Lists the ConfigMaps page by page, and returns the seconds that it took."""
        began, found, token = time.monotonic(), 0, ""
        with self.connect() as connection:
            while True:
                path = f"{CONFIG_MAPS}?limit={PAGE_ITEMS}&continue={token}"
                # Parsing the pages would take as long as serving them.
                page = self.request(connection, path)
                found += page.count(b'"name":"bench-')
                if not (more := re.search(rb'"continue":"([^"]+)"', page[:4096])):
                    break
                token = more[1].decode()
        if found != count:
            raise BenchError(f"kube-apiserver listed {found} of {count} ConfigMaps")
        return time.monotonic() - began
