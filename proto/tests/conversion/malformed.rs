//! Parsing random or corrupt input never panics.

use catena_proto::call::{
    BatchCall, Call, CallId, GetCall, GetResponse, RoutesCall, RoutesPage, ScanCall, ScanPage,
    WriteCall, WriteResponse,
};
use catena_proto::config::{ChainConfig, ClusterConfig, NodeInfo, Settings};
use catena_proto::conversion::config::ParsedDelta;
use catena_proto::conversion::pipe;
use catena_proto::errors::Refusal;
use catena_proto::wire;
use proptest::prelude::*;
use prost::Message;

use crate::conversion::strategies::{bytes, call, cluster_config, response};

proptest! {
    #[test]
    fn random_status_details_never_panic(code in 0..17_i32, details in bytes(64)) {
        let status = tonic::Status::with_details(code.into(), "x", details);
        let _ = Refusal::from_status(&status);
    }

    #[test]
    fn random_bytes_never_panic(raw in bytes(200)) {
        parse_everything(&raw);
    }

    #[test]
    fn corrupt_messages_never_panic(
        config in cluster_config(),
        call in call(),
        response in response(),
        flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        for mut raw in [
            wire::ClusterConfig::from(&config).encode_to_vec(),
            wire::Request::from(call).encode_to_vec(),
            pipe::response(CallId::new(1), response).encode_to_vec(),
        ] {
            for (at, byte) in &flips {
                let at = at.index(raw.len());
                raw[at] = *byte;
            }
            parse_everything(&raw);
        }
    }
}

fn parse_everything(raw: &[u8]) {
    fn parse<W: Message + Default, D: TryFrom<W>>(raw: &[u8]) {
        if let Ok(wire) = W::decode(raw) {
            drop(D::try_from(wire));
        }
    }
    parse::<wire::ClusterConfig, ClusterConfig>(raw);
    parse::<wire::ChainConfig, ChainConfig>(raw);
    parse::<wire::NodeInfo, NodeInfo>(raw);
    parse::<wire::Settings, Settings>(raw);
    parse::<wire::Delta, ParsedDelta>(raw);
    parse::<wire::Request, Call>(raw);
    parse::<wire::GetRequest, GetCall>(raw);
    parse::<wire::PutRequest, WriteCall>(raw);
    parse::<wire::CompareAndSwapRequest, WriteCall>(raw);
    parse::<wire::BatchRequest, BatchCall>(raw);
    parse::<wire::ScanRequest, ScanCall>(raw);
    parse::<wire::ScanResponse, ScanPage>(raw);
    parse::<wire::RoutesRequest, RoutesCall>(raw);
    parse::<wire::RoutesResponse, RoutesPage>(raw);
    parse::<wire::GetResponse, GetResponse>(raw);
    parse::<wire::WriteResponse, WriteResponse>(raw);
    parse::<wire::PipeError, Refusal>(raw);
    if let Ok(response) = wire::Response::decode(raw) {
        drop(pipe::parse_response(response.result));
    }
}
