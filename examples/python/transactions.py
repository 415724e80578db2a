import sys

import grpc
from catena.v1 import kv_pb2 as pb
from catena.v1.kv_pb2_grpc import KvStub

kv = KvStub(grpc.insecure_channel(sys.argv[1], [("grpc.default_authority", "catena")]))


def read(key: bytes) -> tuple[bytes, pb.BatchCondition]:
    """Returns a key's value, and the condition that it has not changed since."""
    row = kv.Get(pb.GetRequest(key=key), timeout=5)
    if row.found:
        return row.value, pb.BatchCondition(key=key, version=row.version)
    return b"", pb.BatchCondition(key=key, absent=True)


def put(key: bytes, value: bytes) -> pb.BatchChange:
    return pb.BatchChange(key=key, put=pb.BatchPut(value=value))


def commit(conditions: list[pb.BatchCondition], changes: list[pb.BatchChange]) -> bool:
    batch = pb.Batch(conditions=conditions, changes=changes, across_shards=True)
    kind = kv.Batch(pb.BatchRequest(batch=batch), timeout=5).outcome.kind
    if kind not in (pb.OUTCOME_KIND_WRITTEN, pb.OUTCOME_KIND_CONDITION_FAILED):
        raise ValueError(pb.OutcomeKind.Name(kind))
    return bool(kind == pb.OUTCOME_KIND_WRITTEN)


def transfer(source: bytes, target: bytes, amount: int) -> bool:
    for _ in range(100):
        balance, unchanged = read(source)
        if int(balance or 0) < amount:
            return False
        debit = pb.BatchChange(key=source, increment=-amount)
        if commit([unchanged], [debit, pb.BatchChange(key=target, increment=amount)]):
            return True
    raise TimeoutError("too many conflicts")


def set_email(user: bytes, email: bytes) -> bool:
    for _ in range(100):
        owner, still_free = read(b"email/" + email)
        if owner:
            return owner == user
        old, unchanged = read(b"user/" + user)
        changes = [put(b"user/" + user, email), put(b"email/" + email, user)]
        if old:
            changes.append(pb.BatchChange(key=b"email/" + old, delete=pb.BatchDelete()))
        if commit([still_free, unchanged], changes):
            return True
    raise TimeoutError("too many conflicts")


commit([], [put(b"alice", b"100"), put(b"zoe", b"0")])
print("moved:", transfer(b"alice", b"zoe", 70), transfer(b"alice", b"zoe", 70))
print("indexed:", set_email(b"alice", b"a@example.com"), set_email(b"zoe", b"a@example.com"))
