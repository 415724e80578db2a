//! The JSON gateway: Protobuf's JSON mapping around the same handlers as gRPC.

use std::sync::{Arc, LazyLock};

use bytes::{Buf, Bytes};
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MethodDescriptor, SerializeOptions};
use serde_json::{Value, json};
use tonic::Code;
use tonic::codegen::http::StatusCode;

use super::methods::Route;
use crate::budget::{Budget, Chunk};
use crate::error::{Error, Result};
use crate::limits::{FRAME_BYTES, TXN_PARTS_MAX};
use crate::wire::{DESCRIPTORS, PREFIX_BYTES};

/// Maximum values in a request, which is enough for every field of the largest transaction.
const VALUES_MAX: usize = 16 * TXN_PARTS_MAX;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).unwrap_or_default());

fn descriptor(route: &Route) -> Result<MethodDescriptor> {
    let service = POOL
        .services()
        .find(|service| service.full_name() == route.service);
    let method =
        service.and_then(|service| service.methods().find(|method| method.name() == route.name));
    method.ok_or_else(|| Error::Internal(format!("{} has no descriptor", route.name)))
}

pub(super) fn malformed(error: &serde_json::Error) -> Error {
    // The error may quote a value of any length.
    let mut why = error.to_string();
    why.truncate(why.floor_char_boundary(200));
    Error::Invalid(format!(
        "the request is not the JSON of this method, with keys and values in base64: {why}"
    ))
}

/// Runs a conversion, and a large one on a thread of its own.
async fn convert<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    if bytes <= FRAME_BYTES {
        return work();
    }
    let converted = tokio::task::spawn_blocking(work).await;
    converted.map_err(|error| Error::Internal(error.to_string()))?
}

/// Removes what etcd ignores: unknown fields, and line breaks in base64. The library's option for
/// unknown fields would also ignore an unknown name of an enum, and so change a comparison.
fn clean(value: &mut Value, kind: &Kind) {
    match (value, kind) {
        (Value::Array(items), _) => items.iter_mut().for_each(|item| clean(item, kind)),
        (Value::String(text), Kind::Bytes) => text.retain(|char| !matches!(char, '\r' | '\n')),
        (Value::Object(fields), Kind::Message(message)) => fields.retain(|name, value| {
            let field = message.get_field_by_name(name);
            let field = field.or_else(|| message.get_field_by_json_name(name));
            field.map(|field| clean(value, &field.kind())).is_some()
        }),
        _ => {}
    }
}

/// Converts a request to Protocol Buffers.
pub(super) async fn parse(route: &'static Route, text: Vec<u8>) -> Result<Bytes> {
    if text.trim_ascii().is_empty() {
        return Ok(Bytes::new());
    }
    convert(text.len(), move || {
        let values = text.iter().filter(|byte| matches!(byte, b'{' | b','));
        if values.count() > VALUES_MAX {
            return Err(Error::TooManyOps);
        }
        let input = descriptor(route)?.input();
        let mut request = serde_json::from_slice(&text).map_err(|error| malformed(&error))?;
        clean(&mut request, &Kind::Message(input.clone()));
        let message = DynamicMessage::deserialize(input, request);
        Ok(message
            .map_err(|error| malformed(&error))?
            .encode_to_vec()
            .into())
    })
    .await
}

/// Converts complete gRPC messages to JSON, each between `before` and `after`.
async fn print(
    route: &'static Route,
    mut messages: Bytes,
    (before, after): (&'static str, &'static str),
) -> Result<Vec<u8>> {
    convert(messages.len(), move || {
        let internal = |error: &dyn std::error::Error| Error::Internal(error.to_string());
        let options = SerializeOptions::new().use_proto_field_name(true);
        let output = descriptor(route)?.output();
        let mut text = Vec::new();
        while messages.len() >= PREFIX_BYTES {
            let bytes = messages.split_to(PREFIX_BYTES).split_off(1).get_u32() as usize;
            let message = messages.split_to(bytes.min(messages.len()));
            let message = DynamicMessage::decode(output.clone(), message);
            let message = message.map_err(|error| internal(&error))?;
            text.extend(before.bytes());
            let mut writer = serde_json::Serializer::new(&mut text);
            let written = message.serialize_with_options(&mut writer, &options);
            written.map_err(|error| internal(&error))?;
            text.extend(after.bytes());
        }
        Ok(text)
    })
    .await
}

/// Returns the body of a unary response.
pub(super) async fn unary(route: &'static Route, Chunk { bytes, charge }: Chunk) -> Result<Chunk> {
    Ok(charge.holding(print(route, bytes, ("", "")).await?))
}

/// Returns the body of a streaming response: one object per line, and the error as the last.
pub(super) fn stream(
    route: &'static Route,
    chunks: BoxStream<'static, Result<Chunk>>,
    budget: Arc<Budget>,
) -> BoxStream<'static, Result<Chunk>> {
    let next = move |chunks: Option<BoxStream<'static, Result<Chunk>>>| {
        let budget = Arc::clone(&budget);
        async move {
            let mut chunks = chunks?;
            let chunk = chunks.next().await?;
            let printed = async {
                let Chunk { bytes, charge } = chunk?;
                Ok(charge.holding(print(route, bytes, ("{\"result\":", "}\n")).await?))
            };
            Some(match printed.await {
                Ok(chunk) => (Ok(chunk), Some(chunks)),
                Err(error) => (Ok(budget.charge().holding(stream_error(&error))), None),
            })
        }
    };
    futures::stream::unfold(Some(chunks), next).boxed()
}

pub(super) fn unary_error(error: &Error) -> String {
    let message = error.to_string();
    json!({"error": message, "code": error.code() as i32, "message": message}).to_string()
}

pub(super) fn stream_error(error: &Error) -> String {
    let status = http_status(error);
    let error = json!({
        "grpc_code": error.code() as i32,
        "http_code": status.as_u16(),
        "message": error.to_string(),
        "http_status": status.canonical_reason(),
    });
    format!("{}\n", json!({ "error": error }))
}

pub(super) const fn http_status(error: &Error) -> StatusCode {
    match error.code() {
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::super::methods::ROUTES;
    use super::*;

    #[test]
    fn the_routes_are_the_methods_of_the_proto_file() {
        for route in ROUTES {
            let method = descriptor(route).expect(route.name);
            assert_eq!(method.is_server_streaming(), route.method.is_stream());
        }
        let methods = POOL.services().map(|service| service.methods().len());
        assert_eq!(methods.sum::<usize>(), ROUTES.len());
    }
}
