import sys
import time
from collections.abc import Callable
from typing import Any

import grpc
from catena.v1 import kv_pb2 as pb
from catena.v1.kv_pb2_grpc import KvStub


def retry(call: Callable[[], Any], attempts: int = 50) -> Any:
    try:
        return call()
    except grpc.RpcError as e:
        if attempts == 1 or e.code().name not in ("UNAVAILABLE", "UNKNOWN", "DEADLINE_EXCEEDED"):
            raise
    time.sleep(0.2)
    return retry(call, attempts - 1)


kv = KvStub(grpc.insecure_channel(sys.argv[1], [("grpc.default_authority", "catena")]))
key = b"visits"
put = kv.Put(pb.PutRequest(key=key, value=b"0")).outcome
cas = kv.CompareAndSwap(pb.CompareAndSwapRequest(key=key, version=put.version, value=b"10")).outcome
assert cas.kind == pb.OUTCOME_KIND_WRITTEN, "another client changed the key"
once = retry(lambda: kv.OpenSession(pb.OpenSessionRequest(key=key), timeout=2)).session
added = retry(lambda: kv.Increment(pb.IncrementRequest(key=key, by=1, session=once), timeout=2))
since = pb.WatchRequest(start_key=key, end_key=key + b"\0", after_seq=cas.version)
changes = retry(lambda: next(it.changes for it in kv.Watch(since, timeout=2) if it.changes))
print("count:", added.outcome.number, "watched:", changes[0].value)
