//! The names under which the groups record their samples, and the goals look them up.

use catena_bench::Workload;

pub(crate) const PUT_SINGLE: &str = "put, 1 client";
pub(crate) const PUT_SHARED: &str = "put, 256 clients";
pub(crate) const PUT_SEPARATE: &str = "put, 256 clients, a connection each";
pub(crate) const GET_SINGLE: &str = "get, 1 client";
pub(crate) const GET_SHARED: &str = "get, 256 clients";
pub(crate) const GET_SEPARATE: &str = "get, 256 clients, a connection each";
pub(crate) const PUT_HALF_RATE: &str = "put at half of the peak rate";
pub(crate) const PUT_4_KIB: &str = "put of 4 KiB, 64 clients";
pub(crate) const PUT_64_KIB: &str = "put of 64 KiB, 64 clients";

pub(crate) const GRPC_PUT_FORWARDED: &str = "gRPC put at the tail";
pub(crate) const GRPC_PUT: &str = "gRPC put at the head or leader";
pub(crate) const GRPC_GET: &str = "gRPC get at the head or leader";

pub(crate) const ONE_SHARD_1024: &str = "put, 1 shard, 1,024 clients";
pub(crate) const MANY_SHARDS_1024: &str = "put, 64 shards, 1,024 clients";
pub(crate) const ONE_SHARD_256: &str = "put, 1 shard, 256 clients";
pub(crate) const MANY_SHARDS_256: &str = "put, 64 shards, 256 clients";

pub(crate) const SMALL_UNIFORM: &str = "get, small data, uniform";
pub(crate) const LARGE_UNIFORM: &str = "get, large data, uniform";
pub(crate) const SMALL_ZIPF: &str = "get, small data, Zipf";
pub(crate) const LARGE_ZIPF: &str = "get, large data, Zipf";
pub(crate) const LISTENER_GET: &str = "GET, large data, 256 connections";
pub(crate) const LISTENER_PUT: &str = "SET, large data, 256 connections";

/// The number of clients of each YCSB workload, which is the default of `catena bench`.
pub(crate) const YCSB_CLIENTS: usize = 64;
/// YCSB's workloads with their labels. Their samples have the workload's name.
pub(crate) const YCSB: [(Workload, &str); 6] = [
    (Workload::YcsbA, "A: 50% reads, 50% updates"),
    (Workload::YcsbB, "B: 95% reads, 5% updates"),
    (Workload::YcsbC, "C: only reads"),
    (Workload::YcsbD, "D: 95% reads of the latest, 5% inserts"),
    (Workload::YcsbE, "E: 95% scans, 5% inserts"),
    (Workload::YcsbF, "F: 50% reads, 50% read-modify-writes"),
];
