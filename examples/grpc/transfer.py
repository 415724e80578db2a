import sys
import time
from collections import deque
from typing import Any

import grpc
from catena.v1 import kv_pb2 as pb
from catena.v1.kv_pb2_grpc import KvStub

TRANSIENT = ("UNAVAILABLE", "UNKNOWN", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED")
nodes = deque(KvStub(grpc.insecure_channel(address)) for address in sys.argv[1].split(","))


def call(method: str, request: Any) -> Any:
    """Sends the same request to one node after another. If it raises, a write is unknown."""
    deadline = time.monotonic() + 60
    while True:
        try:
            return getattr(nodes[0], method)(request, timeout=2)
        except grpc.RpcError as error:
            if error.code().name not in TRANSIENT or time.monotonic() > deadline:
                raise
        nodes.rotate(-1)
        time.sleep(0.1)


def commit(conditions: list[pb.BatchCondition], changes: list[pb.BatchChange]) -> bool:
    session.request_no += 1
    batch = pb.Batch(conditions=conditions, changes=changes, across_shards=True)
    kind = call("Batch", pb.BatchRequest(session=session, batch=batch)).outcome.kind
    if kind not in (pb.OUTCOME_KIND_WRITTEN, pb.OUTCOME_KIND_CONDITION_FAILED):
        raise ValueError(pb.OutcomeKind.Name(kind))
    return bool(kind == pb.OUTCOME_KIND_WRITTEN)


session = call("OpenSession", pb.OpenSessionRequest(key=b"alice")).session
commit([], [pb.BatchChange(key=b"alice", increment=100)])
moved = 0
while int((row := call("Get", pb.GetRequest(key=b"alice"))).value) >= 10:
    unchanged = pb.BatchCondition(key=b"alice", version=row.version)
    debit = pb.BatchChange(key=b"alice", increment=-10)
    moved += 10 * commit([unchanged], [debit, pb.BatchChange(key=b"zoe", increment=10)])
print("moved:", moved)
